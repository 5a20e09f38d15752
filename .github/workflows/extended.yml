# Runs .ci/extended every night, and for each release.
name: extended

on:
  schedule:
    - cron: "23 2 * * *" # daily at 02:23 UTC
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # .ci/install uses micromamba to download prebuilt tools.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: rustup toolchain install
      - run: .ci/extended
