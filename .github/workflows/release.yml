# Builds and checks the files of a release for a tag, and attaches them to a draft release. Publishing that draft
# starts publish.yml.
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
      - uses: actions/checkout@v7
      # Every part of the soak must have passed at this commit.
      - run: git fetch origin 'refs/notes/*:refs/notes/*' && .ci/soak --status
      - run: |
          rustup toolchain install 1.100 --profile minimal --component llvm-tools --target aarch64-unknown-linux-gnu
          rustup default 1.100
          sudo apt-get update
          sudo apt-get install --yes buildah gcc-aarch64-linux-gnu libc6-dev-arm64-cross protobuf-compiler
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: 25
      # The script first checks that the tag names the version.
      - run: deploy/release.sh
        env:
          RELEASE_TAG: ${{ github.ref_name }}
      - run: sudo .ci/installed
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: |
            target/deploy/millrace*
            target/deploy/SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: unstripped-programs
          path: target/programs

  # The ARM64 files are cross-compiled, so this job is the first to start them.
  arm64:
    needs: build
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: target/deploy
      - run: |
          mkdir target/unpacked
          tar -xzf target/deploy/millrace-*-linux-aarch64.tar.gz --strip-components=1 -C target/unpacked
          target/unpacked/bin/millrace-bench --version
          .ci/readme --program "$PWD/target/unpacked/bin/millrace"
      - run: |
          sudo apt-get update
          sudo apt-get install --yes podman
          podman load --input target/deploy/millrace-*-image.oci.tar
          podman run --rm --pull=never "localhost/millrace:${GITHUB_REF_NAME#v}" --version

  draft:
    needs: [build, arm64]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --verify-tag --generate-notes ./*
        env:
          GH_TOKEN: ${{ github.token }}
