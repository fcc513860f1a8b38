#!/usr/bin/env bash
# Builds a tarball, a Debian package and the context of the Containerfile for this machine, into target/deploy.
#
# usage: deploy/build.sh
# It needs Rust, git, Python 3 and a C compiler with the static C library. Without dpkg-deb, there is no Debian package.
# Without protoc, the benchmark has no clients for Pulsar and RabbitMQ. common.sh lists the variables.
set -euo pipefail
cd "$(dirname "$(realpath "${BASH_SOURCE[0]}")")/.."
. deploy/common.sh

deploy/compile.sh "$native" millrace millrace-bench millrace-manual
deploy/package.sh "$native"
ls -l "$out"
