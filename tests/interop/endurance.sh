#!/usr/bin/env bash
# Runs python/endurance.py in its own network and process namespaces. Needs root, nft and `install.sh java python`.
#
# usage: endurance.sh     README.md explains the variables.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=/dev/null
. "$here/kafka/env.sh"
export INTEROP_CACHE KAFKA_HOME AWS_EC2_METADATA_DISABLED=true
# By default, MinIO keeps deleted objects on the disk for five minutes.
export MINIO_API_DELETE_CLEANUP_INTERVAL=2s

# Nothing can be installed from inside the namespace.
"$here/../../.ci/tool" minio >/dev/null
nft --version >/dev/null
exec unshare --net --uts --pid --mount-proc --kill-child sh -ec 'ip link set lo up; hostname localhost; "$@"' \
    sh "$INTEROP_CACHE/python/bin/python" -u "$here/python/endurance.py"
