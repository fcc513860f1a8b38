#!/usr/bin/env bash
# Logins and rights as people set them up: Kafka's tools make users and ACLs, other clients log in and use them.
#
# usage: logins.sh
# Starts a broker of its own on free loopback ports; the last line says what was seen.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/kafka/env.sh"
. "$here/launcher.sh"
work=$(mktemp -d)
trap 'stop_server; rm -rf "$work"' EXIT
fail() { echo "$*"; tail -20 "$work/broker.log"; exit 1; }
free_port() { python3 "$here/python/ports.py"; }
tool() { local name=$1; shift; "$here/kafka/tool.sh" "$name" --bootstrap-server "$at" "$@"; }

# client FILE MECHANISM USER PASSWORD: a client's properties.
client() {
    local module=scram.ScramLoginModule
    [ "$2" != PLAIN ] || module=plain.PlainLoginModule
    printf '%s\n' security.protocol=SASL_PLAINTEXT "sasl.mechanism=$2" default.api.timeout.ms=15000 \
        request.timeout.ms=10000 \
        "sasl.jaas.config=org.apache.kafka.common.security.$module required username=\"$3\" password=\"$4\";" >"$work/$1"
}

at=127.0.0.1:$(free_port)
cat >"$work/server.properties" <<END
listeners=SASL_PLAINTEXT://$at
log.dirs=$work/data
node.id=1
millrace.admin.listener=127.0.0.1:$(free_port)
sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512
listener.name.sasl_plaintext.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \\
    user_admin="admin, \\\\"quoted\\\\"" \\
    user_bob="bob-secret";
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:admin
connections.max.reauth.ms=3000
END
start_server listens "$at" serve --config "$work/server.properties" >"$work/broker.log" 2>&1 || fail "the broker did not start"

echo "Kafka's tools make a topic, a user and her rights"
client admin PLAIN admin 'admin, \\"quoted\\"'
client alice SCRAM-SHA-512 alice alice-secret
client alice256 SCRAM-SHA-256 alice alice-secret
client wrong SCRAM-SHA-512 alice bob-secret
admin=(--command-config "$work/admin")
tool kafka-topics "${admin[@]}" --create --topic lines --partitions 1 >/dev/null
tool kafka-topics "${admin[@]}" --create --topic hidden --partitions 1 >/dev/null
tool kafka-configs "${admin[@]}" --alter --entity-type users --entity-name alice \
    --add-config 'SCRAM-SHA-256=[password=alice-secret],SCRAM-SHA-512=[iterations=8192,password=alice-secret]' >/dev/null
for user in alice bob; do
    tool kafka-acls "${admin[@]}" --add --allow-principal "User:$user" --producer --topic lines >/dev/null
    tool kafka-acls "${admin[@]}" --add --allow-principal "User:$user" --consumer --topic lines --group readers \
        --resource-pattern-type prefixed >/dev/null
done
tool kafka-acls "${admin[@]}" --list --principal User:alice >"$work/out"
grep -q 'operation=WRITE, permissionType=ALLOW' "$work/out" || fail "no ACLs: $(cat "$work/out")"

echo "she writes and reads, sees her topic alone, and no other password is taken"
seq 10000 | tool kafka-console-producer --command-config "$work/alice" --topic lines
tool kafka-console-consumer --command-config "$work/alice256" --topic lines --group readers-java --from-beginning \
    --max-messages 10000 2>/dev/null | cmp - <(seq 10000) || fail "not what was written"
[ "$(tool kafka-topics --command-config "$work/alice" --list)" = lines ] || fail "she sees other topics"
tool kafka-topics --command-config "$work/wrong" --list >"$work/out" 2>&1 && fail "a wrong password was taken"
grep -q "Authentication failed" "$work/out" || fail "a wrong password: $(cat "$work/out")"
tool kafka-topics --command-config "$work/alice" --delete --topic lines >"$work/out" 2>&1 && fail "she deleted the topic"
grep -qi "authorization" "$work/out" || fail "a deletion: $(cat "$work/out")"

echo "other clients, for longer than a login lasts"
"$INTEROP_CACHE/python/bin/python" "$here/python/logins.py" "$at" 4 &
python=$!
"$INTEROP_CACHE/go/logins" "$at" 4 || fail "franz-go"
wait "$python" || fail "librdkafka or kafka-python"
grep -q -e alice-secret -e bob-secret "$work/broker.log" && fail "a password is in the log"
echo "logins and rights are as Kafka's clients want them"
