# Runs the parts of .ci/soak that have waited longest, and pushes their results as Git notes. `released`, `trials`
# and `kubernetes` need files from outside this repository, and `kernels` and `arm64` need Debian's kernels, so they
# count as not run here.
name: Soak

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: write

concurrency:
  group: ${{ github.workflow }}

jobs:
  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade tests build earlier commits.
          fetch-depth: 0
      - run: git fetch origin 'refs/notes/*:refs/notes/*'
      - run: |
          rustup toolchain install 1.100 --profile minimal --component llvm-tools --target aarch64-unknown-linux-gnu
          rustup default 1.100
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: 25
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-go@v7
        with:
          go-version-file: tests/interop/go/go.mod
          cache: false
      - run: sudo --preserve-env env "PATH=$PATH" .ci/soak --within 240
        timeout-minutes: 345
      - if: always()
        run: |
          sudo chown -R "$USER" .git
          .ci/schedule sync origin
