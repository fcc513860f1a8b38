#!/usr/bin/env bash
# Installs the Debian packages that are missing, which needs root.
#
# usage: tests/packages.sh PACKAGE...
set -euo pipefail

missing=()
for package in "$@"; do
    [[ $(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null) = installed* ]] || missing+=("$package")
done
[ ${#missing[@]} -gt 0 ] || exit 0

if [ "$EUID" != 0 ] || ! command -v apt-get >/dev/null; then
    echo "cannot install ${missing[*]} without root and apt" >&2
    exit 1
fi
echo "installing ${missing[*]}" >&2
# An unreachable source matters only if the installation then fails.
apt-get update -qq >&2 || true
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends -o DPkg::Lock::Timeout=300 "${missing[@]}" >/dev/null
