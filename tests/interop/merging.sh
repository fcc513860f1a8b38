#!/usr/bin/env bash
# Log shippers write to a merging topic that Apache Kafka follows. Each client library must read the same records from the
# middle of a merged batch, and Kafka must serve them from its copy and from Millrace's files.
#
# usage: merging.sh
# COLLECTOR=1 adds the OpenTelemetry Collector, which `recipes/install.sh collector` builds. KEEP=1 keeps the files.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
WORK=$(mktemp -d)
PORT=$(python3 "$here/python/ports.py")
MILLRACE=${MILLRACE:-$here/../../target/debug/millrace}
export CONTROLLERS=1 MILLRACE_CONTROLLERS=1 BROKER_SETTINGS='offsets.topic.replication.factor=1
share.coordinator.state.topic.num.partitions=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1'
declare -A pids
# shellcheck source=/dev/null
. "$here/cluster/nodes.sh"
trap 'set +e; stop_cluster 2>/dev/null; [ -n "${KEEP:-}" ] || rm -rf "$WORK"' EXIT

leader=127.0.0.1:$((PORT + 11))
follower=127.0.0.1:$((PORT + 12))
collector=127.0.0.1:$((PORT + 15))
segment=logs/lines-0/00000000000000000000.log
rounds=200

fail() {
    tail -n 15 "$WORK"/*/log
    echo "merging: FAILED: $*"
    exit 1
}

# await WHAT COMMAND...
await() {
    local deadline=$((SECONDS + 120))
    until "${@:2}" >"$WORK/attempt" 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting until $1: $(<"$WORK/attempt")"
        sleep 0.2
    done
}

has_metadata() { [[ $(kcat -b "$1" -L -m 1) =~ $2 ]]; }
is_in_sync() { has_metadata "$follower" 'isrs: 1.,1.'; }
has_all_lines() { [[ $(kcat -b "$1" -Q -t lines:0:-1) == *" offset $(wc -l <"$WORK/sent")" ]]; }
kafka_tool() { timeout 120 "$here/kafka/tool.sh" "$@"; }
read_kcat() { timeout 60 kcat -q -b "$1" -C -t lines -p 0 -o "$2" -e -X check.crcs=true -f '%o %s\n'; }
read_java() {
    kafka_tool "$@" --bootstrap-server "$leader" --topic lines --formatter-property print.offset=true |
        sed -n 's/^Offset:\([0-9]*\)\t/\1 /p'
}

# expect_from OFFSET COMMAND...: the command must print the topic's records from that offset on.
expect_from() { "${@:2}" | cmp - <(tail -n "+$(($1 + 1))" "$WORK/stored") || fail "other records from ${*:2}"; }

# The shippers keep their producers' defaults.
start_rsyslog() {
    local dir=$WORK/$1 modules=("$INTEROP_CACHE"/debian/usr/lib/*/rsyslog)
    mkdir "$dir"
    touch "$dir/in"
    cat >"$dir/conf" <<CONF
global(workDirectory="$dir")
module(load="imfile")
module(load="omkafka")
template(name="line" type="string" string="%msg%")
input(type="imfile" File="$dir/in" Tag="app" ruleset="ship")
ruleset(name="ship") { action(type="omkafka" broker=["$leader"] topic="lines" template="line") }
CONF
    "$INTEROP_CACHE/debian/usr/sbin/rsyslogd" -M "${modules[0]}" -n -f "$dir/conf" -i "$dir/pid" >"$dir/log" 2>&1 &
    pids[$1]=$!
}

start_collector() {
    mkdir "$WORK/$1"
    cat >"$WORK/$1/conf.yaml" <<CONF
receivers: {otlp: {protocols: {http: {endpoint: "$collector"}}}}
exporters: {kafka: {brokers: ["$leader"], logs: {topic: lines, encoding: raw}}}
service:
  telemetry: {metrics: {level: none}}
  pipelines: {logs: {receivers: [otlp], exporters: [kafka]}}
CONF
    "$INTEROP_CACHE/recipes/collector/otelcol" --config "$WORK/$1/conf.yaml" >"$WORK/$1/log" 2>&1 &
    # shellcheck disable=SC2034 # stop_cluster reads it.
    pids[$1]=$!
    await "the Collector listens" export_logs ''
}

export_logs() {
    curl -fsS --noproxy '*' -o /dev/null -H 'Content-Type: application/json' "http://$collector/v1/logs" \
        -d '{"resourceLogs": [{"scopeLogs": [{"logRecords": ['"$1"']}]}]}'
}

# log_round NUMBER: gives each shipper one line.
log_round() {
    local shipper line
    for shipper in "${shippers[@]}"; do
        line="$shipper $1 GET /orders/$RANDOM completed with status 200 ✓"
        echo "$line" >>"$WORK/sent"
        if [ "$shipper" = collector ]; then
            export_logs '{"body": {"bytesValue": "'"$(printf %s "$line" | base64 -w0)"'"}}'
        else
            echo "$line" >>"$WORK/$shipper/in"
        fi
    done
}

controller 1
millrace_broker 11
kafka_broker 12
await "both brokers serve" has_metadata "$leader" ' 2 brokers'
"$INTEROP_CACHE/python/bin/python" - "$leader" <<'PYTHON'
import sys
from confluent_kafka.admin import AdminClient, NewTopic

admin = AdminClient({"bootstrap.servers": sys.argv[1]})
config = {"compression.type": "zstd", "millrace.merge.ms": "200"}
admin.create_topics([NewTopic("lines", 1, replica_assignment=[[11, 12]], config=config)])["lines"].result()
PYTHON

shippers=(rsyslog-1 rsyslog-2 rsyslog-3 ${COLLECTOR:+collector})
for shipper in "${shippers[@]}"; do "start_${shipper%-*}" "$shipper"; done
log_round 0
await "the shippers have connected" has_all_lines "$leader"
for round in $(seq "$rounds"); do
    log_round "$round"
    sleep 0.01
done
await "all lines have arrived" has_all_lines "$leader"
for shipper in "${shippers[@]}"; do stop_node "$shipper"; done

read_kcat "$leader" 0 >"$WORK/stored"
count=$(wc -l <"$WORK/stored")
cut -d' ' -f2- "$WORK/stored" | sort | cmp - <(sort "$WORK/sent") || fail "the topic has other lines"
# The Collector exports concurrently, so only rsyslog has an order.
awk '$2 ~ /rsyslog/ && $3 != next_round[$2]++ { exit 1 }' "$WORK/stored" || fail "the lines are out of order"

# Only the broker can put the lines of several shippers into one batch.
kafka_tool kafka-dump-log --files "$WORK/11/$segment" --print-data-log >"$WORK/dump"
batches=$(grep -c '^baseOffset' "$WORK/dump")
[ "$(grep -c 'compresscodec: zstd .* isvalid: true' "$WORK/dump")" = "$batches" ] || fail "a batch is not valid zstd"
middle=$(awk -v wanted="${#shippers[@]}" '
    /^baseOffset/ { split("", seen); senders = 0 }
    /^\| offset/ { offset = $3; sub(/.*payload: /, ""); if (!seen[$1]++ && ++senders == wanted) { print offset; exit } }
' "$WORK/dump")
[ -n "$middle" ] || fail "no batch has lines of all shippers"

expect_from "$middle" read_kcat "$leader" "$middle"
for library in franz sarama; do
    expect_from "$middle" timeout 60 "$INTEROP_CACHE/go/read" "$library" "$leader" lines "$middle" "$count"
done
expect_from "$middle" read_java kafka-console-consumer --partition 0 --offset "$middle" --max-messages $((count - middle))

await "Kafka's replica is equal" cmp "$WORK/11/$segment" "$WORK/12/$segment"
await "Kafka is in sync" is_in_sync
stop_node 11
await "Kafka leads" has_all_lines "$follower"
expect_from 0 read_kcat "$follower" 0

# Millrace becomes the only broker, so it coordinates the share group and is the last leader.
millrace_broker 11
await "Millrace is in sync" is_in_sync
stop_node 12 || true
"$MILLRACE" config set -b "$leader" --group workers share.auto.offset.reset=earliest
expect_from 0 read_java kafka-console-share-consumer --group workers --max-messages "$count"

stop_node 11
kafka_broker 11
await "Kafka serves Millrace's files" has_all_lines "$leader"
expect_from 0 read_kcat "$leader" 0
echo "merging: ${shippers[*]}: $count lines in $batches batches, equal for all readers"
