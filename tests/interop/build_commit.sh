#!/usr/bin/env bash
# Prints the path of an unoptimized broker of an earlier commit. It is built once and kept in $INTEROP_CACHE.
#
# usage: build_commit.sh COMMIT
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=/dev/null
. "$here/kafka/env.sh"
commit=$(git -C "$here" rev-parse --verify "$1^{commit}")
program=$INTEROP_CACHE/releases/$commit/millrace

if [ ! -x "$program" ]; then
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git -C "$here/../.." archive "$commit" | tar -x -C "$source"
    (cd "$source" && CARGO_TARGET_DIR=target CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0 \
        cargo build --locked --bin millrace) >&2
    install -D "$source/target/debug/millrace" "$program"
fi
echo "$program"
