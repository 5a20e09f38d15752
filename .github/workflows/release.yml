# Publishes the packages and a multi-arch container image for a version tag. CONTRIBUTING.md describes
# how to cut a release.
#
# Each platform runs packages/build on a native runner, so all of its packages and its image contain
# the same binary. Only the publishing jobs have write permissions, and they run no project code.
name: release

on:
  push:
    tags: ["v*"]

permissions: {}

defaults:
  run:
    shell: bash

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: read
    outputs:
      version: ${{ steps.version.outputs.version }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - name: Check that the tag matches the crate version
        id: version
        run: |
          version=$(cargo metadata --locked --no-deps --format-version 1 |
            jq -er '.packages[] | select(.name == "quorate") | .version')
          if [[ $GITHUB_REF_NAME != "v$version" ]]; then
            echo "::error::tag $GITHUB_REF_NAME does not match version $version in Cargo.toml"
            exit 1
          fi
          echo "version=$version" >>"$GITHUB_OUTPUT"
      - name: Extract the release notes from the changelog
        env:
          VERSION: ${{ steps.version.outputs.version }}
        run: |
          awk -v version="$VERSION" '/^## / { found = ($2 == "[" version "]"); next } found' \
            CHANGELOG.md >notes.md
          if ! grep -q . notes.md; then
            echo "::error::CHANGELOG.md has no entries under '## [$VERSION]'"
            exit 1
          fi
      - uses: actions/upload-artifact@v7
        with:
          name: notes
          path: notes.md

  extended:
    needs: check
    permissions:
      contents: read
    uses: ./.github/workflows/extended.yml

  build:
    needs: check
    strategy:
      matrix:
        include:
          - { os: linux, arch: x86_64, runner: ubuntu-24.04 }
          - { os: linux, arch: aarch64, runner: ubuntu-24.04-arm }
          # For development only. The extended tier does not run on it.
          - { os: darwin, arch: aarch64, runner: macos-15 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    permissions:
      contents: read
    env:
      ARCH: ${{ matrix.arch }}
      VERSION: ${{ needs.check.outputs.version }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - name: Build and test the packages
        if: matrix.os == 'linux'
        run: .ci/extended packages
      - name: Build the packages, and start a cluster from the wheel
        if: matrix.os == 'darwin'
        run: |
          packages/build
          python3 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install target/dist/*.whl
          "$RUNNER_TEMP/venv/bin/python" -c 'import quorate; quorate.start(3).stop()'
      - name: Build the image
        if: matrix.os == 'linux'
        run: |
          docker build --file deploy/Containerfile --tag "quorate:$ARCH" --provenance=false \
            --build-context files=target/packages/stage/archive \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label "org.opencontainers.image.version=$VERSION" \
            --label "org.opencontainers.image.licenses=MIT OR Apache-2.0" .
          docker save --output "target/dist/image-$ARCH.tar" "quorate:$ARCH"
      - name: Smoke-test the image
        if: matrix.os == 'linux'
        run: .ci/smoke docker run --rm --network host "quorate:$ARCH"
      - name: Test the default command and the health check
        if: matrix.os == 'linux'
        timeout-minutes: 2
        run: |
          id=$(docker run --detach --publish 6379:6379 --env QUORATE_REQUIREPASS=secret "quorate:$ARCH")
          until [[ $(docker inspect --format '{{.State.Health.Status}}' "$id") == healthy ]]; do sleep 1; done
          docker run --rm --network host --env QUORATE_PASSWORD=secret "quorate:$ARCH" client --port 6379 set a 1
          docker stop "$id"
      # All platforms build the same main npm package, and the checksums are computed again over all.
      - name: Leave out the files that would collide
        env:
          PLATFORM: ${{ matrix.os }}-${{ matrix.arch }}
        run: |
          rm target/dist/SHA256SUMS
          [[ $PLATFORM == linux-x86_64 ]] || rm "target/dist/quorate-$VERSION.tgz"
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.os }}-${{ matrix.arch }}
          path: target/dist/
          if-no-files-found: error
          retention-days: 7

  publish:
    needs: [check, extended, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write # Creates the release.
      packages: write # Pushes the image.
    env:
      VERSION: ${{ needs.check.outputs.version }}
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
      - name: Push the image
        env:
          TOKEN: ${{ github.token }}
        run: |
          # Image names must be lower case.
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          sources=()
          for arch in x86_64 aarch64; do
            docker load --input "image-$arch.tar"
            docker tag "quorate:$arch" "$image:$VERSION-$arch"
            docker push "$image:$VERSION-$arch"
            sources+=("$image:$VERSION-$arch")
          done
          tags=(--tag "$image:$VERSION")
          # A pre-release such as 1.0.0-rc.1 does not move `latest`.
          [[ $VERSION == *-* ]] || tags+=(--tag "$image:latest")
          docker buildx imagetools create "${tags[@]}" "${sources[@]}"
          printf '\n### Container image\n\n    docker pull %s\n' "$image:$VERSION" >>notes.md
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          sha256sum quorate[-_]* >SHA256SUMS
          options=(--repo "$GITHUB_REPOSITORY" --verify-tag --title "Quorate $VERSION")
          [[ $VERSION != *-* ]] || options+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" "${options[@]}" --notes-file notes.md \
            quorate[-_]* SHA256SUMS

  # This needs the names on PyPI and npm, each with this workflow as its trusted publisher. A
  # maintainer then sets the variable.
  registries:
    needs: [check, publish]
    if: vars.PUBLISH_TO_REGISTRIES == 'true'
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      id-token: write # Proves this workflow's identity to the registries.
    env:
      VERSION: ${{ needs.check.outputs.version }}
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
      - run: mkdir dist && mv ./*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - name: Publish to npm, the main package last
        run: |
          tag=latest
          [[ $VERSION != *-* ]] || tag=next
          for package in quorate-{darwin,linux}-*.tgz "quorate-$VERSION.tgz"; do
            npm publish --access public --tag "$tag" "./$package"
          done
