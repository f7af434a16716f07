name: Full checks

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  part:
    strategy:
      fail-fast: false
      matrix:
        part: [tests, lints, release, versions]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          # The part `versions` builds an earlier commit.
          fetch-depth: 0
      - uses: ./.github/actions/rust
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # Root is needed for the tests that use network namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/full ${{ matrix.part }}

  soak:
    # A release also calls this workflow, and must not depend on new seeds.
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/soak 60
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: soak-failures
          path: target/soak

  # An advisory can appear without any change to this repository.
  dependencies:
    uses: ./.github/workflows/dependencies.yml
