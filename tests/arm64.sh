#!/usr/bin/env bash
# Tests the ARM64 build under QEMU on an x86-64 machine. docs/TESTING.md lists the prerequisites.
#
# usage: tests/arm64.sh tests [ARGUMENT...]   cross-builds the Rust tests, runs nextest with the arguments, then `traces`
#        tests/arm64.sh traces                compares the traces of MILLRACE_SIM and MILLRACE_SIM_ARM64
#        tests/arm64.sh mixed [SITUATION...]  runs MILLRACE and MILLRACE_ARM64 on one directory and in one cluster
#        tests/arm64.sh kernel                runs MILLRACE_ARM64 on io_uring under Debian's ARM64 kernel
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/common.sh
export MILLRACE=${MILLRACE:-$programs/x86_64/millrace}
export MILLRACE_ARM64=${MILLRACE_ARM64:-$programs/aarch64/millrace}
# QEMU's default CPU has pointer authentication and SVE, which are slow to emulate.
export QEMU_CPU=${QEMU_CPU:-cortex-a72}
# With GLib before 2.76, a child of a program with threads can inherit a held lock of the slice allocator, and then
# hangs before its exec: https://gitlab.com/qemu-project/qemu/-/issues/285
export G_SLICE=always-malloc
work=$target_directory/arm64
mkdir -p "$work"

# emulated COMMAND...: lets the command and its children start ARM64 programs. Since Linux 6.7, a user namespace
# has its own binfmt_misc, so the rest of the machine is not affected.
emulated() {
    require qemu-aarch64-static
    unshare --map-root-user --mount sh -ec '
        mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
        cat /usr/lib/binfmt.d/qemu-aarch64.conf >/proc/sys/fs/binfmt_misc/register
        exec "$@"' sh "$@"
}

# The tests are linked statically, like a release, so they need no ARM64 libraries at run time.
part_tests() {
    local nextest status=0
    nextest=$(.ci/tool cargo-nextest)
    select_machine aarch64
    export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(nproc)}

    # With CI set, the tests that loop over the drivers would insist on io_uring.
    emulated env --unset=CI "$nextest" nextest run --workspace --profile qemu "$@" || status=$?
    part_traces
    return "$status"
}

# trace MODE COMMAND...: prints the trace of one seed, without the simulator's speed.
trace() { "${@:2}" "--$1" --seeds 1 --start 1 --tell | sed -E '/^1 seeds, [0-9]+ a second/d'; }

part_traces() {
    local x86=${MILLRACE_SIM:-$target_directory/debug/millrace-sim}
    local arm=${MILLRACE_SIM_ARM64:-$target_directory/aarch64-unknown-linux-gnu/debug/millrace-sim}
    local mode
    require "$x86" "$arm"

    for mode in log broker transactions quorum; do
        trace "$mode" "$x86" >"$work/$mode.x86_64"
        trace "$mode" emulated "$arm" >"$work/$mode.aarch64"
        [ -s "$work/$mode.x86_64" ] || die "the trace of --$mode is empty"
        cmp "$work/$mode".{x86_64,aarch64}
        echo "--$mode: $(wc -l <"$work/$mode.x86_64") lines are equal"
    done
}

part_mixed() {
    require "$MILLRACE" "$MILLRACE_ARM64"
    . tests/interop/kafka/env.sh
    [ -x "$INTEROP_CACHE/python/bin/python" ] || tests/interop/install.sh python
    emulated "$INTEROP_CACHE/python/bin/python" tests/interop/python/architectures.py "$@"
}

part_kernel() {
    local image package
    require "$MILLRACE_ARM64" qemu-system-aarch64 cpio
    if [ ! -d "$work/kernel/boot" ]; then
        image=$(apt-cache depends linux-image-cloud-arm64:arm64 | awk '$1 == "Depends:" { print $2 }')
        env --chdir="$work" apt-get download busybox-static:arm64 "$image"
        for package in "$work"/*.deb; do dpkg -x "$package" "$work/kernel"; done
    fi

    cat >"$work/restart" <<'GUEST'
#!/bin/sh -ex
start() {
    millrace serve --listen 127.0.0.1:9092 --admin 127.0.0.1:9095 --data-dir /tmp/data \
        --set millrace.io.backend=uring --set millrace.shards=2 &
    broker=$!
    timeout 120 sh -c 'until wget -qO- http://127.0.0.1:9095/readyz 2>/dev/null; do sleep 1; done'
}

mount -t tmpfs tmpfs /tmp
seq 100000 >/tmp/sent
start
millrace topic create cached -b 127.0.0.1:9092 --partitions 1
millrace topic create synced -b 127.0.0.1:9092 --partitions 1 --config flush.messages=1
for topic in cached synced; do millrace produce $topic -b 127.0.0.1:9092 </tmp/sent; done

kill -9 $broker
wait $broker || true
start
for topic in cached synced; do millrace consume $topic -b 127.0.0.1:9092 | cmp - /tmp/sent; done
kill $broker
wait $broker
GUEST
    timeout 900 tests/guest.sh --arm64 "$MILLRACE_ARM64" "$work/kernel" "$work/restart"
}

case ${1:-} in
    tests | traces | mixed | kernel) "part_$1" "${@:2}" ;;
    *) die "name a part: tests, traces, mixed or kernel" ;;
esac
