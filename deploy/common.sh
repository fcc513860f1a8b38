# shellcheck shell=bash disable=SC2034 # The scripts that read this file use its variables.
# What the scripts in this directory share. They run in the root of the repository. A MACHINE is x86_64 or aarch64.
#
# MILLRACE_PROFILE selects the cargo profile (dist). MILLRACE_COMMIT names the commit of sources without git.
# CA_BUNDLE names a PEM file with the CA certificates for the image. The default is the distribution's.
# MILLRACE_BENCH_FEATURES has the benchmark's cargo features. With protoc, the default adds Pulsar and RabbitMQ.
export LC_ALL=C
umask 022

native=$(uname -m)
profile=${MILLRACE_PROFILE:-dist}
bench_features=${MILLRACE_BENCH_FEATURES-$(if command -v protoc >/dev/null; then echo foreign; fi)}
version=$(cargo pkgid --locked --package millrace | sed 's/.*[#@]//')
target_directory=$(realpath -m "${CARGO_TARGET_DIR:-target}")
# Compiling writes the unstripped programs to $programs/MACHINE. Packaging reads them and writes to $out.
programs=$target_directory/programs
# The packages of pgo.sh, which sets PGO_WORK, have a directory of their own.
out=$target_directory${PGO_WORK:+/pgo}/deploy
# These are the names that Debian and container images use.
declare -A architectures=([x86_64]=amd64 [aarch64]=arm64)

die() {
    echo "${0##*/}: $*" >&2
    exit 1
}

require() {
    local program
    for program in "$@"; do command -v "$program" >/dev/null || die "$program is not installed"; done
}

# c_tool MACHINE NAME: prints the name of the gcc or strip for that machine.
c_tool() {
    if [ "$1" = "$native" ]; then echo "${2/gcc/cc}"; else echo "$1-linux-gnu-$2"; fi
}

source_commit() {
    local commit
    commit=$(git rev-parse --short=12 HEAD 2>/dev/null) || { echo unknown && return; }
    [ -z "$(git --no-optional-locks status --porcelain --untracked-files=no)" ] || commit+=-modified
    echo "$commit"
}

# Prints the time that packaged files get.
source_epoch() { echo "${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || echo 0)}"; }

# select_machine MACHINE: checks the toolchain, and makes cargo build static programs for that machine.
select_machine() {
    local compiler
    machine=$1
    [ -n "${architectures[$machine]:-}" ] || die "the machine must be x86_64 or aarch64, not $machine"
    compiler=$(c_tool "$machine" gcc)
    commit=${MILLRACE_COMMIT:-$(source_commit)}

    export CARGO_BUILD_TARGET=$machine-unknown-linux-gnu
    # link.args adds names.c, and repeats the C library because GNU ld resolves symbols only from later archives.
    export RUSTFLAGS="${RUSTFLAGS:-} -Ctarget-feature=+crt-static -Clink-arg=@deploy/link.args"
    [ "$machine" = "$native" ] || export "CARGO_TARGET_${machine^^}_UNKNOWN_LINUX_GNU_LINKER=$compiler"
    cargo_output=$target_directory/$CARGO_BUILD_TARGET/${profile/#dev/debug}

    require git python3 "$compiler" "$(c_tool "$machine" strip)"
    [ -f "$("$compiler" -print-file-name=libc.a)" ] || die "$compiler has no static C library"
    [ -d "$(rustc --print target-libdir --target "$CARGO_BUILD_TARGET")" ] ||
        die "a Rust target is missing: run 'rustup target add $CARGO_BUILD_TARGET'"
}

# cargo_build OPTION...: builds into $cargo_output. Every call selects the same packages, so that cargo chooses the same
# features and compiles each dependency once. Git is hidden, or each change of its index would link the programs again.
cargo_build() {
    GIT_DIR=/dev/null MILLRACE_COMMIT=$commit cargo build --locked --profile "$profile" \
        --config "profile.$profile.package.millrace-deploy.opt-level=0" \
        --package=millrace{,-bench,-deploy} "$@"
}

# compile PROGRAM...: a benchmark with features is built alone. Cargo would otherwise apply them to the libraries that
# it shares with the broker, which would get a second cryptography provider.
compile() {
    local program together=()
    for program in "$@"; do
        if [ "$program" = millrace-bench ] && [ -n "$bench_features" ]; then
            cargo_build --bin=millrace-bench --features="$bench_features" || return
        else
            together+=("--bin=$program")
        fi
    done
    [ "${#together[@]}" = 0 ] || cargo_build "${together[@]}"
}

# keep PROGRAM...: copies compiled programs to where packaging reads them, and records how they were built.
keep() {
    local program
    for program in "$@"; do
        install -D -t "$programs/$machine" "$cargo_output/$program"
        echo "$commit" >"$programs/$machine/$program.commit"
        [ "$program" = millrace-bench ] || continue

        echo "$bench_features" >"$programs/$machine/$program.features"
        [ -n "$bench_features" ] || echo "note: $program lacks Pulsar and RabbitMQ, whose clients need protoc" >&2
    done
}

# install_stripped MACHINE PROGRAM DIRECTORY
install_stripped() { install -D --strip --strip-program="$(c_tool "$1" strip)" -t "$3" "$programs/$1/$2"; }

# components licenses|sbom MACHINE [COMMIT]
components() {
    local features
    features=$(cat "$programs/$2/millrace-bench.features" 2>/dev/null || true)
    python3 deploy/components.py "$1" "$2-unknown-linux-gnu" "$(c_tool "$2" gcc)" "${@:3}" --features="$features"
}

# The distribution's own list is preferred, because this machine's bundle may include private CAs.
certificates() {
    if [ -n "${CA_BUNDLE:-}" ]; then
        cat "$CA_BUNDLE"
    elif [ -d /usr/share/ca-certificates/mozilla ]; then
        awk 1 /usr/share/ca-certificates/mozilla/*.crt
    else
        cat /etc/ssl/certs/ca-certificates.crt 2>/dev/null || cat /etc/pki/tls/certs/ca-bundle.crt ||
            die "no CA certificates were found: set CA_BUNDLE"
    fi
}
