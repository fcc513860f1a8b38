#!/usr/bin/env bash
# Tests the Helm chart and the Compose file without a container engine. It needs root and libseccomp.
#
# usage: tests/deploy/run.sh [SCENARIO...]     scenarios: values compose single cluster scaling secured restored (default: all)
# MILLRACE names the broker. The logs stay in target/deploy-tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
MILLRACE=$(realpath -e "${MILLRACE:-target/debug/millrace}")
export MILLRACE
tests/interop/install.sh python
for tool in helm docker-compose etcd kube-apiserver; do
    path=$(.ci/tool "$tool")
    PATH=${path%/*}:$PATH
done
# The namespaces have no route to the outside, and take every process, mount and interface with them.
exec unshare --mount --net --pid --fork --kill-child --mount-proc \
    "${INTEROP_CACHE:-target/interop-cache}/python/bin/python" -u tests/deploy/main.py "$@"
