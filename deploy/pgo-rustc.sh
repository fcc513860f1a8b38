#!/usr/bin/env bash
# The compiler wrapper of pgo.sh. It adds that script's flags, and records the output directories that they affect.
set -euo pipefail

# Build scripts have no --target, and cargo's queries have no output directory.
[[ $* == *' --target '* && $* == *' --out-dir '* ]] || exec "$@"

printf '%s\n' "$@" | sed -n '/^--out-dir$/ { n; p }' >>"$PGO_WORK/directories"
mapfile -t flags <"$PGO_WORK/flags"
exec "$@" "${flags[@]}"
