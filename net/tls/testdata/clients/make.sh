#!/usr/bin/env bash
# Creates unusual client certificates below ../root.pem. They have the key of ../key.pem unless their name is a key type.
set -euo pipefail
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cat ../root.pem ../root-key.pem >"$work/root"

# issue NAME ISSUER EXTENSIONS [OPTION]...: prints a certificate. Without extensions, OpenSSL 3.0 makes it version 1.
issue() {
    local name=$1 issuer=$work/$2 extensions=$3 key=../key.pem
    shift 3
    [ ! -e "$work/$name.key" ] || key=$work/$name.key
    echo "$extensions" >"$work/extensions"
    openssl req -new -key "$key" -subj "/CN=$name" |
        openssl x509 -req -CA "$issuer" -days 36500 ${extensions:+-extfile "$work/extensions"} "$@" 2>/dev/null
}

openssl genrsa -out "$work/rsa-1024.key" 1024
openssl ecparam -genkey -name secp521r1 -out "$work/p-521.key"
leaf=basicConstraints=CA:FALSE ca=basicConstraints=critical,CA:TRUE
issue rsa-1024 root $leaf >rsa-1024.pem
issue p-521 root $leaf >p-521.pem
issue sha-1 root $leaf -sha1 >sha-1.pem
issue version-1-sha-1 root '' -sha1 >version-1-sha-1.pem
issue ecdsa-sha-512 root $leaf -sha512 >ecdsa-sha-512.pem
issue any-usage root extendedKeyUsage=anyExtendedKeyUsage >any-usage.pem
issue server-usage root extendedKeyUsage=serverAuth >server-usage.pem
issue marked-as-ca root $ca >marked-as-ca.pem
issue critical-policy root certificatePolicies=critical,1.2.3.4 >critical-policy.pem

# below NAME EXTENSIONS CA_EXTENSIONS: writes a certificate, followed by its new intermediate CA.
below() {
    openssl ecparam -genkey -name prime256v1 -out "$work/ca.key"
    issue ca root "$3" | cat - "$work/ca.key" >"$work/ca"
    { issue "$1" ca "$2" && openssl x509 -in "$work/ca"; } >"$1.pem"
}
below version-1-below-intermediate '' $ca
below below-critical-policy $leaf $ca$'\n'certificatePolicies=critical,2.5.29.32.0
