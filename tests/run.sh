#!/usr/bin/env bash
# Builds and runs the Rust tests with nextest, which overlaps the tests that wait for timers. Where nextest cannot
# be installed, `cargo test` runs the same tests more slowly.
#
# usage: tests/run.sh [FILTER | OPTION OF NEXTEST]...
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# The tests with volumes and hosts need root and these packages. Without them they are skipped, or fail in CI.
if [ "$EUID" != 0 ]; then
    echo "the tests with volumes and hosts are skipped, because they need root" >&2
elif ! tests/packages.sh e2fsprogs iproute2 mount xfsprogs; then
    echo "the tests with volumes and hosts are skipped if their programs are missing" >&2
fi

if ! nextest=$(.ci/tool cargo-nextest); then
    [ -z "${CI:-}" ] || exit 1
    echo "running the tests with cargo test instead" >&2
    exec cargo test --workspace --tests --no-fail-fast -- "$@"
fi
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((2 * $(nproc)))}
exec "$nextest" nextest run --workspace "$@"
