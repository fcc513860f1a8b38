#!/usr/bin/env bash
# Runs the recipes of docs/RECIPES.md against $MILLRACE, two at a time. It needs root.
#
# usage: run.sh [RECIPE...]     recipes: clickhouse shippers flink spark collector registry (default: all)
# KEEP=1 keeps each recipe's temporary directory, with the logs of its programs.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
MILLRACE=$(realpath -e "${MILLRACE:-$here/../../../target/debug/millrace}")
INTEROP_CACHE=$(realpath -m "${INTEROP_CACHE:-$here/../../../target/interop-cache}")
export MILLRACE INTEROP_CACHE
[ $# -gt 0 ] || set -- clickhouse shippers flink spark collector registry
"$here/install.sh" python "$@"

# The namespaces give a recipe the ports that the page names, keep it off the network, and end its processes.
printf '%s\n' "$@" | PYTHONPATH=$here/../python xargs -P 2 -I RECIPE \
    timeout --foreground --signal=KILL 900 unshare --net --uts --pid --mount-proc --kill-child \
    sh -ec 'ip link set lo up; hostname localhost; "$@"' sh "$INTEROP_CACHE/recipes/python/bin/python" "$here/RECIPE.py"
echo "$# passed, 0 failed"
