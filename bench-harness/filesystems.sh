#!/usr/bin/env bash
# Measures Millrace's p99 on XFS and on journaled ext4, each on a loop device, without and with dirty-page pressure.
# It needs root, xfsprogs, Linux 6.2 or newer, and 4 GiB under TMPDIR.
#
# usage: bench-harness/filesystems.sh [OPTION...]    with the options of `millrace-bench table`
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)

# write_continuously DIRECTORY: appends up to 100 MiB/s to a file for as long as the file `pressure` exists.
# shellcheck disable=SC2329 # A shell with a lower priority calls it.
write_continuously() {
    local writes=0
    while [ -e "$1/pressure" ]; do
        dd if=/dev/zero of="$1/filler" bs=64K count=160 oflag=append conv=notrunc status=none
        ((++writes % 100)) || rm "$1/filler"
        sleep 0.1
    done
}

# A row without enough valid runs says so in its table, and the other rows are still measured.
measure() { "$here/table.sh" --target millrace --replicas 1 --workload no-linger --dir "$@" || status=1; }

clean_up() {
    [ -n "$device" ] || return 0
    rm -f "$work/mount/pressure"
    wait
    # The limits outlive the mount.
    echo 0 >"$limits/strict_limit"
    echo 100 >"$limits/max_ratio"
    umount --quiet "$work/mount" || true
    losetup --detach "$device"
    rm "$work/image"
    device=''
}

status=0
device=''
work=$(mktemp -d)
trap 'clean_up; rm -r "$work"' EXIT
mkdir "$work/mount"

for filesystem in xfs ext4; do
    truncate --size 4G "$work/image"
    "mkfs.$filesystem" -q "$work/image"
    device=$(losetup --find --show --direct-io=on "$work/image")
    limits=/sys/block/${device##*/}/bdi
    mount "$device" "$work/mount"

    echo "## $filesystem"
    measure "$work/mount" "$@"

    echo "## $filesystem under dirty-page pressure"
    echo $((64 << 20)) >"$limits/max_bytes"
    echo 1 >"$limits/strict_limit"
    touch "$work/mount/pressure"
    chrt --idle 0 bash -c "$(declare -f write_continuously); write_continuously \"\$0\"" "$work/mount" &
    measure "$work/mount" "$@"

    clean_up
done
exit "$status"
