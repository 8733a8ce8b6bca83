name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      # The tests mount file systems, and create loop devices and network namespaces.
      options: --privileged --init --volume /dev:/dev --volume /mnt:/scratch
    env:
      XDG_CACHE_HOME: /scratch/cache
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$PWD"
      # A test needs a user who cannot open it.
      - run: chmod 600 /dev/fuse
      - run: .ci/run

  dist:
    if: github.ref_type == 'tag'
    needs: gate
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The files need the C library of this image, or a later one.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: .ci/run dist --tag "$GITHUB_REF_NAME"
      - run: .ci/run docs
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: target/docs/book
          include-hidden-files: true
          if-no-files-found: error

  # A separate job, so that no build script runs with the right to publish.
  release:
    needs: dist
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
      - run: sha256sum --check SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
