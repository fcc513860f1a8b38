#!/usr/bin/env bash
# Runs the program under test without the settings of the shell, like `isolated` in process.rs. It serves the tests in
# which the benchmark starts the broker. Cargo and nextest name the program.
unset CLUSTER_ID "${!KAFKA_@}" "${!MILLRACE_@}"
exec "${CARGO_BIN_EXE_millrace:?}" "$@"
