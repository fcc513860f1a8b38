#!/usr/bin/env bash
# Measures the disk space that real senders' log lines take in Millrace and in Apache Kafka.
#
# usage: storage.sh [OPTIONS] LOG_FILE...     (--help lists the options)
# MILLRACE is the program (default: the release build). Installing the senders needs root.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=/dev/null
. "$root/tests/interop/kafka/env.sh"
export INTEROP_CACHE KAFKA_HOME MILLRACE=${MILLRACE:-$root/target/release/millrace}

"$root/tests/interop/install.sh" java python shippers
"$root/tests/interop/recipes/install.sh" collector
exec "$INTEROP_CACHE/python/bin/python" "$root/bench-harness/storage/measure.py" "$@"
