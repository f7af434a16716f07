name: Dependencies

on: workflow_call

permissions:
  contents: read

jobs:
  deny:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - run: cargo install --locked cargo-deny@0.22.3
      - run: cargo deny --locked check
