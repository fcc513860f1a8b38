#!/usr/bin/env bash
# Builds the broker with profile-guided optimization. It builds an instrumented broker, trains it with the workloads of the
# headline table on loopback, and then runs COMMAND with the profile in effect. The results are in target/pgo.
#
# usage: deploy/pgo.sh [COMMAND...]     (default: deploy/build.sh, which builds the packages)
# MILLRACE_BENCH names a millrace-bench that is already built.
# The script needs the llvm-profdata of rustc's LLVM version, from `rustup component add llvm-tools` or micromamba.
# The stock clients need Java, Maven and Python (docs/BENCHMARKING.md#stock-clients).
set -euo pipefail
cd "$(dirname "$(realpath "${BASH_SOURCE[0]}")")/.."
[ $# -gt 0 ] || set -- deploy/build.sh
export CARGO_TARGET_DIR=$PWD/target/pgo
work=$CARGO_TARGET_DIR/training
rm -rf "$work"
mkdir -p "$work"

profdata=$(rustc --print target-libdir)/../bin/llvm-profdata
if [ ! -x "$profdata" ]; then
    version=$(rustc -vV | sed -n 's/^LLVM version: //p')
    prefix=$PWD/target/tools/llvm-$version
    profdata=$prefix/bin/llvm-profdata
    [ -x "$profdata" ] || micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "llvm-tools=$version" ||
        { echo "llvm-profdata is missing: run 'rustup component add llvm-tools'" >&2 && exit 1; }
fi
bench=${MILLRACE_BENCH:-$work/millrace-bench}
if [ -z "${MILLRACE_BENCH:-}" ]; then
    cargo build --locked --release --package millrace-bench
    cp "$CARGO_TARGET_DIR/release/millrace-bench" "$bench"
fi

# rebuild_with FLAG...: passes the flags to this project's crates only. A profile would make the compiler optimize the
# codecs and ciphers that the training does not use for size.
export RUSTC_WORKSPACE_WRAPPER=$work/rustc
rebuild_with() {
    printf '#!/usr/bin/env bash\nexec "$@" %s\n' "${*@Q}" >"$RUSTC_WORKSPACE_WRAPPER"
    chmod +x "$RUSTC_WORKSPACE_WRAPPER"
    cargo clean --quiet --release --workspace
}

# train NODES OPTION...: runs the workloads on a new cluster. A broker writes its profile when it exits.
train() (
    nodes=$1 first='' brokers=()
    trap 'kill "${brokers[@]}"; wait; rm -rf "$work"/node*' EXIT
    for node in $(seq "$nodes"); do
        LLVM_PROFILE_FILE=$work/%p.profraw "$work/millrace" --data-dir "$work/node$node" --listen 127.0.0.1:0 \
            --admin '' ${first:+--join "$first"} "${@:2}" 2>"$work/node$node.log" &
        brokers+=($!)
        until address=$(grep -soPm 1 'listening on \K[0-9.:]+' "$work/node$node.log"); do
            kill -0 $! || { cat "$work/node$node.log" >&2 && exit 1; }
            sleep 0.1
        done
        first=${first:-$address}
    done
    for workload in java-defaults json-lz4 json-zstd json-plain no-linger peak small-requests; do
        echo "training: $workload on $nodes node(s) with ${*:2}" >&2
        "$bench" run --bootstrap "$first" --workload "$workload" --replicas "$nodes" --warmup 0 --duration 2 >>"$work/log"
    done
)

rebuild_with -Cprofile-generate
cargo build --locked --release --package millrace
cp "$CARGO_TARGET_DIR/release/millrace" "$work"
train 1 --shards 1
train 1 --shards 2 --io-backend epoll
train 3 --shards 1
"$profdata" merge --output "$work/millrace.profdata" "$work"/*.profraw

rebuild_with "-Cprofile-use=$work/millrace.profdata"
"$@"
