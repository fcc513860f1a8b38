#!/usr/bin/env bash
# The compiler wrapper of pgo.sh. It adds that script's flags, and records the suffix of the files that they affect.
set -euo pipefail

# Build scripts have no --target, and cargo's queries have no suffix.
[[ $* == *' --target '* && $* =~ extra-filename=(-[0-9a-f]+) ]] || exec "$@"

echo "${BASH_REMATCH[1]}" >>"$PGO_WORK/suffixes"
mapfile -t flags <"$PGO_WORK/flags"
exec "$@" "${flags[@]}"
