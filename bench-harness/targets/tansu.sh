#!/usr/bin/env bash
# Runs one Tansu broker in the foreground, for the target `tansu=script@bench-harness/targets/tansu.sh`.
#
# usage: tansu.sh PORT DIR [KEY=VALUE...]     Kafka's settings are ignored.
# `cargo install --locked tansu --features dynostore` installs the program. Tansu has no storage in log files, so it
# keeps the records in memory unless STORAGE_ENGINE names another store.
set -euo pipefail
[ $# -ge 2 ] || { sed -n '2,6p' "$0"; exit 2; }
url=tcp://${BENCH_ADDRESS:-127.0.0.1}:$1
exec tansu broker --listener-url "$url" --advertised-listener-url "$url"
