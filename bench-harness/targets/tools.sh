#!/usr/bin/env bash
# Runs a command with tools on its PATH. Those that are missing are installed from conda-forge into
# ~/.cache/millrace-bench, and nothing else on the machine changes.
#
# usage: tools.sh TOOL... -- COMMAND [ARG...]
set -euo pipefail

declare -A packages=([cargo]='rust>=1.100' [cc]=c-compiler [curl]=curl [java]=openjdk=25 [mvn]=maven
    [protoc]=libprotobuf [rabbitmq-server]=rabbitmq-server=4.2)
while [ "$1" != -- ]; do
    prefix=${XDG_CACHE_HOME:-$HOME/.cache}/millrace-bench/${1%-server}
    if [ ! -x "$prefix/bin/$1" ] && ! command -v "$1" >/dev/null; then
        if ! command -v micromamba >/dev/null; then
            echo "$1 is not installed on $HOSTNAME: put it or micromamba (https://mamba.readthedocs.io) on the PATH" >&2
            exit 1
        fi
        echo "installing ${packages[$1]} into $prefix" >&2
        rm -rf "$prefix"
        micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "${packages[$1]}" >&2
    fi
    PATH=$PATH:$prefix/bin
    shift
done
exec "${@:2}"
