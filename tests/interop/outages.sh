#!/usr/bin/env bash
# What people who run clusters have reported of brokers that went away, with a Millrace broker in the place of the
# one that did: each as it was told, and what is right then. The reports' addresses stand beside them.
#
# usage: outages.sh
#   MILLRACE, MILLRACE_ARGS   the program and further arguments of `serve`
#   PORT                      the first of fourteen ports (default: free ones)
# Three to four minutes. The last line says how many steps were right.
set -uo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/cluster/trio.sh"

create() {
    local topic=$1 replicas=$2
    shift 2
    check "topic $topic" "Created topic" kafka-topics "${kafka[@]}" --create --topic "$topic" \
        --replica-assignment "$replicas" "$@"
}
# described TOPIC PATTERN: a partition of the topic comes to be so.
described() { TRIES=200 soon "$1: $2" "$2" kafka-topics "${kafka[@]}" --describe --topic "$1"; }
# committed NAME OFFSET: the group has that offset of partition 0.
committed() { soon "$1" "^readers +read +0 +$2 " kafka-consumer-groups "${millrace[@]}" --describe --group readers --offsets; }
# coordinators TOPIC BROKER: all that live in the topic move there.
coordinators() {
    plan "$1" "$2" "$2" "$2" "$2"
    check "$1 to $2" "Successfully started" kafka-reassign-partitions "${kafka[@]}" --execute \
        --reassignment-json-file "$work/given"
    TRIES=200 soon "it is on $2" "No partition reassignments found" kafka-reassign-partitions "${kafka[@]}" --list
    soon "it is led by $2" "Partition: 3.*Leader: $2" kafka-topics "${kafka[@]}" --describe --topic "$1"
}

# start_writer ID: starts to write 2,500 records in transactions, and waits for the first transaction.
start_writer() {
    "$here/kafka/tool.sh" kafka-producer-perf-test --topic exact --num-records 2500 --record-size 100 --throughput 400 \
        --transactional-id "$1" --transaction-duration-ms 200 \
        --producer-props "bootstrap.servers=${kafka[1]},${millrace[1]}" >"$work/transactions" 2>&1 &
    writer=$!
    soon "there are some" "^$1[[:space:]].*(Ongoing|Complete|Prepare)" kafka-transactions "${millrace[@]}" list
}
# pause_in_transaction ID: stops the writer while it has an open transaction.
pause_in_transaction() {
    local open="^$1[[:space:]].*Ongoing"
    for _ in $(seq 60); do
        kill -CONT "$writer"
        sleep 0.05
        kill -STOP "$writer"
        tool kafka-transactions "${millrace[@]}" list && grep -Eq "$open" "$work/out" && break
    done
    said "$open"
}
await_writer() {
    wait "$writer"
    steps=$((steps + 1))
    grep -q "^2500 records sent" "$work/transactions" || { tail -5 "$work/transactions" >"$work/out"; wrong "the writer failed"; }
}

# thin_write NAME BROKER: a write to the topic is refused, for want of replicas.
thin_write() {
    refused "$1" "NotEnoughReplicas|TimeoutException" kafka-producer-perf-test --topic thin --num-records 1 \
        --record-size 10 --throughput -1 --producer-props "bootstrap.servers=$2" acks=all delivery.timeout.ms=3000 \
        request.timeout.ms=2000 linger.ms=0
}

create again 11:13
create short 11:13
create thin 13:11 --config min.insync.replicas=2
create alone 13
create lost 11:13
create read 11:13:12
create large 11
create exact 13:11
fill again 100 100
fill short 100 100
fill alone 10 100
fill lost 10 100
fill read 100 100
fill large 8000 1000

echo "$SECONDS s: coordinators move while a group reads"
# https://github.com/apache/kafka/pull/2116 : members fail once their coordinator's partition was moved.
# https://github.com/AutoMQ/automq/issues/163 : what was committed is gone with the old coordinator.
"$here/kafka/tool.sh" kafka-console-consumer --bootstrap-server "${kafka[1]},${millrace[1]}" --topic read --group readers \
    --from-beginning --command-property auto.commit.interval.ms=500 --command-property client.rack=r13 \
    >"$work/read" 2>"$work/reader.log" &
reader=$!
committed "a group reads" 100
coordinators __consumer_offsets 13
committed "Millrace has its offsets" 100
fill read 50 100
committed "and takes more" 150
coordinators __consumer_offsets 12
committed "Kafka has them again" 150
fill read 50 100
committed "and takes more, too" 200

echo "$SECONDS s: coordinators move under transactions"
# https://github.com/twmb/franz-go/issues/451 : a partition is stuck in a transaction that no coordinator knows any more.
start_writer inward
# A deposed Kafka coordinator rejects the commit of a transaction that began at its successor with the fatal
# INVALID_TXN_STATE. The writer therefore pauses until Kafka has resigned. Millrace confirms its leadership first.
pause_in_transaction inward
coordinators __transaction_state 13
gone "Kafka has resigned" "^inward[[:space:]]+1[12][[:space:]]" kafka-transactions "${millrace[@]}" list
kill -CONT "$writer"
await_writer
start_writer outward
coordinators __transaction_state 12
await_writer
check "each is there once, committed" "Processed a total of 5000 messages" kafka-console-consumer "${kafka[@]}" --topic exact \
    --from-beginning --isolation-level read_committed --timeout-ms 10000

echo "$SECONDS s: a broker stops that alone has a partition"
# https://github.com/kubernetes-retired/contrib/issues/2779 : it never gets to stop.
steps=$((steps + 1))
kill "${pids[13]}"
for _ in $(seq 300); do
    kill -0 "${pids[13]}" 2>/dev/null || break
    sleep 0.2
done
if kill -0 "${pids[13]}" 2>/dev/null; then
    tail -5 "$work/13/log" >"$work/out"
    wrong "13 does not stop"
fi
stop_node 13 KILL

echo "$SECONDS s: what happens while it is away"
# https://github.com/apache/kafka/pull/15230 : the topic is deleted and made again; the broker brings the old one back.
check "deleted" "" kafka-topics "${kafka[@]}" --delete --topic again
# https://github.com/apache/kafka/pull/9825 : the leader has deleted what the broker would ask for next.
fill short 100 100
given '{"version":1,"partitions":[{"topic":"short","partition":0,"offset":180}]}'
check "old records go" "low_watermark: 180" kafka-delete-records "${kafka[@]}" --offset-json-file "$work/given"
# https://kafka-options-explorer.conduktor.io/error/NOT_ENOUGH_REPLICAS : fewer are to be enough from now on.
described thin "Leader: 11.*Isr: 11[[:space:]]"
thin_write "not with one of two" "${kafka[1]}"
create again 11:13
fill again 7 100
millrace_broker 13
described again "Isr: 11,13"
described short "Isr: 11,13"
described alone "Leader: 13"
ends "only the new topic's records" again 7
ends "sole replica's records" alone 10
check "the log begins where the leader's does" "^short:0:180" kafka-get-offsets "${millrace[@]}" --topic short --time earliest
committed "the group is as it was" 200

echo "$SECONDS s: a broker dies that gets a partition"
# https://github.com/apache/kafka/pull/1910 : the reassignment never ends.
# Before it begins: all of it would be there before the brokers hear of a throttle.
hold large 500000
plan large 13
check "it is to move" "Successfully started" kafka-reassign-partitions "${kafka[@]}" --execute \
    --reassignment-json-file "$work/given" --throttle 500000
sleep 1
stop_node 13 KILL
check "it is under way" "large-0" kafka-reassign-partitions "${kafka[@]}" --list
millrace_broker 13
described large "Leader: 13.*Replicas: 13[[:space:]]"
ends "all records came along" large 8000
check "the throttle goes" "is completed" kafka-reassign-partitions "${kafka[@]}" --verify --reassignment-json-file "$work/given"

echo "$SECONDS s: another broker dies, and Millrace leads alone"
described thin "Isr: (11,13|13,11)"
described lost "Isr: 11,13"
stop_node 13 KILL
described lost "Isr: 11[[:space:]]"
fill lost 20 100
stop_node 11 KILL
kafka=("${kafka[0]}" "127.0.0.1:$((PORT + 12))")
millrace_broker 13
# https://github.com/apache/kafka/pull/5654 : who comes back with more than the new leader has stops for good.
TRIES=200 soon "13 serves" "^13[[:space:]].* unfenced" kafka-cluster list-endpoints "${kafka[@]}"
described lost "Leader: none"
check "an unclean election, asked for" "Successfully completed leader election" kafka-leader-election "${millrace[@]}" \
    --election-type unclean --topic lost --partition 0
described lost "Leader: 13"
ends "what 13 has" lost 10
fill lost 5 100
check "an unclean election, too" "" kafka-leader-election "${millrace[@]}" --election-type unclean --topic thin --partition 0
described thin "Leader: 13"
thin_write "nor with one of two here" "${millrace[1]}"
check "one is to be enough" "Completed updating" kafka-configs "${millrace[@]}" --alter --topic thin \
    --add-config min.insync.replicas=1
fill thin 3 100
kafka_broker 11
described lost "Isr: 13,11|Isr: 11,13"
ends "one history" lost 15
kafka=("${kafka[0]}" "127.0.0.1:$((PORT + 11))")
check "the same at the other" "^lost:0:15" kafka-get-offsets "${kafka[@]}" --topic lost

echo "$SECONDS s: the group still reads"
# https://github.com/dpkp/kafka-python/issues/1310 : members never recover once all brokers have been restarted.
fill read 50 100
committed "after all that" 250
kill "$reader"
wait "$reader"
steps=$((steps + 1))
[ "$(grep -c . "$work/read")" = 250 ] || { tail -5 "$work/reader.log" >"$work/out"; wrong "$(grep -c . "$work/read") records were read, not 250"; }
at_last
