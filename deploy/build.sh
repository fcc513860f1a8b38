#!/usr/bin/env bash
# Builds what people deploy, into target/deploy/: a tarball with the static program, a Debian package of
# the same, and what the Containerfile takes beside the tarball.
#
# usage: deploy/build.sh
# Needs the Rust toolchain, git, a C compiler with the static C library, and dpkg-deb for the package (without
# it there is none). The same commit, toolchain and home folder give the same bytes.
# CA_BUNDLE names a PEM file with the CA certificates for the image. The default is the distribution's.
set -euo pipefail
cd "$(dirname "$(realpath "${BASH_SOURCE[0]}")")/.."
built=${CARGO_TARGET_DIR:-target}
out=$built/deploy
export LC_ALL=C
# Not for cargo: it would compile the C libraries anew for it.
epoch=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || echo 0)}
umask 022
version=$(cargo pkgid --locked --package millrace | sed 's/.*[#@]//')
machine=$(uname -m)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The program itself is linked anew; all that it consists of is taken as `cargo build --release` made it.
mkdir -p "$built/release"
names=$(realpath "$built")/release/names.o
cc -O2 -Wall -c deploy/names.c -o "$names"
cargo rustc --locked --release --package millrace --bin millrace -- -C target-feature=+crt-static \
    -C strip=symbols -C link-arg="$names" -C link-arg=-Wl,--wrap=getaddrinfo
cp "$built/release/millrace" "$work/millrace"
mkdir "$work/man"
cargo run --locked --release --quiet --package millrace-deploy -- "$work/man"

# What both hold: tree FOLDER PREFIX, where PREFIX is the place that it will be at.
tree() {
    local share=$1/share
    install -D -t "$1/bin" "$work/millrace"
    install -D -m 644 -t "$share/man/man1" "$work"/man/*
    mkdir -p "$share/bash-completion/completions" "$share/zsh/site-functions" "$share/fish/vendor_completions.d"
    "$work/millrace" completion bash >"$share/bash-completion/completions/millrace"
    "$work/millrace" completion zsh >"$share/zsh/site-functions/_millrace"
    "$work/millrace" completion fish >"$share/fish/vendor_completions.d/millrace.fish"
    install -D -m 644 -t "$share/doc/millrace" docs/*.md docs/seccomp.json
    install -D -m 644 -t "$share/doc/millrace/monitoring" deploy/monitoring/{alerts.yml,grafana.json}
    mkdir -p "$1/lib/systemd/system"
    sed "s|/usr/|$2/|g" deploy/millrace.service >"$1/lib/systemd/system/millrace.service"
}

tarball() {
    local name=millrace-$version-linux-$machine
    tree "$work/$name" /usr/local
    install -D -m 644 -t "$work/$name/etc/millrace" deploy/server.properties
    install -m 644 -t "$work/$name/share/doc/millrace" LICENSE
    # Files alone: unpacked over /usr/local, the folders there keep their owners and modes.
    (cd "$work" && find "$name" -type f | sort |
        tar --create --files-from=- --mtime="@$epoch" --owner=0 --group=0 --numeric-owner) |
        gzip -9n >"$out/$name.tar.gz"
}

package() {
    local root=$work/root architecture doc
    architecture=$(dpkg-deb --print-architecture 2>/dev/null || dpkg --print-architecture)
    doc=$root/usr/share/doc/millrace
    tree "$root/usr" /usr
    mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
    gzip -9n "$root"/usr/share/man/man1/*
    install -D -m 644 -t "$root/etc/millrace" deploy/server.properties
    install -m 644 deploy/debian/copyright "$doc/copyright"
    printf 'millrace (%s) unstable; urgency=medium\n\n  * Release %s.\n\n -- %s  %s\n' "$version" "$version" \
        "$(sed -n 's/^Maintainer: //p' deploy/debian/control)" "$(date -Rud "@$epoch")" |
        gzip -9n >"$doc/changelog.gz"
    install -D -m 644 deploy/debian/lintian-overrides "$root/usr/share/lintian/overrides/millrace"

    install -D -t "$root/DEBIAN" deploy/debian/{postinst,prerm,postrm}
    echo /etc/millrace/server.properties >"$root/DEBIAN/conffiles"
    (cd "$root" && find usr -type f | sort | xargs md5sum) >"$root/DEBIAN/md5sums"
    sed "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@SIZE@/$(du -sk "$root/usr" | cut -f1)/" \
        deploy/debian/control >"$root/DEBIAN/control"
    SOURCE_DATE_EPOCH=$epoch dpkg-deb --root-owner-group --build "$root" "$out/millrace_${version}_$architecture.deb" >/dev/null
}

# The distribution's own list is preferred, because this machine's bundle may include private CAs.
certificates() {
    if [ -n "${CA_BUNDLE:-}" ]; then
        cat "$CA_BUNDLE"
    elif [ -d /usr/share/ca-certificates/mozilla ]; then
        awk 1 /usr/share/ca-certificates/mozilla/*.crt
    else
        cat /etc/ssl/certs/ca-certificates.crt 2>/dev/null || cat /etc/pki/tls/certs/ca-bundle.crt ||
            { echo "no CA certificates were found: set CA_BUNDLE" >&2 && return 1; }
    fi
}

rm -rf "$out"
mkdir -p "$out"
tarball
if command -v dpkg-deb >/dev/null; then package; else echo "no Debian package: there is no dpkg-deb"; fi
cp deploy/container.properties "$out"
mkdir -p "$out/volume/data"
certificates >"$out/ca-certificates.crt"
ls -l "$out"
