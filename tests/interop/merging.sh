#!/usr/bin/env bash
# Log shippers write to a merging topic that Apache Kafka follows. Each client library must read the same records from the
# middle of a merged batch, and Kafka must serve them from its copy and from Millrace's files.
#
# usage: merging.sh
# COLLECTOR=1 adds the OpenTelemetry Collector, which `recipes/install.sh collector` builds. KEEP=1 keeps the files.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=tests/interop/cluster/shipping.sh
. "$here/cluster/shipping.sh"

segment=logs/lines-0/00000000000000000000.log
rounds=200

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
