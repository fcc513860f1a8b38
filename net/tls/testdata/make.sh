#!/usr/bin/env bash
# Makes the stores of this folder with openssl 3 and keytool, in the ways in which people do. They are valid
# for a hundred years; the password is "changeit", that of the key in keypass.jks "other-key".
set -euo pipefail
cd "$(dirname "$0")"
rm -f ./*.pem ./*.p12 ./*.jks
days=36500
run() { "$@" >/dev/null 2>&1; }

# An authority, one below it, and a server's certificate.
run openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days $days -keyout root-key.pem -out root.pem \
    -subj '/O=Example, Inc./CN=Root'
run openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout middle-key.pem -out middle.csr -subj '/CN=Middle'
run openssl x509 -req -in middle.csr -CA root.pem -CAkey root-key.pem -CAcreateserial -days $days -out middle.pem \
    -extfile <(echo 'basicConstraints=critical,CA:TRUE')
run openssl req -newkey rsa:2048 -nodes -keyout key.pem -out server.csr -subj '/CN=localhost'
run openssl x509 -req -in server.csr -CA middle.pem -CAkey middle-key.pem -CAcreateserial -days $days -out server.pem \
    -extfile <(echo 'subjectAltName=DNS:localhost,IP:127.0.0.1')

# The same as one file, the chain out of order and text between; with an encrypted key; in the older forms.
{ cat root.pem middle.pem key.pem; openssl x509 -in server.pem -text; } >all.pem
run openssl pkcs8 -topk8 -in key.pem -passout pass:changeit -out encrypted-key.pem
cat encrypted-key.pem server.pem middle.pem >encrypted.pem
{ openssl rsa -in key.pem -traditional 2>/dev/null; cat server.pem; } >pkcs1.pem
{ openssl ecparam -name prime256v1; openssl ec -in root-key.pem 2>/dev/null; cat root.pem; } >sec1.pem

# The authority's key in each of the older encryption schemes, one block each.
for scheme in 'v2 des3' v1\ PBE-{SHA1-{3DES,2DES,RC2-128,RC2-40,RC4-128,RC4-40},MD5-DES}; do
    openssl pkcs8 -topk8 -provider default -provider legacy -in root-key.pem -passout pass:changeit \
        "-${scheme% *}" "${scheme#* }"
done >legacy-keys.pem

# PKCS12 by openssl, today's way and the one before, and by keytool; JKS, with one password and with two.
cat server.pem middle.pem root.pem >chain.pem
run openssl pkcs12 -export -inkey key.pem -in chain.pem -passout pass:changeit -out openssl.p12
run openssl pkcs12 -export -legacy -inkey key.pem -in chain.pem -passout pass:changeit -out openssl-legacy.p12
run openssl pkcs12 -export -nokeys -in root.pem -passout pass:changeit -out openssl-trust.p12
import() {
    run keytool -importkeystore -srckeystore openssl.p12 -srcstoretype PKCS12 -srcstorepass changeit \
        -deststorepass changeit "$@"
}
import -destkeystore keytool.p12 -deststoretype PKCS12
import -destkeystore keytool.jks -deststoretype JKS
import -destkeystore keypass.jks -deststoretype JKS -srcalias 1 -destkeypass other-key
for kind in PKCS12:p12 JKS:jks; do
    run keytool -importcert -noprompt -alias root -file root.pem -storetype "${kind%:*}" -storepass changeit \
        -keystore "trust.${kind#*:}"
done

# keytool's own EC keys, which lack the public key.
for store in 256:JKS:jks 384:PKCS12:p12; do
    IFS=: read -r bits kind suffix <<<"$store"
    run keytool -genkeypair -keyalg EC -groupname "secp${bits}r1" -dname CN=localhost -validity $days \
        -storetype "$kind" -storepass changeit -keypass changeit -keystore "keytool-ec.$suffix"
done

# What the commonest recipe makes: a client's certificate of the first version, signed by the authority.
run openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout v1-key.pem -out v1.csr \
    -subj '/C=DE/ST=Bavaria/L=Munich/O=Example, Inc./OU=Data+OU=Team/CN=Client One/emailAddress=one@example.org'
run openssl x509 -req -in v1.csr -CA root.pem -CAkey root-key.pem -CAcreateserial -days $days -out v1.pem
cat v1-key.pem v1.pem >v1-client.pem

# All that has to be escaped in a name.
run openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days $days -keyout names-key.pem \
    -out names.pem -utf8 -subj '/CN= #a=b;c"d\\e<f>, /OU=Zoë/OU=#x/DC=x/UID=u/GN=Jo/street= /O=a\+b'
rm -f names-key.pem ./*.csr ./*.srl encrypted-key.pem chain.pem middle-key.pem v1-key.pem v1.pem server.pem middle.pem
clients/make.sh
