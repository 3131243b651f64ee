# Only calls the scripts that tools/docs/internals/contributing.md describes. It publishes no release.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The scripts need Debian, root, io_uring, namespaces, FUSE and loop devices.
    container:
      image: rust:1-bookworm
      options: --privileged --init --ulimit memlock=-1 --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --system --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - run: bash .ci/policy advisories
      - run: bash .ci/run
      - run: bash .ci/soak acceptance
        if: github.event_name == 'push'
      - name: Build and try the release files
        if: github.ref_type == 'tag'
        run: |
          cargo install --locked cargo-deb
          bash .ci/soak dist
          bash tools/package/build
          apt-get install -y --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
          rustup target add aarch64-unknown-linux-gnu
          FOREBAY_ARCH=aarch64 bash tools/package/build
      - uses: actions/upload-artifact@v4
        if: github.ref_type == 'tag'
        with:
          name: forebay
          if-no-files-found: error
          path: |
            target/debian/*.deb
            target/archives/*
            target/aarch64-*/debian/*.deb
            target/aarch64-*/archives/*
