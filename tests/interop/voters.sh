#!/usr/bin/env bash
# A quorum of Apache Kafka's controllers and Millrace's, by Kafka's own tools: each kind leads, gives the other a
# snapshot, and takes voters out and in; static voters become dynamic ones; each kind goes on in the other's folder.
#
# usage: voters.sh
#   MILLRACE_CONTROLLERS      which of 1, 2 and 3 are Millrace; 3 always is, and 1 never (default: "2 3")
#   DYNAMIC=1                 formats with --initial-controllers
#   MILLRACE, MILLRACE_ARGS   the program and further arguments of `serve`
set -uo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
work=$(mktemp -d)
WORK=$work CONTROLLERS="1 2 3" TRIES=200
MILLRACE_CONTROLLERS=${MILLRACE_CONTROLLERS:-2 3}
CONTROLLER_SETTINGS=metadata.log.max.record.bytes.between.snapshots=1000
MILLRACE=${MILLRACE:-$here/../../target/debug/millrace}
. "$here/cluster/nodes.sh"
. "$here/kafka/steps.sh"
PORT=${PORT:-$(python3 "$here/python/ports.py")}
trap 'end_tools 2>/dev/null; stop_cluster 2>/dev/null; [ -n "${KEEP:-}" ] || rm -rf "$work"' EXIT

at() { echo "--bootstrap-controller=127.0.0.1:$((PORT + $1))"; }
status() { soon "$1" "$2" kafka-metadata-quorum "$(at "${3:-3}")" describe --status; }
directory() { sed -n 's/^directory.id=//p' "$work/$1/logs/meta.properties"; }
caught_up() {
    soon "$1 has all" "^$1[[:space:]]+${2:-[^[:space:]]+}[[:space:]]+[0-9]+[[:space:]]+0[[:space:]]" \
        kafka-metadata-quorum "$(at "$1")" describe --replication
}

# elect ID: leaders are stopped until that one leads.
elect() {
    local leader
    for _ in $(seq 12); do
        status "somebody leads" "LeaderId: +[123]" "$1"
        leader=$(awk '/LeaderId/ { print $2 }' "$work/out")
        [ "$leader" != "$1" ] || return 0
        # The third one misses a record, and so cannot win.
        local third=$((6 - leader - $1))
        stop_node "$third"
        stop_node_behind_a_change "$leader" "$1"
        controller "$third"
        status "another one leads" "LeaderId: +[$1$third]" "$1"
        controller "$leader"
        caught_up "$leader"
    done
    wrong "$1 is never elected"
}
stop_node_behind_a_change() {
    check "a change" "Completed updating" kafka-configs "$(at "$2")" --alter --entity-type brokers --entity-default \
        --add-config "log.retention.ms=$((100000 + SECONDS))"
    stop_node "$1"
}

# replace ID LEADER: its disk is lost; it gets a snapshot, and its vote again.
replace() {
    local lost expect=check
    lost=$(directory "$1")
    stop_node "$1" KILL
    rm -rf "$work/$1/logs"
    FORMAT_ARGS=--no-initial-controllers controller "$1"
    caught_up "$1" "$(directory "$1")"
    steps=$((steps + 1))
    [ ! -s "$work/$1/logs/__cluster_metadata-0/00000000000000000000.log" ] || wrong "$1 got no snapshot"
    check "the lost disk's vote goes" "Removed" kafka-metadata-quorum "$(at "$2")" remove-controller \
        --controller-id "$1" --controller-directory-id="$lost"
    # Kafka refuses a voter while it backs off from connections that failed during the outage.
    [[ " $MILLRACE_CONTROLLERS " == *" $2 "* ]] || expect=soon
    "$expect" "the new one gets one" "Added controller $1" kafka-metadata-quorum "$(at "$2")" \
        --command-config "$work/$1/server.properties" add-controller
    status "$1 votes" "CurrentVoters:.*$(directory "$1")"
}

FORMAT_ARGS=${DYNAMIC:+--initial-controllers $(voters | sed -E 's/([123])(@[^,]*)/\1\2:dm90ZXItb2YtdGhyZWU\1AA/g')}
for id in $CONTROLLERS; do controller "$id" || { cat "$work/$id/format.log"; exit 1; }; done
FORMAT_ARGS=
begin_tools
for id in $CONTROLLERS; do
    caught_up "$id"
    soon "$id is registered" "^$id +127.0.0.1 +$((PORT + id)) .*controller" kafka-cluster list-endpoints "$(at 3)"
done
check "the cluster's id" "$CLUSTER_ID" kafka-cluster cluster-id "$(at 3)"
check "it begins as it was formatted" "share.version.*FinalizedVersionLevel: [12]" kafka-features "$(at 3)" describe

echo "$SECONDS s: Millrace leads"
elect 3
soon "voters move into the log" "upgraded to 1" kafka-features "$(at 3)" upgrade --feature kraft.version=1
for id in $CONTROLLERS; do status "all are known by their disks" "CurrentVoters:.*$(directory "$id")" "$id"; done
refused "and not back" "Can't downgrade" kafka-features "$(at 3)" downgrade --feature kraft.version=0
DYNAMIC=1
replace 1 3

echo "$SECONDS s: Kafka leads"
elect 1
replace 3 1
for id in $CONTROLLERS; do status "the same from $id" "LeaderId: +1\$" "$id"; done

echo "$SECONDS s: each kind in the other's folder"
MILLRACE_CONTROLLERS=${MILLRACE_CONTROLLERS/3/1}
for id in 3 1; do
    stop_node "$id"
    controller "$id"
    caught_up "$id"
done
check "what was changed holds" "log.retention.ms=1" kafka-configs "$(at 1)" --describe --entity-type brokers --entity-default

steps=$((steps + 1))
# Kafka calls it an error when the machine is slow; 4.4.0 also when it is greeted while it stops.
own="Exceptionally slow|apiKey=API_VERSIONS|KafkaRequestHandler.*Exception when handling request"
grep -E " (ERROR|FATAL) |panicked|stopped: " "$work"/[123]/log | grep -Ev "$own" >"$work/out" && wrong "errors in the logs"
echo "$suite: $((steps - failed)) of $steps steps right, $SECONDS s"
[ "$failed" -eq 0 ]
