#!/usr/bin/env bash
# Compiles the native programs into target/programs, the broker with profile-guided optimization, and packages them
# into target/pgo/deploy. It trains an instrumented broker with the workloads of the headline table on loopback. The
# profile stays in target/pgo, and is used again until the Rust sources or the compiler change.
#
# usage: deploy/pgo.sh [--check|--compile|COMMAND...]
#   --check only checks the prerequisites, and --compile builds no packages. COMMAND runs instead of the packaging,
#   with the profile in effect. The profile matches only what the scripts in this directory compile.
# PGO_DATA names an earlier profile to use instead of training, and MILLRACE_BENCH another benchmark to train with.
# common.sh lists further variables.
# The script needs the llvm-profdata of rustc's LLVM version, from `rustup component add llvm-tools` or micromamba.
# The stock clients need Java, Maven and Python (docs/BENCHMARKING.md#stock-clients).
set -euo pipefail
cd "$(dirname "$(realpath "${BASH_SOURCE[0]}")")/.."
. deploy/common.sh
[[ $* != -* || $* =~ ^--(check|compile)$ ]] || die "usage: deploy/pgo.sh [--check|--compile|COMMAND...]"
caller_rustflags=${RUSTFLAGS:-}
bench=${MILLRACE_BENCH:-$programs/$native/millrace-bench}
work=$target_directory/pgo/$profile
training=$work/training

check_prerequisites() {
    local llvm prefix
    require java nm
    bash bench-harness/clients/run.sh java install
    bash bench-harness/clients/run.sh librdkafka install

    profdata=$(rustc --print target-libdir)/../bin/llvm-profdata
    [ ! -x "$profdata" ] || return 0
    llvm=$(rustc -vV | sed -n 's/^LLVM version: //p')
    prefix=$PWD/target/tools/llvm-$llvm
    profdata=$prefix/bin/llvm-profdata
    [ -x "$profdata" ] || micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "llvm-tools=$llvm" ||
        die "llvm-profdata is missing: run 'rustup component add llvm-tools'"
}

inputs_checksum() {
    { rustc -vV && echo "$RUSTFLAGS" && git ls-files -z '*.rs' '*Cargo.*' 'net/*.json' ':!*tests/*' | xargs -0 cat; } |
        sha256sum | cut -c 1-16
}

# use_flags FLAG...: passes the flags to this project's crates only. A profile would make the compiler optimize the
# codecs and ciphers that the training does not use for size.
use_flags() {
    local directory
    # The wrapper's path is part of every symbol's hash, so both builds must use the same one.
    export RUSTC_WORKSPACE_WRAPPER=$PWD/deploy/pgo-rustc.sh PGO_WORK=$work
    if printf '%s\n' "$@" | cmp -s - "$work/flags"; then return; fi

    # Cargo does not see the flags, but it rebuilds missing files.
    touch "$work/directories"
    while read -r directory; do rm -rf "$directory"; done <"$work/directories"
    rm "$work/directories"
    printf '%s\n' "$@" >"$work/flags"
}

# train NODES OPTION...: runs the workloads on a new cluster. A broker writes its counters when it exits.
train() (
    nodes=$1
    first=
    brokers=()
    trap 'kill "${brokers[@]}"; wait; rm -rf "$training"/node?' EXIT

    for node in $(seq "$nodes"); do
        log=$training/node$node.log
        rm -f "$log"
        LLVM_PROFILE_FILE=$training/%p.profraw "$cargo_output/millrace" --data-dir "$training/node$node" \
            --listen 127.0.0.1:0 --admin '' ${first:+--join "$first"} "${@:2}" 2>"$log" &
        brokers+=($!)
        until address=$(grep -soPm 1 'listening on \K[0-9.:]+' "$log"); do
            kill -0 $! || die "the broker did not start: $(cat "$log")"
            sleep 0.1
        done
        first=${first:-$address}
    done

    for workload in java-defaults json-lz4 json-zstd json-plain no-linger peak small-requests; do
        echo "training: $workload on $nodes node(s) with ${*:2}" >&2
        "$bench" run --bootstrap "$first" --workload "$workload" --replicas "$nodes" \
            --warmup 0 --duration 2 >>"$training/log" || die "the training failed: see $training/log"
    done
)

record_profile() {
    use_flags -Cprofile-generate
    compile millrace

    rm -rf "$training"
    mkdir "$training"
    train 1 --shards 1
    train 1 --shards 2 --io-backend epoll
    train 3 --shards 1

    [ -z "$(find "$training" -name '*.profraw' -empty)" ] || die "a broker exited without writing its counters"
    "$profdata" merge --output "$training/merged" "$training"/*.profraw
    mv "$training/merged" "$data"
}

# Prints the mangled names of this project's functions that occur in the input.
symbols() { { grep -oE '(_ZN|_R)[[:alnum:]_$.]*millrace[[:alnum:]_$.]*' || true; } | sed -E 's/(\.llvm)?\.[0-9]+$//' | sort -u; }

# The compiler accepts a profile of another build. It only warns about each function that is missing or differs.
check_profile_applies() {
    local total matched
    nm "$cargo_output/millrace" | grep ' [tT] ' | symbols >"$work/functions"
    total=$(wc -l <"$work/functions")
    matched=$("$profdata" show --all-functions "$data" | symbols | comm -12 - "$work/functions" |
        comm -23 - <(symbols <"$work/build.log") | wc -l)

    echo "the profile matches $matched of the broker's $total functions" >&2
    [ $((matched * 4)) -gt $((total * 3)) ] || die "$data does not apply to this build: see $work/build.log"
}

select_machine "$native"
check_prerequisites
[ "$*" != --check ] || exit 0
mkdir -p "$work"
data=$work/$(inputs_checksum).profdata
[ -z "${PGO_DATA:-}" ] || data=$(realpath -e "$PGO_DATA")

compile millrace-bench
keep millrace-bench
[ -e "$data" ] || record_profile

use_flags "-Cprofile-use=$data" -Cllvm-args=-pgo-warn-missing-function
echo "compiling with $data; the output is in $work/build.log" >&2
compile millrace millrace-manual 2>"$work/build.log" || die "the build failed: $(tail -n 40 "$work/build.log")"
check_profile_applies
keep millrace millrace-manual

# The other scripts append their flags to RUSTFLAGS again, and different flags would rebuild everything.
export RUSTFLAGS=$caller_rustflags
case $* in
    --compile) ;;
    '') deploy/package.sh "$native" && ls -l "$target_directory/pgo/deploy" ;;
    *) "$@" ;;
esac
