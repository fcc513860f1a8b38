#!/usr/bin/env bash
# Builds Millrace, installs Apache Kafka, and compares what a fleet of log shippers costs on them. It needs root.
#
# usage: bench-harness/fleet.sh [OPTION...]    with the options of `millrace-bench fleet`
BENCH_COMMAND=fleet exec "$(dirname "${BASH_SOURCE[0]}")/headline.sh" "$@"
