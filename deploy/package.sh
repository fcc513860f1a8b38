#!/usr/bin/env bash
# Packages the programs in target/programs into target/deploy: a tarball, a Debian package and the context of the
# Containerfile for each machine. It compiles nothing. The native programs generate the man pages and completions.
#
# usage: deploy/package.sh MACHINE...
set -euo pipefail
cd "$(dirname "$(realpath "${BASH_SOURCE[0]}")")/.."
. deploy/common.sh
[ $# -gt 0 ] || die "usage: deploy/package.sh MACHINE..."
epoch=$(source_epoch)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# common_files DIRECTORY PREFIX: writes what both formats contain. PREFIX is where DIRECTORY will be installed.
common_files() {
    local share=$1/share broker=$programs/$native/millrace
    install_stripped "$machine" millrace "$1/bin"
    install_stripped "$machine" millrace-bench "$1/bin"

    mkdir -p "$share"/{man/man1,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
    "$programs/$native/millrace-manual" "$share/man/man1"
    "$broker" completion bash >"$share/bash-completion/completions/millrace"
    "$broker" completion zsh >"$share/zsh/site-functions/_millrace"
    "$broker" completion fish >"$share/fish/vendor_completions.d/millrace.fish"

    install -D -m 644 -t "$share/doc/millrace" "$out/image/$architecture/THIRD-PARTY-LICENSES"
    cp -rL docs/{*.md,seccomp.json,benchmarks,decisions,guide,internals,monitoring} "$share/doc/millrace"
    cp -rL --parents deploy/{chart,monitoring,testcontainers,compose.yaml,millrace.service,*.properties} \
        "$share/doc/millrace"
    # In a package, deploy/ is inside the manual's directory instead of next to it.
    find "$share/doc/millrace" -name '*.md' -exec sed -i 's|\.\./deploy/|deploy/|g' {} +
    mkdir -p "$1/lib/systemd/system"
    sed "s|/usr/|$2/|g" deploy/millrace.service >"$1/lib/systemd/system/millrace.service"
}

tarball() {
    local name=millrace-$version-linux-$machine
    common_files "$work/$name" /usr/local
    install -D -m 640 -t "$work/$name/etc/millrace" deploy/server.properties
    sed -i 's|/usr/|/usr/local/|' "$work/$name/etc/millrace/server.properties"
    install -m 644 -t "$work/$name/share/doc/millrace" LICENSE

    # The archive lists no directories, so that those in /usr/local keep their owners and modes.
    (cd "$work" && find "$name" -type f | sort |
        tar --create --files-from=- --mtime="@$epoch" --owner=0 --group=0 --numeric-owner) |
        gzip -n >"$out/$name.tar.gz"
}

debian_package() {
    local root=$work/$architecture
    local doc=$root/usr/share/doc/millrace
    common_files "$root/usr" /usr
    mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
    gzip -9n "$root"/usr/share/man/man1/*
    install -D -m 640 -t "$root/etc/millrace" deploy/server.properties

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
    SOURCE_DATE_EPOCH=$epoch dpkg-deb --root-owner-group -Zxz --build "$root" \
        "$out/millrace_${version}_$architecture.deb" >/dev/null
}

for machine in "$@"; do
    for program in "$programs/$machine"/millrace{,-bench} "$programs/$native/millrace-manual"; do
        cmp -s "$program.commit" "$programs/$native/millrace.commit" ||
            die "$program is missing, or of another commit than the native broker: run deploy/compile.sh"
    done
done

rm -rf "$out"
for machine in "$@"; do
    architecture=${architectures[$machine]}
    deploy/context.sh "$machine" "$out"
    tarball
    if command -v dpkg-deb >/dev/null; then debian_package; else echo "no Debian package: there is no dpkg-deb"; fi
done
