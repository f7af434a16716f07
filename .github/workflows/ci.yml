name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      # Root is needed for the tests that use network namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run

  native:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    # These platforms have never been tested natively.
    continue-on-error: true
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - run: .ci/portable
        shell: bash

  dependencies:
    uses: ./.github/workflows/dependencies.yml

  semver:
    if: github.event_name == 'pull_request'
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - run: cargo install --locked cargo-semver-checks
      # The `internals` feature is not a stable API.
      - run: >-
          cargo semver-checks --package consilience --baseline-rev "$BASE"
          --default-features --features exchange
        env:
          BASE: ${{ github.event.pull_request.base.sha }}
