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
      # Root is needed for the tests that use network namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/full ${{ matrix.part }}

  # An advisory can appear without any change to this repository.
  dependencies:
    uses: ./.github/workflows/dependencies.yml
