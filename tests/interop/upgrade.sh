#!/usr/bin/env bash
# Upgrades and downgrades a cluster of the last release under load (python/upgrade.py).
#
# usage: upgrade.sh [COMMIT]            (default: the last release)
#        upgrade.sh --tiered [COMMIT]   with a bucket, a mirror and a share group (python/upgrade_tiered.py; default: 8944e7d)
# The commit is built once and kept in $INTEROP_CACHE, unless OLD_MILLRACE names a build of it. MILLRACE names the
# new build (see run.sh).
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=/dev/null
. "$here/kafka/env.sh"
script=upgrade.py release=fdbc1fc
if [ "${1:-}" = --tiered ]; then
    script=upgrade_tiered.py release=8944e7d
    shift
fi
commit=$(git -C "$here" rev-parse --verify "${1:-$release}^{commit}")
old=$INTEROP_CACHE/releases/$commit/millrace

if [ -z "${OLD_MILLRACE:-}" ] && [ ! -x "$old" ]; then
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git -C "$here/../.." archive "$commit" | tar -x -C "$source"
    (cd "$source" && CARGO_TARGET_DIR=target CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0 \
        cargo build --locked --bin millrace)
    install -D "$source/target/debug/millrace" "$old"
fi
"$here/install.sh" python java
export INTEROP_CACHE
OLD_MILLRACE=${OLD_MILLRACE:-$old} "$INTEROP_CACHE/python/bin/python" "$here/python/$script"
