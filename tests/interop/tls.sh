#!/usr/bin/env bash
# TLS as people set it up: keystores of every kind, each version, clients with and without certificates.
#
# usage: tls.sh
# Starts brokers of its own on free loopback ports, with certificates that `millrace certs make` makes; the last
# line says what was read back.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/kafka/env.sh"
. "$here/launcher.sh"
work=$(mktemp -d)
trap 'stop_server; rm -rf "$work"' EXIT
fail() { echo "$*"; tail -20 "$work/broker.log"; exit 1; }
free_port() { python3 "$here/python/ports.py"; }

"$MILLRACE" certs make "$work/certs" >/dev/null
"$MILLRACE" certs make "$work/others" >/dev/null
certs=$work/certs
keytool -importkeystore -srckeystore "$certs/broker.p12" -srcstorepass changeit -destkeystore "$certs/broker.jks" \
    -deststoretype JKS -deststorepass changeit >/dev/null 2>&1

# start SETTINGS...: a broker with these beside the usual ones, at $tls; $plain is its other listener.
start() {
    stop_server
    tls=127.0.0.1:$(free_port)
    plain=127.0.0.1:$(free_port)
    {
        printf '%s\n' "listeners=SAFE://$tls,OPEN://$plain" "listener.security.protocol.map=SAFE:SSL,OPEN:PLAINTEXT" \
            "log.dirs=$work/data" "node.id=1" "millrace.admin.listener=127.0.0.1:$(free_port)" "$@"
    } >"$work/server.properties"
    start_server listens "$tls" serve --config "$work/server.properties" >"$work/broker.log" 2>&1 || fail "the broker did not start"
}

# client NAME SETTINGS...: a client's properties.
client() { local name=$1; shift; printf '%s\n' security.protocol=SSL "$@" >"$work/$name.properties"; }
tool() { "$here/kafka/tool.sh" "$@"; }
s_client() { openssl s_client -connect "$tls" -CAfile "$certs/ca.pem" -verify_return_error "$@" </dev/null 2>&1; }

client pem ssl.truststore.type=PEM "ssl.truststore.location=$certs/ca.pem" ssl.keystore.type=PEM \
    "ssl.keystore.location=$certs/client.pem"
client p12 ssl.truststore.type=PKCS12 "ssl.truststore.location=$certs/ca.p12" ssl.truststore.password=changeit \
    ssl.keystore.type=PKCS12 "ssl.keystore.location=$certs/client.p12" ssl.keystore.password=changeit
client stranger ssl.truststore.type=PEM "ssl.truststore.location=$certs/ca.pem" ssl.keystore.type=PEM \
    "ssl.keystore.location=$work/others/client.pem" default.api.timeout.ms=5000 request.timeout.ms=4000
client distrusts ssl.truststore.type=PEM "ssl.truststore.location=$work/others/ca.pem" default.api.timeout.ms=5000 \
    request.timeout.ms=4000

echo "PEM: both versions, the client's key update, and no older version"
start ssl.keystore.type=PEM "ssl.keystore.location=$certs/broker.pem"
for version in 1_2 1_3; do
    s_client "-tls$version" >"$work/out" || true
    grep -q 'Verify return code: 0' "$work/out" || fail "TLS $version: $(cat "$work/out")"
done
if s_client -tls1_1 | grep -q 'Cipher is [A-Z]*_'; then fail "TLS 1.1 is served"; fi
{ sleep 0.3; echo K; sleep 0.3; } | openssl s_client -connect "$tls" -CAfile "$certs/ca.pem" >"$work/out" 2>&1 || true
grep -q KEYUPDATE "$work/out" || fail "no key update: $(cat "$work/out")"
tool kafka-topics --bootstrap-server "$tls" --command-config "$work/pem.properties" --create --topic lines \
    --partitions 1 >/dev/null
seq 100000 | tool kafka-console-producer --bootstrap-server "$tls" --command-config "$work/pem.properties" --topic lines
if tool kafka-topics --bootstrap-server "$tls" --command-config "$work/distrusts.properties" --list >"$work/out" 2>&1; then
    fail "a client took a certificate that it does not trust"
fi

echo "PKCS12 and JKS, clients with certificates"
for kind in PKCS12:p12 JKS:jks; do
    start "ssl.keystore.type=${kind%:*}" "ssl.keystore.location=$certs/broker.${kind#*:}" ssl.keystore.password=changeit \
        listener.name.safe.ssl.client.auth=required ssl.truststore.type=PKCS12 \
        "ssl.truststore.location=$certs/ca.p12" ssl.truststore.password=changeit
    tool kafka-console-consumer --bootstrap-server "$tls" --command-config "$work/p12.properties" --topic lines \
        --from-beginning --max-messages 100000 2>/dev/null | cmp - <(seq 100000) || fail "not what was written"
done
if tool kafka-topics --bootstrap-server "$tls" --command-config "$work/stranger.properties" --list >"$work/out" 2>&1; then
    fail "a client of another authority was let in"
fi
grep -q "TLS connection failed" "$work/broker.log" || fail "nothing was said of the client that was not let in"
"$INTEROP_CACHE/python/bin/python" "$here/python/tls.py" "$tls" "$certs/ca.pem" "$certs/client.pem"
"$INTEROP_CACHE/go/tls" "$tls" "$certs/ca.pem" "$certs/client.pem"
grep -q changeit "$work/broker.log" && fail "a password is in the log"
stop_server
echo "all was read back"
