#!/usr/bin/env bash
# Runs the tests that depend on the kernel under Debian's cloud kernels, in QEMU. It needs root on x86-64 Debian.
#
# usage: tests/kernels.sh test VERSION    runs power losses, kernel TLS and the drivers' contract
#        tests/kernels.sh fetch VERSION   only downloads and unpacks the kernel, and prints its directory
# VERSION is 5.10, 6.1 or 6.12. KERNELS is the directory that keeps the kernels (default target/kernels).
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
declare -A suites=([5.10]=bullseye [6.1]=bookworm [6.12]=trixie)
version=${2:?name a command and a version}
suite=${suites[$version]:?the version is unknown}
kernel=$(realpath -m "${KERNELS:-target/kernels}/$version")

# Apt gets a state of its own, so the machine's sources and package lists stay as they are.
fetch() (
    [ ! -d "$kernel" ] || return 0
    # shellcheck disable=SC2016 # Apt expands the field.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    work=$kernel.partial
    trap 'rm -rf "$work"' EXIT
    mkdir -p "$work"/{lists/partial,empty}
    cd "$work"

    echo "deb [arch=amd64 signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]" \
        "${mirror:?apt has no package list from a Debian mirror} $suite main" >sources.list
    options=(-o "Dir::Etc::SourceList=$work/sources.list" -o "Dir::Etc::SourceParts=$work/empty"
        -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work" -o Dir::State::Status=/dev/null)
    apt-get "${options[@]}" -qq --error-on=any update
    image=$(apt-cache "${options[@]}" depends linux-image-cloud-amd64 | awk '$1 == "Depends:" { print $2 }')
    apt-get "${options[@]}" -qq download "$image"
    dpkg -x ./*.deb unpacked
    mv unpacked "$kernel"
)

# program NAME: builds a test program and prints its path.
program() {
    cargo test --quiet --workspace --no-run --test "$1" --message-format json-render-diagnostics |
        sed -n 's|.*"executable":"\([^"]*/out/[^"]*\)".*|\1|p'
}

guest() { timeout 1800 tests/guest.sh "$kernel" "$@"; }

run_tests() {
    local broker contract drivers=(epoll:: uring::) has_tls=true status=0
    broker=$(program broker)
    contract=$(program contract)

    # With CI set, a test fails instead of being skipped.
    export CI=1
    if [ "$version" = 5.10 ]; then
        # The io_uring driver needs Linux 6.0. Debian built this kernel without TLS, so the fallback is tested.
        export TEST_IO_BACKEND=epoll
        drivers=(epoll::)
        has_tls=false
    fi

    guest "$broker" --show-output power_loss:: with_kernel_tls | tee "$kernel.log" || status=1
    grep -q "kernel TLS: $has_tls" "$kernel.log" || { echo "expected kernel TLS: $has_tls" && status=1; }
    guest "$contract" "${drivers[@]}" || status=1
    return "$status"
}

[[ $1 =~ ^(fetch|test)$ ]] || { echo "unknown command: $1" >&2 && exit 2; }
tests/packages.sh qemu-system-x86 busybox-static cpio kmod xz-utils e2fsprogs xfsprogs debian-archive-keyring
fetch >&2
if [ "$1" = fetch ]; then echo "$kernel"; else run_tests; fi
