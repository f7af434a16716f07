name: Release

# Pushing a tag builds and publishes. A manual run only builds, and keeps the files as an artifact.
on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - run: .ci/version "${TAG:-v$(.ci/version)}"
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}

  full:
    needs: version
    uses: ./.github/workflows/full.yml

  sources:
    needs: version
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - run: .ci/release "$RUNNER_TEMP/files"
      - run: cargo publish --workspace --locked --dry-run
      # The binaries of this job need the runner's C library, so those of `cross` are published.
      - run: rm "$RUNNER_TEMP"/files/{*.whl,*-linux.tar.gz}
      - uses: actions/upload-artifact@v7
        with:
          name: part-sources
          path: ${{ runner.temp }}/files/consilience*

  cross:
    needs: version
    strategy:
      fail-fast: false
      matrix:
        platform: [x86_64-linux, aarch64-linux, x86_64-windows]
    runs-on: ubuntu-24.04
    # If a platform that has never been tested natively fails, the release goes out without it.
    continue-on-error: ${{ matrix.platform != 'x86_64-linux' }}
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - if: matrix.platform == 'x86_64-windows'
        run: sudo apt-get update && sudo apt-get install --yes gcc-mingw-w64-x86-64-win32
      - run: .ci/dist "$RUNNER_TEMP/files" ${{ matrix.platform }}
        timeout-minutes: 120
      - run: sudo .ci/rehearse "$RUNNER_TEMP/files" ${{ matrix.platform }}
        timeout-minutes: 30
      - uses: actions/upload-artifact@v7
        with:
          name: part-${{ matrix.platform }}
          path: ${{ runner.temp }}/files/consilience*

  macos:
    needs: version
    runs-on: macos-latest
    continue-on-error: true
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: .ci/release "$RUNNER_TEMP/files"
        timeout-minutes: 120
      - uses: actions/upload-artifact@v7
        with:
          name: part-macos
          path: |
            ${{ runner.temp }}/files/*-darwin.tar.gz
            ${{ runner.temp }}/files/*.whl

  collect:
    needs: [full, sources, cross, macos]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v8
        with:
          pattern: part-*
          path: files
          merge-multiple: true
      - run: .ci/checksums files && cp .ci/install.sh files
      - run: pipx run twine check --strict files/*.whl "files/consilience-$(.ci/version).tar.gz"
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: files

  # Each destination has its own job, so that a failed one can be run again alone.
  publish-downloads:
    if: github.event_name == 'push'
    needs: collect
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: files
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See CHANGELOG.md." files/*
        env:
          GH_TOKEN: ${{ github.token }}

  publish-crates:
    if: github.event_name == 'push'
    needs: collect
    runs-on: ubuntu-24.04
    environment: release
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      # The job `sources` has verified the crates, so no build script runs with the token.
      - run: |
          for crate in consilience-crdt consilience consilience-memory consilience-cli; do
            # On the first attempt, an existing version could be someone else's, so it is an error.
            if ((GITHUB_RUN_ATTEMPT > 1)) && cargo info --registry crates-io "$crate@$(.ci/version)"; then
              continue
            fi
            cargo publish --package "$crate" --locked --no-verify
          done
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}

  publish-python:
    if: github.event_name == 'push'
    needs: collect
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: files
      - run: mkdir dist && mv files/*.whl "files/consilience-${GITHUB_REF_NAME#v}.tar.gz" dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          skip-existing: true
