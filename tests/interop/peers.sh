#!/usr/bin/env bash
# A secured cluster: an Apache Kafka controller and broker that speak SASL_SSL alone, and a Millrace beside them.
#
# usage: peers.sh
#   MILLRACE, MILLRACE_ARGS   the program and further arguments of `serve`
# Both brokers follow and lead each other's partitions, for longer than a login lasts; the last line says what was read
# back.
set -uo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
WORK=$(mktemp -d)
CONTROLLERS=1
. "$here/cluster/nodes.sh"
MILLRACE=${MILLRACE:-$here/../../target/debug/millrace}
PORT=${PORT:-$(python3 "$here/python/ports.py")}
trap 'stop_cluster 2>/dev/null; [ -n "${KEEP:-}" ] || rm -rf "$WORK"' EXIT
fail() {
    echo "FAILED: $*"
    for id in 1 11 12; do echo "--- $id"; tail -15 "$WORK/$id/log"; done
    exit 1
}

"$MILLRACE" certs make "$WORK/certs" >/dev/null
modules=org.apache.kafka.common.security
# What all nodes have behind what `properties` writes: the later of two lines counts.
secured() {
    cat <<PROPS
listener.security.protocol.map=INSIDE:SASL_SSL,CONTROLLER:SASL_SSL
ssl.keystore.type=PEM
ssl.keystore.location=$WORK/certs/broker.pem
ssl.truststore.type=PEM
ssl.truststore.location=$WORK/certs/ca.pem
sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512
listener.name.controller.sasl.enabled.mechanisms=PLAIN
sasl.mechanism.controller.protocol=PLAIN
sasl.mechanism.inter.broker.protocol=SCRAM-SHA-512
listener.name.controller.plain.sasl.jaas.config=$modules.plain.PlainLoginModule required username="node" \\
    password="node-secret" user_node="node-secret";
listener.name.inside.plain.sasl.jaas.config=$modules.plain.PlainLoginModule required user_admin="admin-secret";
listener.name.inside.scram-sha-512.sasl.jaas.config=$modules.scram.ScramLoginModule required username="node" \\
    password="node-secret";
connections.max.reauth.ms=4000
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:node;User:admin
PROPS
}
inside() {
    secured
    printf '%s\n' inter.broker.listener.name=INSIDE offsets.topic.num.partitions=4 group.initial.rebalance.delay.ms=0 \
        offsets.topic.replication.factor=2
}

secured | properties 1 controller CONTROLLER
FORMAT_ARGS="--add-scram SCRAM-SHA-512=[name=node,password=node-secret]"
java_node 1 || { cat "$WORK/1/format.log"; exit 1; }
FORMAT_ARGS=
inside | properties 11 broker INSIDE
java_node 11
inside | properties 12 broker INSIDE
serve --config "$WORK/12/server.properties" --admin= >"$WORK/12/log" 2>&1 &
pids[12]=$!

cat >"$WORK/client" <<PROPS
security.protocol=SASL_SSL
ssl.truststore.type=PEM
ssl.truststore.location=$WORK/certs/ca.pem
sasl.mechanism=PLAIN
sasl.jaas.config=$modules.plain.PlainLoginModule required username="admin" password="admin-secret";
PROPS
bootstrap=127.0.0.1:$((PORT + 11)),127.0.0.1:$((PORT + 12))
topics() { tool org.apache.kafka.tools.TopicCommand --bootstrap-server "$bootstrap" --command-config "$WORK/client" "$@" 2>&1; }

echo "both brokers join, and hold every partition"
for _ in $(seq 30); do
    sleep 1
    topics --create --topic lines --partitions 4 --replication-factor 2 --config min.insync.replicas=2 |
        grep -q 'Created topic\|already exists' && break
done
whole() {
    [ "$(topics --describe --topic lines | grep -cE 'Isr: (11,12|12,11)')" = 4 ] &&
        [ "$(topics --describe --under-replicated-partitions | grep -c Partition:)" = 0 ]
}
for _ in $(seq 20); do whole && break; sleep 1; done
whole || fail "not all replicas are in sync: $(topics --describe --topic lines)"

write() {
    tool org.apache.kafka.tools.ConsoleProducer --bootstrap-server "$bootstrap" --command-config "$WORK/client" \
        --topic lines --command-property acks=all
}
seq 20000 | write >"$WORK/out" 2>&1 || fail "writing: $(cat "$WORK/out")"
echo "logins are renewed"
sleep 6
seq 20001 40000 | write >"$WORK/out" 2>&1 || fail "writing: $(cat "$WORK/out")"
whole || fail "a replica fell behind"
read_all() {
    tool org.apache.kafka.tools.consumer.ConsoleConsumer --bootstrap-server "$bootstrap" --command-config "$WORK/client" \
        --topic lines --from-beginning --max-messages 40000 --timeout-ms 30000 2>"$WORK/out" | sort -n |
        cmp - <(seq 40000) || fail "$1: not what was written: $(tail -5 "$WORK/out")"
}
# The offsets topic gets as many replicas as there are brokers when the first group comes.
read_all "with both"
echo "either is enough to read all of it"
for gone in 11 12; do
    stop_node "$gone"
    read_all "without $gone"
    if [ "$gone" = 11 ]; then
        java_node 11
        for _ in $(seq 30); do whole && break; sleep 1; done
        whole || fail "the Kafka broker is not back in sync"
    fi
done
grep -q -e node-secret -e admin-secret "$WORK/12/log" && fail "a password is in the log"
echo "40000 lines were read back from each"
