# Builds and checks the files of a release for a tag, and attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - run: |
          rustup toolchain install 1.95 --profile minimal --component llvm-tools --target aarch64-unknown-linux-gnu
          rustup default 1.95
          sudo apt-get update
          sudo apt-get install --yes buildah gcc-aarch64-linux-gnu libc6-dev-arm64-cross
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: 17
      # The script first checks that the tag names the version.
      - run: deploy/release.sh
        env:
          RELEASE_TAG: ${{ github.ref_name }}
      - run: sudo .ci/installed
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: |
            target/deploy/millrace*
            target/deploy/SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: unstripped-programs
          path: target/programs

  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --verify-tag --generate-notes ./*
        env:
          GH_TOKEN: ${{ github.token }}
