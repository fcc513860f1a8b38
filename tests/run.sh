#!/usr/bin/env bash
# Builds and runs the Rust tests with nextest, which overlaps the tests that wait for timers. Where nextest cannot
# be installed, `cargo test` runs the same tests more slowly. The tests that this machine cannot run are counted last.
#
# usage: tests/run.sh [--test PROGRAM | --lib] [FILTER | OPTION OF NEXTEST]...
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# A wrapper that is already set, such as sccache, takes precedence.
export RUSTC_WRAPPER=${RUSTC_WRAPPER-$PWD/tests/rustc.sh}
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((3 * $(nproc)))}
# Each line has the name of a test, a tab and a reason. tests/skip writes them.
SKIPPED_TESTS_FILE=$(mktemp)
export SKIPPED_TESTS_FILE

report_skipped() {
    local count
    count=$(cut -f 1 "$SKIPPED_TESTS_FILE" | sort -u | wc -l)
    if [ "$count" = 0 ]; then
        rm "$SKIPPED_TESTS_FILE"
        return
    fi

    sort -u -o "$SKIPPED_TESTS_FILE" "$SKIPPED_TESTS_FILE"
    echo "SKIPPED: $count of the tests that count as passed above did not run, or ran only in part:"
    cut -f 2 "$SKIPPED_TESTS_FILE" | sort | uniq -c | sort -nr
    echo "Their names are in $SKIPPED_TESTS_FILE."
}
trap report_skipped EXIT

# The tests with volumes and hosts need root and these packages. Without them they are skipped, or fail in CI.
[ "$EUID" != 0 ] || tests/packages.sh e2fsprogs iproute2 mount xfsprogs || true

if nextest=$(.ci/tool cargo-nextest); then
    "$nextest" nextest run --workspace "$@"
    exit
fi

[ -z "${CI:-}" ] || exit 1
echo "running the tests with cargo test instead" >&2
case ${1:-} in
    --test) programs=("${@:1:2}") && shift 2 ;;
    --lib) programs=(--lib) && shift ;;
    *) programs=(--tests) ;;
esac
cargo test --workspace "${programs[@]}" --no-fail-fast -- "$@"
