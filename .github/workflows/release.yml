# Publishes Linux binaries and a multi-arch container image for a version tag. CONTRIBUTING.md
# describes how to cut a release.
#
# Each architecture builds deploy/Containerfile on a native runner, and the archive takes its binary
# from that image. The archive and the image therefore contain the same binary, linked against
# Debian 12's glibc 2.36. Only the publish job has write permissions, and it runs no project code.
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
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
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
      - name: Build the image
        run: |
          docker build --file deploy/Containerfile --tag "quorate:$ARCH" --provenance=false \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label "org.opencontainers.image.version=$VERSION" \
            --label "org.opencontainers.image.licenses=MIT OR Apache-2.0" .
      - name: Smoke-test the image
        run: .ci/smoke docker run --rm --network host "quorate:$ARCH"
      - name: Test the default command and the health check
        timeout-minutes: 2
        run: |
          id=$(docker run --detach --publish 6379:6379 --env QUORATE_REQUIREPASS=secret "quorate:$ARCH")
          until [[ $(docker inspect --format '{{.State.Health.Status}}' "$id") == healthy ]]; do sleep 1; done
          docker run --rm --network host --env QUORATE_PASSWORD=secret "quorate:$ARCH" client --port 6379 set a 1
          docker stop "$id"
      - name: Package the image and the binary
        run: |
          name=quorate-$VERSION-linux-$ARCH
          mkdir dist "$name"
          docker save --output "dist/image-$ARCH.tar" "quorate:$ARCH"
          docker cp "$(docker create "quorate:$ARCH"):/usr/bin/quorate" "$name/"
          cp -r LICENSE-APACHE LICENSE-MIT README.md CHANGELOG.md cluster.yaml deploy docs "$name/"
          cp src/net/http/console/assets/vendor/LICENSE-uPlot "$name/"
          tar --create --gzip --owner=0 --group=0 --file "dist/$name.tar.gz" "$name"
      - name: Smoke-test the archive
        run: |
          tar --extract --file dist/quorate-*.tar.gz --directory "$RUNNER_TEMP"
          .ci/smoke "$RUNNER_TEMP/quorate-$VERSION-linux-$ARCH/quorate"
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.arch }}
          path: dist/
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
          sha256sum quorate-*.tar.gz >SHA256SUMS
          options=(--repo "$GITHUB_REPOSITORY" --verify-tag --title "Quorate $VERSION")
          [[ $VERSION != *-* ]] || options+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" "${options[@]}" --notes-file notes.md \
            quorate-*.tar.gz SHA256SUMS
