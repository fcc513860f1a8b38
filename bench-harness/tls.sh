#!/usr/bin/env bash
# What a gigabyte costs a broker over TLS and without, beside Apache Kafka: Kafka's own producer and consumer
# move the same records through each listener, in turns, and each broker's CPU time is read before and after.
#
# usage: tls.sh [ROUNDS] [MEGABYTES]      (default: 5 rounds of 1000)
#   MILLRACE   the binary (default: target/release/millrace)
#   KAFKA_HOME the folder that holds libs/ (default: target/interop-cache/kafka)
#   MILLRACE_ARGS further arguments of `serve`
# Prints CPU-seconds per GB of each run, then the medians, and Kafka's over Millrace's of each round's median.
# The first round of each broker warms it up and is not counted. Odd rounds go in reverse order.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/.." && pwd)
rounds=${1:-5}
megabytes=${2:-1000}
MILLRACE=${MILLRACE:-$root/target/release/millrace}
export KAFKA_HOME=${KAFKA_HOME:-$root/target/interop-cache/kafka}
work=$(mktemp -d)
declare -A process plain tls
stop() {
    [ ${#process[@]} -eq 0 ] || kill "${process[@]}" 2>/dev/null || true
    wait
    rm -rf "$work"
}
trap stop EXIT

"$MILLRACE" certs make "$work/certs" >/dev/null
read -r a b c d <<<"$(python3 "$root/tests/interop/python/ports.py" 4)"
store=("ssl.keystore.type=PKCS12" "ssl.keystore.location=$work/certs/broker.p12" "ssl.keystore.password=changeit"
    "ssl.key.password=changeit")
plain=([millrace]=127.0.0.1:$a [kafka]=127.0.0.1:$c)
tls=([millrace]=127.0.0.1:$b [kafka]=127.0.0.1:$d)
printf '%s\n' "listeners=PLAINTEXT://${plain[millrace]},SSL://${tls[millrace]}" "log.dirs=$work/millrace" node.id=1 \
    millrace.admin.listener= millrace.durability=page-cache "${store[@]}" >"$work/millrace.properties"
# shellcheck disable=SC2086
"$MILLRACE" serve --config "$work/millrace.properties" ${MILLRACE_ARGS:-} >"$work/millrace.log" 2>&1 &
process[millrace]=$!
KAFKA_HEAP=${KAFKA_HEAP:-400m} "$here/kafka.sh" "$c" "$work/kafka" "${store[@]}" \
    "listeners=PLAINTEXT://${plain[kafka]},SSL://${tls[kafka]},CONTROLLER://127.0.0.1:$((c + 1))" \
    "advertised.listeners=PLAINTEXT://${plain[kafka]},SSL://${tls[kafka]}" \
    "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SSL:SSL,CONTROLLER:PLAINTEXT" >"$work/kafka.log" 2>&1 &
process[kafka]=$!

printf '%s\n' security.protocol=SSL ssl.truststore.type=PEM "ssl.truststore.location=$work/certs/ca.pem" >"$work/tls.client"
: >"$work/plain.client"
java() { command java -Xmx300m -XX:+UseSerialGC -cp "$KAFKA_HOME/libs/*" "$@"; }
# User and system time of a process, all threads, in hundredths of a second.
cpu() { awk '{ sub(/.*\) /, ""); print $12 + $13 }' "/proc/${process[$1]}/stat"; }
records=$((megabytes * 100))

# run BROKER plain|tls TOPIC: adds a line `BROKER way what CPU-s/GB`.
run() {
    local address before after
    address=${plain[$1]}
    [ "$2" = plain ] || address=${tls[$1]}
    before=$(cpu "$1")
    java org.apache.kafka.tools.ProducerPerformance --topic "$3" --num-records "$records" --record-size 10000 \
        --throughput -1 --producer.config "$work/$2.client" --producer-props "bootstrap.servers=$address" acks=1 \
        batch.size=1000000 linger.ms=5 buffer.memory=64000000 max.request.size=4000000 >"$work/out" 2>&1 || { cat "$work/out"; return 1; }
    after=$(cpu "$1")
    echo "$1 $2 produce $(awk "BEGIN { print ($after - $before) / $megabytes * 10 }")"
    before=$(cpu "$1")
    java org.apache.kafka.tools.ConsumerPerformance --topic "$3" --messages "$records" --bootstrap-server "$address" \
        --consumer.config "$work/$2.client" --timeout 60000 >"$work/out" 2>&1 || { cat "$work/out"; return 1; }
    after=$(cpu "$1")
    echo "$1 $2 fetch $(awk "BEGIN { print ($after - $before) / $megabytes * 10 }")"
    java org.apache.kafka.tools.TopicCommand --bootstrap-server "${plain[$1]}" --delete --topic "$3" >/dev/null 2>&1 || true
}

for broker in millrace kafka; do
    for _ in $(seq 60); do
        java org.apache.kafka.tools.TopicCommand --bootstrap-server "${plain[$broker]}" --list >/dev/null 2>&1 && break
        sleep 1
    done
done
arms=("millrace plain" "millrace tls" "kafka plain" "kafka tls")
for round in $(seq 0 "$rounds"); do
    order=(0 1 2 3)
    [ $((round % 2)) = 0 ] || order=(3 2 1 0)
    for arm in "${order[@]}"; do
        # shellcheck disable=SC2086
        run ${arms[$arm]} "round-$round-$arm" | sed "s/^/$round /" | tee -a "$work/figures"
    done
done
python3 - "$work/figures" <<'PYTHON'
import collections, statistics, sys
runs = collections.defaultdict(dict)
for line in open(sys.argv[1]):
    number, broker, way, what, cost = line.split()
    if number != "0":
        runs[broker, way, what][number] = float(cost)
for what in ("produce", "fetch"):
    for way in ("plain", "tls"):
        ours, theirs = runs["millrace", way, what], runs["kafka", way, what]
        ratios = sorted(theirs[number] / ours[number] for number in ours)
        print(f"{what} {way}: millrace {statistics.median(ours.values()):.3f}, kafka {statistics.median(theirs.values()):.3f} "
              f"CPU-s/GB; ratio {statistics.median(ratios):.1f} ({ratios[0]:.1f} to {ratios[-1]:.1f})")
PYTHON
