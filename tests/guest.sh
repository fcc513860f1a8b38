#!/usr/bin/env bash
# Runs a test program under another kernel, in QEMU without a network: for what this machine's kernel lacks (TLS).
#
# usage: guest.sh [--arm64 BROKER] KERNEL TEST [ARGUMENT...]
#   KERNEL  a folder with Debian's packages of a kernel, unpacked by `dpkg -x`
#   TEST    a program that `cargo test --no-run` has named; the broker of that build goes with it
#   BROKER  a static broker for an ARM64 guest; TEST is then a shell script, and KERNEL also contains busybox-static
# Needs qemu-system-x86, busybox-static, cpio and kmod. The processor is emulated, so times mean nothing.
set -euo pipefail
arm64_broker=
if [ "${1:-}" = --arm64 ]; then
    arm64_broker=$2
    shift 2
fi
[ $# -ge 2 ] || { sed -n '2,8p' "$0"; exit 2; }
kernel=$1 test=$(realpath "$2")
shift 2
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work"/root/{bin,dev,proc,sys,tmp,modules}
if [ -n "$arm64_broker" ]; then
    qemu=(qemu-system-aarch64 -machine virt -cpu cortex-a72 -smp 2)
    console=ttyAMA0
    cp "$(find "$kernel" -type f -path '*/bin/busybox')" "$work/root/bin/"
    install -s --strip-program=aarch64-linux-gnu-strip "$arm64_broker" "$work/root/bin/millrace"
    install "$test" "$work/root/test"
    test=/test
else
    qemu=(qemu-system-x86_64 -cpu Westmere)
    console=ttyS0
    cp "$(command -v busybox)" "$work/root/bin/"
    for program in "$test" "${test%/deps/*}/millrace"; do
        install -Ds "$program" "$work/root$program"
        ldd "$program" | grep -o '/[^ ]*' | xargs cp --parents -t "$work/root"
    done
    modules=$(find "$kernel" -type d -path '*/lib/modules/*' -prune)
    depmod -b "${modules%/lib/modules/*}" "${modules##*/}"
    count=100
    for module in $(modprobe -d "${modules%/lib/modules/*}" -S "${modules##*/}" -aD aesni-intel tls | awk '$1 == "insmod" { print $2 }'); do
        count=$((count + 1))
        xz -dcf "$module" >"$work/root/modules/$count"
    done
fi
cat >"$work/root/init" <<INIT
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
for module in /modules/*; do [ ! -e \$module ] || insmod \$module; done
ip link set lo up
uname -r
${test@Q} ${*@Q} && echo "guest: passed"
poweroff -f
INIT
chmod +x "$work/root/init"
(cd "$work/root" && find . | cpio --quiet -o -H newc) >"$work/initrd"
"${qemu[@]}" -accel tcg -m 2G -nic none -display none -serial stdio -no-reboot \
    -kernel "$(find "$kernel" -type f -name 'vmlinuz*')" -initrd "$work/initrd" \
    -append "console=$console quiet panic=-1" </dev/null | tee "$work/out"
grep -q 'guest: passed' "$work/out"
