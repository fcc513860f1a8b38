#!/usr/bin/env bash
# Tests the Helm chart under a real kubelet (procedures.py). It needs root, cgroup v1, and the script in ../shared that
# starts a Kubernetes of one machine in namespaces without a route to the outside.
#
# usage: tests/deploy/kubernetes.sh [SCENARIO...]   guide growth upgrade (default: all)
#        tests/deploy/kubernetes.sh --install       installs Kubernetes, and prints the directory of its programs
# MILLRACE is the broker. `upgrade` builds the last release, unless OLD_MILLRACE names a build of it.
# The logs stay in target/deploy-tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
release=5a063907
kubernetes=../shared/trials/procedures/kubernetes.sh
export KUBE_BIN=$PWD/target/tools/kubernetes

install_programs() {
    local tool path
    tests/packages.sh binutils ca-certificates catatonit containerd containernetworking-plugins iproute2 iptables jq \
        openssl procps runc
    mkdir -p "$KUBE_BIN"
    for tool in coredns etcd helm kubectl kubelet kube-apiserver; do
        path=$(.ci/tool "$tool")
        ln -sf "$path" "$KUBE_BIN"
        case $tool in
            kubelet) ln -sf "${path%/*}/kube-proxy" "$KUBE_BIN" ;;
            kube-apiserver) ln -sf "${path%/*}"/kube-{controller-manager,scheduler} "$KUBE_BIN" ;;
        esac
    done
}

stop_kubernetes() {
    local logs=target/deploy-tests/kubernetes-$scenario
    "$kubernetes" down
    rm -rf "$logs"
    mkdir -p "$logs"
    cp -r "$KUBE_DIR"/*.log "$KUBE_DIR/var/log/pods" "$logs" || true
    rm -rf "$KUBE_DIR"
}

# import_image PROGRAM CHECKOUT [TAG]: the image gets the libraries that ldd lists, but no ld.so.cache. Its loader
# would not find those of a newer GCC, which are outside the default directories.
import_image() { LD_LIBRARY_PATH=/lib/$HOSTTYPE-linux-gnu "$kubernetes" image "$@"; }

run_scenario() (
    [ "$scenario" != upgrade ] || old=${OLD_MILLRACE:-$(tests/interop/build_commit.sh "$release")}
    KUBE_DIR=$(mktemp -d)
    export KUBE_DIR
    trap stop_kubernetes EXIT
    "$kubernetes" up
    import_image "${MILLRACE:-target/debug/millrace}" .
    if [ "$scenario" = upgrade ]; then
        git archive --prefix=old/ "$release" deploy | tar -x -C "$KUBE_DIR"
        import_image "$old" "$KUBE_DIR/old" old
    fi

    "$kubernetes" run env PYTHONPATH="$PWD/tests/interop/python" \
        "${INTEROP_CACHE:-target/interop-cache}/python/bin/python" -u tests/deploy/procedures.py "$scenario"
)

install_programs
if [ "$*" = --install ]; then
    echo "$KUBE_BIN"
    exit
fi

tests/interop/install.sh python
[ $# -gt 0 ] || set -- guide growth upgrade
for scenario in "$@"; do
    started=$SECONDS
    run_scenario
    echo "kubernetes-$scenario ok $((SECONDS - started))"
done
