#!/usr/bin/env bash
# A cluster of Apache Kafka's controllers with brokers of both kinds, of which one after the other goes away and
# comes back, under an idempotent acks=all load.
#
# usage: cluster.sh [BROKERS...]     each "kafka" or "millrace" (default: kafka kafka millrace)
#   MILLRACE, MILLRACE_ARGS   the program and further arguments of `serve`
#   CONTROLLER_COUNT          how many controllers (default: 3)
#   MILLRACE_CONTROLLERS      the ids of those that are Millrace, as in "1 3" (default: none)
#   ROUNDS                    what is done to each broker, in turn (default: TERM KILL STOP); with SWAP the other kind
#                             goes on in its folder
#   PAUSE                     seconds between (default: 6)
# Nothing acknowledged may be missing or there twice, all ISRs are whole again, and the logs are equal.
set -uo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
kinds=("$@")
[ ${#kinds[@]} -gt 0 ] || kinds=(kafka kafka millrace)
WORK=$(mktemp -d)
CONTROLLERS=$(seq -s ' ' 1 "${CONTROLLER_COUNT:-3}")
LAG_MS=4000
. "$here/cluster/nodes.sh"
export MILLRACE=${MILLRACE:-$here/../../target/debug/millrace}
PORT=${PORT:-$(python3 "$here/python/ports.py")}
python=$INTEROP_CACHE/python/bin/python
pause=${PAUSE:-6}
writer=
trap '[ -n "$writer" ] && kill "$writer" "$reader" 2>/dev/null; stop_cluster 2>/dev/null; [ -n "${KEEP:-}" ] || rm -rf "$WORK"' EXIT

for id in $CONTROLLERS; do controller "$id" || { cat "$WORK/$id/format.log"; exit 1; }; done
brokers=()
bootstrap=
for kind in "${kinds[@]}"; do
    id=$((10 + ${#brokers[@]} + 1))
    brokers+=("$id")
    bootstrap+=${bootstrap:+,}127.0.0.1:$((PORT + id))
    "${kind}_broker" "$id"
done

start_again() { "${kinds[$(($1 - 11))]}_broker" "$1"; }

topics() { tool org.apache.kafka.tools.TopicCommand --bootstrap-server "$bootstrap" "$@" 2>&1; }

await_whole() { "$python" "$here/cluster/load.py" whole "$bootstrap" load; }

failed=0
fail() { echo "FAILED: $1"; failed=1; }

for _ in $(seq 30); do
    sleep 1
    topics --create --topic load --partitions 6 --replication-factor 3 --config min.insync.replicas=2 |
        grep -q 'Created topic\|already exists' && break
done
await_whole || fail "the topic is never whole"

"$python" "$here/cluster/load.py" write "$bootstrap" load "$WORK/acknowledged" >"$WORK/written" 2>"$WORK/writer.log" &
writer=$!
"$python" "$here/cluster/load.py" read "$bootstrap" load "$WORK/acknowledged" >"$WORK/read" 2>"$WORK/reader.log" &
reader=$!
sleep 2
for round in ${ROUNDS:-TERM KILL STOP}; do
    for id in "${brokers[@]}"; do
        echo "$round broker $id (${kinds[$((id - 11))]})"
        if [ "$round" = STOP ]; then
            kill -STOP "${pids[$id]}"
            sleep "${HALT:-20}"
            kill -CONT "${pids[$id]}"
        elif [ "$round" = SWAP ]; then
            stop_node "$id"
            if [ "${kinds[$((id - 11))]}" = kafka ]; then kinds[id - 11]=millrace; else kinds[id - 11]=kafka; fi
            start_again "$id"
        else
            stop_node "$id" "$round"
            sleep "$pause"
            start_again "$id"
        fi
        sleep 2
        await_whole || fail "a replica does not come back"
    done
done
if [ "${CONTROLLER_COUNT:-3}" -gt 1 ]; then
    for id in $CONTROLLERS; do
        echo "KILL controller $id"
        stop_node "$id" KILL
        sleep "$pause"
        controller "$id"
        sleep 3
    done
    await_whole || fail "not whole after the controllers"
fi
kill "$writer"
wait "$writer" || fail "the producer"
kill "$reader"
wait "$reader" || fail "the consumer"
writer=
cat "$WORK/written" "$WORK/read"
"$python" "$here/cluster/load.py" check "$bootstrap" load "$WORK/acknowledged" || fail "records"
sleep 2
for id in "${brokers[@]}"; do stop_node "$id"; done
for partition in 0 1 2 3 4 5; do
    sums=$(for id in "${brokers[@]}"; do
        cat "$WORK/$id/logs/load-$partition/"*.log | sha1sum
    done | sort -u | wc -l)
    [ "$sums" = 1 ] || fail "the replicas of load-$partition differ"
done
grep panicked "$WORK"/*/log && fail "a panic"
# Kafka's brokers say so if they cannot take what a Millrace controller has decided. That a partition is new to them,
# and that they refuse an append, they call errors under any controller.
[ -n "${MILLRACE_CONTROLLERS:-}" ] && grep -E " (ERROR|FATAL) " "$WORK"/1?/log |
    grep -Ev "to exist, but it was missing. Creating|Error processing append operation" && fail "errors in the logs"
[ "$failed" = 0 ] && echo "all replicas are equal"
exit "$failed"
