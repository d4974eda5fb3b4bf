# Publishes a GitHub release, and the images and the chart in the repository's namespace on ghcr.io.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  CYCLONEDX_VERSION: "0.5.10"

jobs:
  test:
    uses: ./.github/workflows/test.yaml

  linux:
    strategy:
      matrix:
        include: [{runner: ubuntu-24.04, architecture: amd64}, {runner: ubuntu-24.04-arm, architecture: arm64}]
    runs-on: ${{ matrix.runner }}
    # The binary must not need a newer glibc than that of the images, which are based on Debian 12.
    container: rust:1-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - run: apt-get update && apt-get install --yes --no-install-recommends dpkg-dev python3
      - run: cargo install --locked cargo-cyclonedx --version "$CYCLONEDX_VERSION"
      # The load for the profile is a Go program.
      - uses: actions/setup-go@v6
        with: {go-version-file: tests/clients/go/go.mod, cache: false}
      - run: rustup component add llvm-tools && deploy/release/pgo
      - run: >-
          deploy/release/build archive deb sbom --tag "$GITHUB_REF_NAME" --binary target/pgo/landline
          --maintainer "$GITHUB_REPOSITORY_OWNER <$GITHUB_REPOSITORY_OWNER@users.noreply.github.com>"
      - uses: actions/upload-artifact@v7
        with:
          name: dist-linux-${{ matrix.architecture }}
          path: target/dist/landline*
          if-no-files-found: error

  macos:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: cargo install --locked cargo-cyclonedx --version "$CYCLONEDX_VERSION"
      - run: deploy/release/build archive sbom --tag "$GITHUB_REF_NAME"
      - name: Start a node
        run: |
          target/optimized/landline serve &
          curl --fail --retry 30 --retry-delay 1 --retry-connrefused -X PUT http://localhost:8085/v1/projects/demo/topics/orders
          kill $! && wait $!
      - uses: actions/upload-artifact@v7
        with:
          name: dist-${{ matrix.runner }}
          path: target/dist/landline*
          if-no-files-found: error

  images:
    needs: [test, linux]
    strategy:
      matrix:
        include: [{runner: ubuntu-24.04, architecture: amd64}, {runner: ubuntu-24.04-arm, architecture: arm64}]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    permissions: {contents: read, packages: write}
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: actions/download-artifact@v8
        with:
          name: dist-linux-${{ matrix.architecture }}
          path: target/dist
      - name: Build both images from the archive
        run: |
          mkdir target/archive
          tar -xzf target/dist/*.tar.gz -C target/archive --strip-components 1
          options=(-f deploy/Dockerfile --build-context build=target/archive
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY")
          docker build "${options[@]}" -t landline .
          docker build "${options[@]}" -t landline-emulator --target emulator .
      - name: Start them
        run: |
          for image in landline landline-emulator; do
            docker run --detach --name node --read-only -p 127.0.0.1:8085:8085 -e CONNECTORS_GCP_AUTH=off "$image"
            curl --fail --retry 30 --retry-delay 1 --retry-all-errors -X PUT http://127.0.0.1:8085/v1/projects/demo/topics/orders
            docker rm --force node
          done
      - name: Push them
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for suffix in "" -emulator; do
            name=ghcr.io/${GITHUB_REPOSITORY,,}$suffix:${GITHUB_REF_NAME#v}-$ARCHITECTURE
            docker tag "landline$suffix" "$name"
            docker push "$name"
          done

  publish:
    needs: [images, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions: {contents: write, packages: write}
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: actions/download-artifact@v8
        with: {pattern: dist-*, merge-multiple: true, path: target/dist}
      - name: Package the manual and the chart, and compute the checksums of all files
        run: |
          PATH=$PATH:$CONDA/condabin deploy/site/build archive
          deploy/release/build chart --tag "$GITHUB_REF_NAME" --image "ghcr.io/${GITHUB_REPOSITORY,,}"
          cd target/dist && sha256sum landline* >SHA256SUMS
      - name: Push the multi-architecture images and the chart
        run: |
          repository=ghcr.io/${GITHUB_REPOSITORY,,} version=${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for image in "$repository:$version" "$repository-emulator:$version"; do
            docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          done
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm push "target/dist/landline-$version.tgz" "oci://$repository/charts"
      - name: Create the release
        run: |
          options=(--verify-tag --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md).")
          [[ $GITHUB_REF_NAME != *-* ]] || options+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" "${options[@]}" target/dist/*
