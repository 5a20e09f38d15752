# Installs the required programs and runs .ci/run, the gate for every change.
name: ci

on:
  push:
    branches: [main]
  pull_request:

# A new push cancels the previous run on the same branch.
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry
            ~/.cargo/git
            target
          key: cargo-${{ runner.os }}-${{ hashFiles('rust-toolchain.toml', 'Cargo.lock') }}-${{ github.sha }}
          restore-keys: |
            cargo-${{ runner.os }}-${{ hashFiles('rust-toolchain.toml', 'Cargo.lock') }}-
      # .ci/install uses micromamba to download prebuilt tools.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      # The runner's rustup uses the minimal profile, which omits these components.
      - run: rustup toolchain install && rustup component add clippy rustfmt
      - run: .ci/run
