#!/usr/bin/env bash
# Runs a test program under another kernel, in QEMU without a network. tests/kernels.sh downloads Debian's.
#
# usage: guest.sh [--arm64 BROKER] KERNEL TEST [ARGUMENT...]
#   KERNEL  a folder with Debian's packages of a kernel, unpacked by `dpkg -x`
#   TEST    a program that `cargo test --no-run` has named; the broker of that build goes with it
#   BROKER  a static broker for an ARM64 guest; TEST is then a shell script, and KERNEL also contains busybox-static
# Needs qemu-system-x86, busybox-static, cpio and kmod. The processor is emulated, so times mean nothing.
# The test runs in a cgroup v2, with the variables CI and TEST_IO_BACKEND. On x86-64, /tmp is on ext4, which needs
# e2fsprogs, and the test can create the volumes of tests/broker/support.
set -euo pipefail
arm64_broker=
if [ "${1:-}" = --arm64 ]; then
    arm64_broker=$2
    shift 2
fi
[ $# -ge 2 ] || { sed -n '2,10p' "$0"; exit 2; }
kernel=$1 test=$(realpath "$2")
shift 2
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work"/root/{bin,tools,dev,proc,sys,tmp,mnt,modules}
# add_program FILE PATH: copies a program to this path in the guest, with its libraries.
add_program() {
    install -Ds "$1" "$work/root$2"
    ldd "$1" | grep -o '/[^ ]*' | xargs cp --parents -t "$work/root" /etc/ld.so.cache
}
if [ -n "$arm64_broker" ]; then
    qemu=(qemu-system-aarch64 -machine virt -cpu cortex-a72 -smp 2)
    console=ttyAMA0
    cp "$(find "$kernel" -type f -path '*/bin/busybox')" "$work/root/bin/"
    install -s --strip-program=aarch64-linux-gnu-strip "$arm64_broker" "$work/root/bin/millrace"
    install "$test" "$work/root/test"
    test=/test
else
    truncate -s 4G "$work/disk"
    mkfs.ext4 -q "$work/disk"
    qemu=(qemu-system-x86_64 -cpu Westmere -drive "file=$work/disk,format=raw,if=virtio,cache=unsafe")
    console=ttyS0
    cp "$(command -v busybox)" "$work/root/bin/"
    for program in "$test" "${test%/build/*}/millrace"; do add_program "$program" "$program"; done
    # BusyBox lacks these programs or some of their options.
    for program in $(command -v bash blockdev fsfreeze losetup mkfs.ext4 mkfs.xfs mount umount); do
        add_program "$program" "/tools/${program##*/}"
    done
    modules=$(find "$kernel" -type d -path '*/lib/modules/*' -prune)
    depmod -b "${modules%/lib/modules/*}" "${modules##*/}"
    wanted=(aesni-intel crc32c-intel fuse loop tls virtio_pci virtio_blk xfs)
    count=100
    for module in $(modprobe -d "${modules%/lib/modules/*}" -S "${modules##*/}" -qaD "${wanted[@]}" | awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
        count=$((count + 1))
        xz -dcf "$module" >"$work/root/modules/$count"
    done
fi
cat >"$work/root/init" <<INIT
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
for module in /modules/*; do [ ! -e \$module ] || insmod \$module; done
# The disk would hide the programs of a checkout below /tmp.
[ ! -e /dev/vda ] || { mount -t ext4 -o noinit_itable /dev/vda /mnt && cp -a /tmp/. /mnt && mount -o move /mnt /tmp; } || exit
mount -t cgroup2 cgroup /sys/fs/cgroup && cd /sys/fs/cgroup && echo +cpu +io +memory +pids >cgroup.subtree_control &&
    mkdir test && echo 0 >test/cgroup.procs && cd / || exit
ip link set lo up
ulimit -n 65536
export PATH=/tools:/bin $(for name in ${CI+CI} ${TEST_IO_BACKEND+TEST_IO_BACKEND}; do printf '%s ' "$name=${!name@Q}"; done)
uname -r
${test@Q} ${*@Q} && echo "guest: passed"
poweroff -f
INIT
chmod +x "$work/root/init"
(cd "$work/root" && find . | cpio --quiet -o -H newc) >"$work/initrd"
"${qemu[@]}" -accel tcg -m 2G -nic none -display none -serial stdio -no-reboot \
    -kernel "$(find "$kernel" -type f -name 'vmlinuz*')" -initrd "$work/initrd" \
    -append "console=$console loglevel=2 panic=-1 mitigations=off no_timer_check cryptomgr.notests" </dev/null | tee "$work/out"
grep -q 'guest: passed' "$work/out"
