#!/usr/bin/env bash
# A node of Apache Kafka that is at work with transactions is taken over by Millrace, and goes back.
#
# usage: transactions.sh
#   MILLRACE   the binary to start (default: target/debug/millrace)
# Two producers write interleaved transactions over several segments, commit some, abort others, and
# commit offsets in them; a third leaves one open. read_committed consumers (Java, and librdkafka where
# `install.sh python` has run) must be given the same records by Kafka, by Millrace, by Millrace after it
# was killed, and by Kafka again. The open transaction holds them back until its time is over and Millrace
# looks; then Millrace aborts it, and Kafka agrees: the same ids go on. In the end one hangs that no coordinator
# knows, and `kafka-transactions` finds and aborts it.
set -uo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/kafka/env.sh"
. "$here/launcher.sh"
export KAFKA_HOME INTEROP_CACHE
python=$INTEROP_CACHE/python/bin/python
work=$(mktemp -d)
steps=0
trap 'stop_server; rm -rf "$work"' EXIT

fail() {
    echo "transactions: FAILED: $*" >&2
    tail -30 "$work/server.log" >&2
    exit 1
}
same() { # same WHAT FILE FILE
    steps=$((steps + 1))
    cmp -s "$2" "$3" || { diff "$2" "$3" | head -20 >&2; fail "$1"; }
}
tool() { timeout 120 "$here/kafka/tool.sh" "$@"; }
transactions() {
    timeout 120 java -Xmx256m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 \
        -Dlog4j2.configurationFile="$here/kafka/log4j2-tools.xml" -cp "$KAFKA_HOME/libs/*" \
        "$here/java/Transactions.java" "$@" || fail "Transactions $*"
}

port=$(python3 "$here/python/ports.py")
broker=127.0.0.1:$port
# How often a server looks for expired transactions. Only one run of Millrace does: in all others nothing
# moves between the readings that are compared.
interval=transaction.abort.timed.out.transaction.cleanup.interval.ms
never=$interval=600000

up() { start_server responds "$broker" "$@" >>"$work/server.log" 2>&1 || fail "the server did not start: $*"; }
kafka_up() {
    up "$here/kafka/start.sh" "$port" "$work/node" log.segment.bytes=1048576 "$never"
}
millrace_up() { # millrace_up INTERVAL
    up serve --config "$work/node/server.properties" --set millrace.admin.listener= --set "$1"
}
read_all() { # read_all NAME: what consumers of either isolation level are given, and the group's offset
    transactions read "$broker" ledger read_committed >"$work/$1.committed"
    transactions read "$broker" ledger read_uncommitted >"$work/$1.uncommitted"
    if [ -x "$python" ]; then
        timeout 60 "$python" "$here/python/committed.py" "$broker" ledger >"$work/$1.librdkafka" ||
            fail "librdkafka"
        # It does not ask for the last stable offset: the records are what counts.
        diff <(grep -v end "$work/$1.committed") <(grep -v end "$work/$1.librdkafka") >&2 ||
            fail "librdkafka was given others than Java by $1"
    fi
}
group_offset() {
    tool kafka-consumer-groups --bootstrap-server "$broker" --describe --group ledger-group 2>/dev/null |
        awk '$2 == "ledger" { print $4 }'
}

kafka_up
tool kafka-topics --bootstrap-server "$broker" --create --topic ledger --partitions 1 >/dev/null ||
    fail "create"
transactions write "$broker" ledger 14 25000
read_all kafka
group_offset >"$work/kafka.group"
stop_server
[ "$(find "$work/node/logs/ledger-0" -name '*.txnindex' -size +0 | wc -l)" -gt 2 ] ||
    fail "the aborted transactions lie in fewer than three segments"
grep -q open "$work/kafka.committed" && fail "Kafka shows what is open"

millrace_up "$never"
read_all taken
same "committed records in Millrace" "$work/kafka.committed" "$work/taken.committed"
same "all records in Millrace" "$work/kafka.uncommitted" "$work/taken.uncommitted"
group_offset >"$work/taken.group"
same "offsets committed in transactions" "$work/kafka.group" "$work/taken.group"
stop_server

millrace_up "$interval=500"
for _ in $(seq 100); do
    transactions read "$broker" ledger read_committed >"$work/now"
    grep -q "last-14" "$work/now" && break
    sleep 1
done
grep -q "last-14" "$work/now" || fail "the open transaction still holds readers back"
read_all millrace
grep -q open "$work/millrace.committed" && fail "an aborted record is shown"
[ "$(grep -c "behind-14" "$work/millrace.committed")" = 1 ] || fail "a committed record is missing"
stop_server KILL
millrace_up "$never"
read_all killed
same "committed records after a kill" "$work/millrace.committed" "$work/killed.committed"
same "all records after a kill" "$work/millrace.uncommitted" "$work/killed.uncommitted"
stop_server

kafka_up
read_all back
same "committed records back in Kafka" "$work/millrace.committed" "$work/back.committed"
same "all records back in Kafka" "$work/millrace.uncommitted" "$work/back.uncommitted"
group_offset >"$work/back.group"
same "the group's offset back in Kafka" "$work/kafka.group" "$work/back.group"
# The ids go on, that of the aborted transaction too.
transactions write "$broker" ledger 2 60000
transactions read "$broker" ledger read_committed | grep -q "plain-1 " || fail "new transactions do not end"
stop_server

# What the coordinators kept is gone, and one transaction was open: it hangs, and Kafka's tool finds and ends it.
rm -rf "$work"/node/logs/__transaction_state-*
millrace_up "$never"
hanging() { # the first offset of what hangs in the topic
    tool kafka-transactions --bootstrap-server "$broker" find-hanging --topic ledger --max-transaction-timeout 0 |
        awk '$1 == "ledger" { print $6 }'
}
first=$(hanging)
[ -n "$first" ] || fail "no hanging transaction is found"
tool kafka-transactions --bootstrap-server "$broker" abort --topic ledger --partition 0 --start-offset "$first" ||
    fail "the hanging transaction cannot be aborted"
[ -z "$(hanging)" ] || fail "an aborted transaction still hangs"
steps=$((steps + 1))
stop_server
echo "transactions: $steps comparisons equal"
