#!/usr/bin/env bash
# Compiles static programs into target/programs/MACHINE, with their symbols. common.sh lists the variables.
#
# usage: deploy/compile.sh MACHINE PROGRAM...     programs: millrace millrace-bench millrace-manual
set -euo pipefail
cd "$(dirname "$(realpath "${BASH_SOURCE[0]}")")/.."
. deploy/common.sh
[ $# -ge 2 ] || die "usage: deploy/compile.sh MACHINE PROGRAM..."

select_machine "$1"
compile "${@:2}"
keep "${@:2}"
