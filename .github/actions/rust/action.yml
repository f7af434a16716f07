name: Rust
description: >-
  Selects the version of Rust for lints and releases. There is no rust-toolchain.toml, so that users
  can build with the compiler that they have.
runs:
  using: composite
  steps:
    - shell: bash
      env:
        VERSION: 1.100.1
      run: |
        rustup toolchain install "$VERSION" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$VERSION"
