name: Test

on:
  push:
    branches: [main]
  pull_request:
  # New advisories appear without a commit.
  schedule:
    - cron: "17 4 * * 1"
  workflow_call:

permissions:
  contents: read

env:
  # Each Rust release adds lints, which would fail a release without a change here.
  RUST_VERSION: "1.95.0"

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        # The second command runs weekly and before a release.
        command: >-
          ${{ fromJSON((github.event_name == 'schedule' || github.ref_type == 'tag')
          && '[".ci/run", "tests/run scheduled"]' || '[".ci/run"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v7
        with: {fetch-depth: 0, persist-credentials: false}
      - name: Allow user namespaces, and put conda on the PATH
        run: |
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          echo "$CONDA/condabin" >>"$GITHUB_PATH"
      - run: rustup toolchain install "$RUST_VERSION" --profile default && rustup default "$RUST_VERSION"
      - run: ${{ matrix.command }}

  # Each week has its own seeds, which run with the pinned libraries and with the newest. No release waits for them.
  random-subscribers:
    if: github.event_name == 'schedule'
    strategy:
      fail-fast: false
      matrix:
        libraries: ["", --newest]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - run: echo "$CONDA/condabin" >>"$GITHUB_PATH"
      - run: rustup toolchain install "$RUST_VERSION" --profile minimal && rustup default "$RUST_VERSION"
      - run: |
          first=$(($(date +%G%V) * 1000))
          tests/run subscribers -- ${{ matrix.libraries }} --fixed --seeds "$first..$((first + 300))"

  # `tests/run scheduled` skips this step on a hosted runner, because the built-in cluster needs cgroup v1.
  kubernetes:
    if: github.event_name == 'schedule' || github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      LANDLINE_TEST_KUBECONFIG: /tmp/kind.kubeconfig
      LANDLINE_TEST_LOAD_IMAGE: kind load image-archive
    steps:
      - uses: actions/checkout@v7
        with: {fetch-depth: 0, persist-credentials: false}
      - run: echo "$CONDA/condabin" >>"$GITHUB_PATH"
      - run: rustup toolchain install "$RUST_VERSION" --profile minimal && rustup default "$RUST_VERSION"
      - name: Start kind, and route to its pods and Services
        run: |
          export KUBECONFIG=$LANDLINE_TEST_KUBECONFIG
          kind create cluster --wait 5m
          kubectl patch storageclass standard --patch '{"allowVolumeExpansion": true}'
          node=$(docker inspect --format '{{.NetworkSettings.Networks.kind.IPAddress}}' kind-control-plane)
          sudo ip route add 10.244.0.0/16 via "$node"
          sudo ip route add 10.96.0.0/16 via "$node"
      - run: tests/run kubernetes

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - run: rustup toolchain install "$RUST_VERSION" --profile minimal && rustup default "$RUST_VERSION"
      # The default limit is too low for the tests that open many connections.
      - run: ulimit -n 10240 && cargo test --locked --no-fail-fast

  minimum-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - name: Check with the rust-version of Cargo.toml
        run: |
          version=$(cargo metadata --format-version 1 --no-deps | jq -r '.packages[0].rust_version')
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" check --locked

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - run: cargo install --locked cargo-audit
      - run: cargo audit

  # tests/run packaging:image uses a prebuilt binary and stand-ins for the base images. This job uses the Dockerfile's defaults.
  dockerfile:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - run: docker build -f deploy/Dockerfile --target emulator .
      - run: docker compose -f deploy/compose.yaml up --build --wait
