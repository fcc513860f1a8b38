#!/usr/bin/env bash
# Builds Millrace, installs the other brokers and the clients, and measures the headline table. It needs root.
#
# usage: bench-harness/table.sh [OPTION...]    with the options of `millrace-bench table`
BENCH_COMMAND=table exec "$(dirname "${BASH_SOURCE[0]}")/headline.sh" "$@"
