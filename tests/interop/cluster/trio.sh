# A small cluster to ask things of: Apache Kafka's controller 1 and brokers 11 and 12, and Millrace as broker 13;
# each in a rack of its own, r11 to r13. With MILLRACE_CONTROLLERS="1 2 3" those control it. Sourced, never run.
#
#   "${kafka[@]}" "${millrace[@]}"   how tools reach a broker of either kind
#   said PATTERN                     the last tool said that, too
#   given TEXT...                    lines of a file for a tool: $work/given
#   plan TOPIC REPLICAS...           a reassignment of its partitions, in order, into that file
#   fill TOPIC COUNT BYTES           records, acknowledged by all in sync
#   ends NAME TOPIC COUNT            the offsets of its partitions come to that
#   hold TOPIC RATE                  its replicas are held to so many bytes per second, and all brokers know it
#   at_last                          tells how many steps were right, and ends
#
# See nodes.sh and ../kafka/steps.sh for the rest. PORT is the first of fourteen ports.
here=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
work=$(mktemp -d)
WORK=$work
CONTROLLERS=${MILLRACE_CONTROLLERS:-1}
LAG_MS=4000
BROKER_SETTINGS+='
replica.selector.class=org.apache.kafka.common.replica.RackAwareReplicaSelector'
export MILLRACE=${MILLRACE:-$here/../../target/debug/millrace}
KAFKA_TOOL_HEAP=200m
. "$here/cluster/nodes.sh"
. "$here/kafka/steps.sh"
PORT=${PORT:-$(python3 "$here/python/ports.py")}
trap 'end_tools 2>/dev/null; stop_cluster 2>/dev/null; [ -n "${KEEP:-}" ] || rm -rf "$work"' EXIT

said() {
    steps=$((steps + 1))
    grep -Eq -- "$1" "$work/out" || wrong "no /$1/ there, either"
}
given() { printf '%s\n' "$@" >"$work/given"; }
plan() {
    local topic=$1 index=0 comma= text='{"version":1,"partitions":['
    shift
    for replicas in "$@"; do
        text+="$comma{\"topic\":\"$topic\",\"partition\":$index,\"replicas\":[$replicas]}"
        index=$((index + 1)) comma=,
    done
    given "$text]}"
}
fill() {
    check "records for $1" "$2 records sent" kafka-producer-perf-test --topic "$1" --num-records "$2" \
        --record-size "$3" --throughput -1 --producer-props \
        "bootstrap.servers=${kafka[1]},${millrace[1]}" acks=all
}
ends() {
    steps=$((steps + 1))
    tool kafka-get-offsets "${millrace[@]}" --topic "$2"
    [ "$(awk -F: '{ sum += $3 } END { print sum }' "$work/out")" = "$3" ] || wrong "$1: not $3 records"
}
hold() {
    local id rates="leader.replication.throttled.rate=$2,follower.replication.throttled.rate=$2"
    check "$1 is held" "Completed updating" kafka-configs "${kafka[@]}" --alter --topic "$1" --add-config \
        "leader.replication.throttled.replicas=*,follower.replication.throttled.replicas=*"
    for id in 11 12 13; do
        check "at $id" "Completed updating" kafka-configs "${kafka[@]}" --alter --broker $id --add-config "$rates"
        soon "as $id knows" "leader.replication.throttled.rate=$2 " kafka-configs --bootstrap-server \
            "127.0.0.1:$((PORT + id))" --describe --broker $id
    done
}
at_last() {
    local log
    for log in "$work"/1[12]/log; do
        steps=$((steps + 1))
        # Kafka calls it an error that a partition is new to a topic, or to a broker, and that it refuses an append.
        grep -E " (ERROR|FATAL) " "$log" |
            grep -Ev "to exist, but it was missing. Creating|Error processing append operation" >"$work/out" &&
            wrong "errors in $log"
    done
    steps=$((steps + 1))
    grep -Ei "panicked|fatal" "$work/13/log" >"$work/out" && wrong "13 says"
    echo "$SECONDS s"
    echo "$suite: $((steps - failed)) of $steps steps right"
    [ "$failed" -eq 0 ]
    exit
}

for id in $CONTROLLERS; do controller "$id" || { cat "$work/$id/format.log"; exit 1; }; done
kafka_broker 11
kafka_broker 12
millrace_broker 13
begin_tools
kafka=(--bootstrap-server "127.0.0.1:$((PORT + 11))")
millrace=(--bootstrap-server "127.0.0.1:$((PORT + 13))")
echo "$SECONDS s: the cluster comes up"
TRIES=300 soon "three brokers" "^13[[:space:]].* r13 +unfenced" kafka-cluster list-endpoints "${kafka[@]}"
TRIES=300 soon "all three" "^12[[:space:]].* r12 +unfenced" kafka-cluster list-endpoints "${millrace[@]}"
