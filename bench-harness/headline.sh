#!/usr/bin/env bash
# Builds Millrace, installs the other brokers and compares them under a CPU quota. It needs root on the brokers' hosts.
#
# usage: bench-harness/headline.sh [OPTION...]    with the options of `millrace-bench headline`
# MILLRACE and MILLRACE_BENCH name prebuilt programs. The latter needs the feature `foreign` for Pulsar and RabbitMQ.
# table.sh and fleet.sh select their own subcommands with BENCH_COMMAND.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
target=${CARGO_TARGET_DIR:-$here/../target}

build() {
    "$here/targets/tools.sh" cc cargo protoc -- \
        cargo build --release --locked --manifest-path "$here/../Cargo.toml" --target-dir "$target" "$@"
}
[ -n "${MILLRACE:-}" ] || build -p millrace
[ -n "${MILLRACE_BENCH:-}" ] || build -p millrace-bench --features foreign
export MILLRACE=${MILLRACE:-$target/release/millrace}
headline=("${MILLRACE_BENCH:-$target/release/millrace-bench}" "${BENCH_COMMAND:-headline}" "$@")

for option; do
    case $option in --hosts | --hosts=* | --install-only | --help | -h) exec "${headline[@]}" ;; esac
done
# A local run gets a network namespace, in which nothing can be downloaded.
"${headline[@]}" --install-only
exec "$here/quiet.sh" "${headline[@]}"
