#!/usr/bin/env bash
# Upgrades and downgrades a cluster of the last release under load (python/upgrade.py).
#
# usage: upgrade.sh [COMMIT]            (default: the last release)
#        upgrade.sh --secured [COMMIT]  with TLS, SCRAM logins and ACLs (python/upgrade_secured.py)
#        upgrade.sh --tiered [COMMIT]   with a bucket, a mirror and a share group (python/upgrade_tiered.py)
#        upgrade.sh --compressed [COMMIT]   the way back from compressed segments (python/decompressed.py; default: 5a063907)
# The commit is built once and kept in $INTEROP_CACHE, unless OLD_MILLRACE names a build of it. MILLRACE names the
# new build (see run.sh).
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=/dev/null
. "$here/kafka/env.sh"
script=upgrade.py release=8395131f
if [ "${1:-}" = --secured ]; then
    script=upgrade_secured.py
    shift
elif [ "${1:-}" = --tiered ]; then
    script=upgrade_tiered.py
    shift
elif [ "${1:-}" = --compressed ]; then
    script=decompressed.py release=5a063907
    shift
fi
old=${OLD_MILLRACE:-$("$here/build_commit.sh" "${1:-$release}")}
"$here/install.sh" python java
export INTEROP_CACHE
OLD_MILLRACE=$old "$INTEROP_CACHE/python/bin/python" "$here/python/$script"
