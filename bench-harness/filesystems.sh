#!/usr/bin/env bash
# Measures Millrace's p99 on XFS and on journaled ext4, each on a loop device, without and with dirty-page pressure.
# It needs root, xfsprogs, Linux 6.2 or newer, and 4 GiB under TMPDIR.
#
# usage: bench-harness/filesystems.sh [OPTION...]              with the options of `millrace-bench table`
#        bench-harness/filesystems.sh --volume MB/S [OPTION...]    with the options of `millrace-bench run`
# The second form limits each device to that rate and to 3,000 IOPS, like a cloud volume, and runs fio and then the
# benchmark on it. It needs fio, cgroup v1 and 16 GiB, but no recent kernel. FILESYSTEMS (default "xfs ext4") selects
# the filesystems, and MILLRACE_BENCH the program.
# Each measurement replaces the files of --json, --html and --hdr-log, and keeps a copy such as results-xfs.json.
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

# result_files OPTION...: prints the files to which these options make the benchmark write.
result_files() {
    while [ $# -gt 0 ]; do
        case $1 in
            --json | --html | --hdr-log) printf '%s\n' "${2:-}" ;;
            --json=* | --html=* | --hdr-log=*) printf '%s\n' "${1#*=}" ;;
        esac
        shift
    done
}

# benchmark LABEL COMMAND...: runs the command, and copies each file that it has written to a name with the label.
# A row without enough valid runs says so in its table, and the other rows are still measured.
benchmark() {
    local label=$1 file stem
    shift
    touch "$work/started"
    "$@" || status=1

    while IFS= read -r file; do
        [[ -f $file && -s $file && $file -nt $work/started && $file != /dev/* ]] || continue
        stem=$file
        [[ ${file##*/} != *.* ]] || stem=${file%.*}
        cp -- "$file" "$stem-$label${file#"$stem"}"
    done < <(result_files "$@")
}

# measure LABEL OPTION...
measure() {
    benchmark "$1" "$here/table.sh" --target millrace --replicas 1 --workload no-linger --dir "$work/mount" "${@:2}"
}

# throttle BYTES_PER_S IOPS: 0 removes a limit. Writeback belongs to the root group in cgroup v1.
throttle() {
    local number
    number=$(<"/sys/block/${device##*/}/dev")
    echo "$number $1" >/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device
    echo "$number $2" >/sys/fs/cgroup/blkio/blkio.throttle.write_iops_device
}

measure_volume() {
    # Such a volume has no volatile cache, and takes at most 256 KiB in one request.
    echo 'write through' >"$queue/write_cache"
    echo 256 >"$queue/max_sectors_kb"
    throttle "${volume}000000" 3000

    fio --name=sequential --directory="$work/mount" --rw=write --bs=1M --direct=1 --ioengine=libaio --iodepth=8 \
        --size=4G --runtime=4 --unlink=1 | grep 'WRITE:'
    benchmark "$filesystem" "${MILLRACE_BENCH:-$here/../target/release/millrace-bench}" run --dir "$work/mount" "$@"
}

clean_up() {
    [ -n "$device" ] || return 0
    if [ -n "$volume" ]; then
        throttle 0 0
        echo 'write back' >"$queue/write_cache"
        echo "$sectors_kb" >"$queue/max_sectors_kb"
    fi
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

volume=''
size=4G
if [ "${1:-}" = --volume ]; then
    [[ ${2:-} =~ ^[1-9][0-9]{0,4}$ ]] || { echo "--volume needs a number of MB/s" >&2 && exit 2; }
    volume=$2
    size=16G
    shift 2
fi

status=0
device=''
work=$(mktemp -d)
trap 'clean_up; rm -r "$work"' EXIT
# The benchmark handles Ctrl-C itself, so the script would continue with the next filesystem.
trap 'exit 130' INT
mkdir "$work/mount"

for filesystem in ${FILESYSTEMS:-xfs ext4}; do
    truncate --size "$size" "$work/image"
    "mkfs.$filesystem" -q "$work/image"
    device=$(losetup --find --show --direct-io=on "$work/image")
    limits=/sys/block/${device##*/}/bdi
    queue=/sys/block/${device##*/}/queue
    sectors_kb=$(<"$queue/max_sectors_kb")
    mount "$device" "$work/mount"

    echo "## $filesystem"
    if [ -n "$volume" ]; then
        measure_volume "$@"
        clean_up
        continue
    fi
    measure "$filesystem" "$@"

    echo "## $filesystem under dirty-page pressure"
    echo $((64 << 20)) >"$limits/max_bytes"
    echo 1 >"$limits/strict_limit"
    touch "$work/mount/pressure"
    chrt --idle 0 bash -c "$(declare -f write_continuously); write_continuously \"\$0\"" "$work/mount" &
    measure "$filesystem-pressure" "$@"

    clean_up
done
exit "$status"
