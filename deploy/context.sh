#!/usr/bin/env bash
# Writes the files of the image for a compiled broker. The Containerfile and the Dockerfile copy them.
#
# usage: deploy/context.sh MACHINE DIRECTORY
set -euo pipefail
cd "$(dirname "$(realpath "${BASH_SOURCE[0]}")")/.."
. deploy/common.sh
[ $# = 2 ] || die "usage: deploy/context.sh MACHINE DIRECTORY"
root=$2/image/${architectures[$1]}

mkdir -p "$root/etc/ssl/certs" "$2/volume/data"
install_stripped "$1" millrace "$root/bin"
install -D -m 644 deploy/container.properties "$root/etc/millrace/server.properties"
# The broker recognizes the image, and a mounted configuration, by this copy.
install -D -m 644 -t "$root/usr/share/millrace" deploy/container.properties
install -m 644 LICENSE "$root"
components licenses "$1" >"$root/THIRD-PARTY-LICENSES"
certificates >"$root/etc/ssl/certs/ca-certificates.crt"
