#!/usr/bin/env bash
# Sets real faults up, one at a time: `millrace tune check` must name each, and must not without it. Then `apply` is
# killed at several moments, and `rollback` must leave all as it was.
#
# usage: faults.sh [MILLRACE]
# Needs root and version 1 of control groups. Network, mounts, disk and groups are its own; the dirty limit is the
# host's, so it is for a machine that may be slow for a second, and not for CI.
set -euo pipefail
millrace=$(realpath "${1:-target/release/millrace}")
[ -n "${IS_APART:-}" ] || IS_APART=1 exec unshare --net --mount "$0" "$millrace"
unset CLUSTER_ID "${!KAFKA_@}" "${!MILLRACE_@}"
work=$(mktemp -d)
dirty=$(sysctl vm.dirty_bytes vm.dirty_ratio | grep -v '= 0$' | tr -d ' ')
trap 'sysctl -qw "$dirty"; umount "$work/data"; rm -rf "$work"' EXIT
mkdir "$work/data"
truncate -s 1500M "$work/disk"
mkfs.ext4 -q "$work/disk"
mount -o loop "$work/disk" "$work/data"
sysctl -qw net.ipv4.tcp_congestion_control=reno

check() { "$@" "$millrace" tune check --json --data-dir "$work/data" 2>/dev/null || true; }
good=$(check)
finds() { # finds TEXT [WRAPPER...]
    [[ $good != *"\"$1\""* && $(check "${@:2}") == *"\"$1\""* ]] || { echo "$1: NOT FOUND"; exit 1; }
    echo "$1: found"
}
in_group() { # in_group CONTROLLER FILE VALUE COMMAND...: below the group of this process
    local group
    group=/sys/fs/cgroup/$1$(awk -F: -v it="$1" '$2 ~ "(^|,)" it "(,|$)" { print $3 }' /proc/self/cgroup)/faults-$$
    mkdir "$group"
    echo "$3" >"$group/$2"
    (echo "$BASHPID" >"$group/cgroup.procs" && exec "${@:4}") || true
    rmdir "$group"
}
without_uring() { # a seccomp filter that answers io_uring_setup (425) with EPERM
    python3 -c 'import ctypes, os, struct, sys
rules = [(0x20, 0, 0, 0), (0x15, 0, 1, 425), (6, 0, 0, 0x50001), (6, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in rules))
assert ctypes.CDLL(None).prctl(22, 2, struct.pack("HP", len(rules), ctypes.addressof(code))) == 0
os.execv(sys.argv[1], sys.argv[1:])' "$@"
}

finds 1024 prlimit --nofile=1024
finds "locked memory" prlimit --memlock=65536
finds io_uring without_uring
finds "memory limit" in_group memory memory.limit_in_bytes 512M
finds "CPU quota" in_group cpu cpu.cfs_quota_us 50000
fallocate -l 1G "$work/data/filler"
finds "free space"
mount -o remount,sync "$work/data"
finds "mount options"
sysctl -qw net.ipv4.tcp_congestion_control=bbr
finds "congestion control"
sysctl -qw net.core.somaxconn=128
finds "connection backlog"
sysctl -qw 'net.ipv4.tcp_wmem=4096 16384 65536'
finds "socket buffers"
sysctl -qw vm.dirty_bytes=33554432
finds "dirty limit"

state() { sysctl -a -r '^(vm\.dirty|net\.core\.somaxconn|net\.ipv4\.tcp_(congestion|[rw]mem))' 2>/dev/null; }
before=$(state)
for seconds in 0.0{02..20} 10; do
    timeout --foreground -s KILL "$seconds" "$millrace" tune apply --yes --data-dir "$work/data" --journal "$work/journal" \
        >/dev/null 2>&1 || true
    [ "$seconds" != 10 ] || [ "$(state)" != "$before" ] || { echo "apply has changed nothing"; exit 1; }
    "$millrace" tune rollback --journal "$work/journal" >/dev/null
    [ "$(state)" = "$before" ] || { echo "killed after $seconds s: NOT AS IT WAS"; exit 1; }
done
echo "rollback: as it was"
