#!/usr/bin/env bash
# Tests the Helm chart, the Compose file and the image. It needs root and libseccomp.
#
# usage: tests/deploy/run.sh [SCENARIO...]
#   values compose single cluster scaling secured restored: the default. They run MILLRACE without a container engine.
#   pgo publish: also by default. They run those scripts of deploy/ with stand-ins for the compiler and the registry.
#   podman-image podman-readme podman-compose podman-pod podman-testcontainers: they load the release's image archive
#     from DEPLOY_FILES (target/deploy), or else build the image from that directory.
#   podman-dockerfile: compiles a clone of HEAD with the Dockerfile. It passes the CARGO_PROFILE_ variables on.
# CONTAINER_STARTS is the number of starts with Testcontainers (3). The logs stay in target/deploy-tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
MILLRACE=$(realpath -e "${MILLRACE:-target/debug/millrace}")
export MILLRACE PYTHONPATH=$PWD/tests/interop/python
tests/interop/install.sh python
[[ $* != *podman* ]] || tests/interop/install.sh podman
[[ $* != *testcontainers* ]] || tests/interop/install.sh testcontainers
if [[ $* == *dockerfile* ]]; then
    tests/interop/install.sh debian
    cargo fetch --locked --quiet
    RUST_SYSROOT=$(rustc --print sysroot)
    export RUST_SYSROOT
fi
for tool in helm docker-compose etcd kube-apiserver; do
    path=$(.ci/tool "$tool")
    PATH=${path%/*}:$PATH
done
# The namespaces have no route to the outside, and take every process, mount and interface with them.
exec unshare --cgroup --mount --net --pid --fork --kill-child --mount-proc \
    "${INTEROP_CACHE:-target/interop-cache}/python/bin/python" -u tests/deploy/main.py "$@"
