#!/usr/bin/env bash
# Runs a share group and an exactly-once Kafka Streams application (java/GroupTypes.java), and then administers both
# groups with Kafka's tools and with `millrace group`.
#
# usage: group_types.sh one|three|mixed
#   one     a single node, which is killed and restarted
#   three   three nodes, between which the coordinators and the leaders move
#   mixed   a newly formatted cluster of the newest Apache Kafka with a Millrace broker. The group coordinator, the share
#           and transaction coordinators, and the leaders move through all eight placements on the two kinds of broker.
# MILLRACE names the program. KEEP=1 keeps the data and the logs.
# shellcheck source=/dev/null disable=SC2034,SC2154 # The sourced files read and set variables.
set -uo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
mode=${1:?usage: group_types.sh one|three|mixed}
MILLRACE=${MILLRACE:-$here/../../target/debug/millrace}
work=$(mktemp -d)
WORK=$work CONTROLLERS=1 CONTROLLER_SETTINGS=auto.leader.rebalance.enable=false
PORT=$(python3 "$here/python/ports.py")
. "$here/kafka/env.sh"
[ "$mode" != mixed ] || NODES_VERSION=$KAFKA_NEXT
. "$here/cluster/nodes.sh"
. "$here/kafka/steps.sh"
trap 'end_tools 2>/dev/null; stop_cluster 2>/dev/null; [ -n "${KEEP:-}" ] || rm -rf "$work"' EXIT

address=127.0.0.1:$((PORT + 12))
settings=(
    group.{share,streams}.{,min.}heartbeat.interval.ms=500
    {offsets.topic,transaction.state.log,share.coordinator.state.topic}.num.partitions=2
    group.streams.initial.rebalance.delay.ms=500 group.share.{,min.}record.lock.duration.ms=5000
)

# node ID COMMAND...: starts a Millrace node that needs no separate controller.
node() {
    mkdir -p "$work/$1"
    "$MILLRACE" "${@:2}" --listen "127.0.0.1:$((PORT + $1))" --admin= --data-dir "$work/$1/logs" --set "node.id=$1" \
        "${settings[@]/#/--set=}" >>"$work/$1/log" 2>&1 &
    pids[$1]=$!
}

clients() {
    echo "$SECONDS s: $*"
    check "$*" "" GroupTypes "$@"
    [ "$failed" = 0 ] || { tail -n 40 "$work/out"; exit 1; }
}

# group PATTERN ARGUMENTS...: `millrace group` succeeds and prints the pattern.
group() {
    steps=$((steps + 1))
    { "$MILLRACE" group "${@:2}" -b "$address" >"$work/out" 2>&1 && grep -Eq "$1" "$work/out"; } || wrong "no /$1/: ${*:2}"
}

groups=__consumer_offsets state='__(share_group|transaction)_state' data='[^_].*'
case $mode in
    one)
        replicas=1 moves=()
        node 12 serve
        ;;
    three)
        replicas=3 moves=('11 .*' "12 $groups" "13 $state")
        node 12 serve
        for id in 11 13; do node "$id" cluster join "$address"; done
        ;;
    mixed)
        replicas=2
        moves=('11 .*' "12 $groups" "12 $state" "11 $groups" "12 $data" "12 $groups" "11 $state" "11 $groups" "11 $data" "12 $groups")
        BROKER_SETTINGS=$(printf '%s\n' "${settings[@]}" \
            {offsets.topic,transaction.state.log,share.coordinator.state.topic}.replication.factor=2)
        controller 1 && kafka_broker 11 && millrace_broker 12 || exit 1
        ;;
    *) echo "unknown mode: $mode" >&2; exit 2 ;;
esac
begin_tools
javac -proc:none -cp "$KAFKA_HOME/libs/*" -d "$work/classes" "$here/java/GroupTypes.java" || exit 1

clients start "$address" "$replicas" "$work/state"
clients round
if [ "$mode" = one ]; then
    stop_node 12 KILL
    node 12 serve
    clients replace
    clients round
fi
for move in "${moves[@]}"; do
    clients move "${move% *}" "${move#* }"
    clients round
    # The new group coordinator must also rebalance, and initialize a new share partition.
    [ "${move#* }" != "$groups" ] || { clients replace; clients round; }
done

share=(kafka-share-groups --bootstrap-server "$address")
streams=(kafka-streams-groups --bootstrap-server "$address")
check "features" "streams.version.*FinalizedVersionLevel: 1" kafka-features --bootstrap-server "$address" describe
check "share list" "workers +Stable" "${share[@]}" --list --state
soon "streams list" "counter +Stable" "${streams[@]}" --list --state
share+=(--group workers) streams+=(--group counter)
check "share members" "jobs:[0-9]" "${share[@]}" --describe --members --verbose
check "streams members" "ACTIVE.*STANDBY" "${streams[@]}" --describe --members --verbose
check "streams lag" "words +0 +0" "${streams[@]}" --describe --offsets
refused "a share group with members" "not EMPTY|not empty" "${share[@]}" --delete
group "workers +Stable +share" list
group "jobs\([0-9]" describe workers
group "words\([0-9].* 0_[01]" describe counter
clients stop

TRIES=200 soon "the share group is empty" Empty "${share[@]}" --describe --state
TRIES=200 soon "the streams group is empty" Empty "${streams[@]}" --describe --state
check "share reset" "jobs +0 +0" "${share[@]}" --reset-offsets --all-topics --to-earliest --execute
check "share lag" "jobs +0 +0 +[1-9]" "${share[@]}" --describe --offsets
group "jobs +0 +0 +7" reset workers --topic jobs:0 --to-offset 7 --execute
check "the new start offset" "jobs +0 +7 " "${share[@]}" --describe --offsets
check "share offset deletion" "jobs +Successful" "${share[@]}" --delete-offsets --topic jobs
check "share deletion" "was successful" "${share[@]}" --delete
check "streams reset" "words +0 +0" "${streams[@]}" --reset-offsets --input-topic words --to-earliest --execute
group "words +0 +0 +7" reset counter --topic words:0 --to-offset 7 --execute
check "streams offset deletion" "words +0 +Successful" "${streams[@]}" --delete-offsets --input-topic words
check "streams deletion" "was successful" "${streams[@]}" --delete --delete-all-internal-topics
gone "the internal topics" "counter-" kafka-topics --bootstrap-server "$address" --list
# Another broker must accept the tombstones.
[ "$mode" = one ] || clients move 11 "$groups"
gone "the groups" "workers|counter" kafka-groups --bootstrap-server "$address" --list
grep -E "panicked|Failed to load metadata|Replaying record .* failed" "$work"/*/log >"$work/out" && wrong "errors in the logs"
echo "$suite $mode: $((steps - failed)) of $steps steps passed in $SECONDS s"
[ "$failed" = 0 ]
