#!/usr/bin/env bash
# Writes the files of the image for a compiled broker. The Containerfile and the Dockerfile copy them.
#
# usage: deploy/context.sh MACHINE DIRECTORY
set -euo pipefail
cd "$(dirname "$(realpath "${BASH_SOURCE[0]}")")/.."
. deploy/common.sh
[ $# = 2 ] || die "usage: deploy/context.sh MACHINE DIRECTORY"
root=$2/image/${architectures[$1]}

# Compose files for Apache Kafka's image use its directories. The broker's user gets those below volume/, and a new
# volume inherits the owner of its mount point.
mkdir -p "$root"/{etc/ssl/certs,etc/kafka/secrets,mnt/shared/config} "$2"/volume/{data,opt/kafka,var/lib/kafka/data}
install -d -m 1777 "$root/tmp"
install_stripped "$1" millrace "$root/bin"
install -D -m 644 deploy/container.properties "$root/etc/millrace/server.properties"
# The broker recognizes the image, and a mounted configuration, by this copy.
install -D -m 644 -t "$root/usr/share/millrace" deploy/container.properties
install -m 644 LICENSE "$root"
components licenses "$1" >"$root/THIRD-PARTY-LICENSES"
certificates >"$root/etc/ssl/certs/ca-certificates.crt"
