#!/usr/bin/env bash
# rsyslog and a Java producer write to a topic that compresses its segments. Java, librdkafka, KafkaJS and a new
# Apache Kafka follower must then read every line from the compressed files.
#
# usage: segments.sh
# COLLECTOR=1 adds the OpenTelemetry Collector, which `recipes/install.sh collector` builds. KEEP=1 keeps the files.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=tests/interop/cluster/shipping.sh
. "$here/cluster/shipping.sh"

partition=logs/lines-0

start_java() {
    mkdir "$WORK/$1"
    touch "$WORK/$1/in"
    mkfifo "$WORK/$1/pipe"
    tail -n +1 -f "$WORK/$1/in" >"$WORK/$1/pipe" &
    pids[$1-tail]=$!
    java -Xmx256m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp "$KAFKA_HOME/libs/*" "$here/java/Senders.java" "$leader" lines 1 \
        < <(stdbuf -oL sed 's/^/0 /' "$WORK/$1/pipe") >"$WORK/$1/log" 2>&1 &
    # shellcheck disable=SC2034 # stop_cluster reads it.
    pids[$1]=$!
}

# Whether the only plain segment starts at offset $1.
is_compressed_below() {
    [ "$(find "$WORK/11/$partition" -name '*.log' ! -name '*.zstd.log' -printf %f)" = "$(printf %020d.log "$1")" ]
}

read_kafkajs() {
    NODE_MODULES=$INTEROP_CACHE/node/node_modules timeout 120 node "$here/node/lines.js" "$leader" lines "$WORK/sent" "$WORK/out" --read >&2
    awk '{ print NR - 1, $0 }' "$WORK/out"
}

controller 1
millrace_broker 11
await "Millrace serves" has_metadata "$leader" ' 1 brokers'
"$MILLRACE" topic create lines -b "$leader" -p 1 -c segment.bytes=2MiB -c segment.ms=20m -c millrace.segment.compression=zstd \
    -c millrace.segment.compression.lag.ms=0

shippers=(rsyslog-1 rsyslog-2 java ${COLLECTOR:+collector})
for shipper in "${shippers[@]}"; do "start_${shipper%-*}" "$shipper"; done
log_round 0
await "the shippers have connected" has_all_lines "$leader"
for round in $(seq 300); do
    log_round "$round"
    # Bursts between the single lines fill several segments.
    if ((round % 30 == 0)); then
        for shipper in rsyslog-1 java; do
            seq -f "$shipper $round retry %g of the connection to the database has timed out" 3000 | tee -a "$WORK/sent" >>"$WORK/$shipper/in"
        done
    fi
    sleep 0.01
done
await "all lines have arrived" has_all_lines "$leader"
for shipper in "${shippers[@]}"; do stop_node "$shipper" || true; done

# A short segment.ms closes the last segment that has the shippers' lines. One more line then stays uncompressed.
shipped=$(wc -l <"$WORK/sent")
"$MILLRACE" topic alter lines -b "$leader" --set segment.ms=1s
await "all shipped lines are compressed" is_compressed_below "$shipped"
"$MILLRACE" topic alter lines -b "$leader" --set segment.ms=20m
echo end | tee -a "$WORK/sent" | "$MILLRACE" produce lines -b "$leader"

read_kcat "$leader" 0 >"$WORK/stored"
cut -d' ' -f2- "$WORK/stored" | sort | cmp - <(sort "$WORK/sent") || fail "the topic has other lines"
# The Collector exports concurrently, so it has no order.
for shipper in rsyslog-1 rsyslog-2 java; do
    cut -d' ' -f2- "$WORK/stored" | grep "^$shipper " | cmp - "$WORK/$shipper/in" || fail "the lines of $shipper are out of order"
done
expect_from $((shipped / 3)) read_kcat "$leader" $((shipped / 3))
expect_from 0 read_java kafka-console-consumer --partition 0 --offset 0 --max-messages $((shipped + 1))
expect_from 0 read_kafkajs

kafka_broker 12
await "both brokers serve" has_metadata "$leader" ' 2 brokers'
"$MILLRACE" topic alter lines -b "$leader" --replication-factor 2 --execute
await "Kafka is in sync" is_in_sync
is_compressed_below "$shipped" || fail "a reader has changed the segments"
stop_node 11
await "Kafka leads" has_all_lines "$follower"
expect_from 0 read_kcat "$follower" 0

size() { cat "$WORK/$1/$partition"/*.log | wc -c; }
echo "segments: ${shippers[*]}: $shipped lines in $(size 11) bytes instead of Kafka's $(size 12), equal for all readers"
