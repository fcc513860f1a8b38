#!/usr/bin/env bash
# A node moves from Apache Kafka to Millrace and back, by its data folders and its own
# server.properties: nothing is lost, changed or elected uncleanly.
#
# usage: migrate.sh [VERSION...]     releases of Apache Kafka (default: $KAFKA_VERSION $KAFKA_NEXT)
#   MILLRACE   the binary to start (default: target/debug/millrace)
# Kafka's node is made as its quickstart makes it, with two log dirs and a metadata.log.dir, and put to
# work: codecs, transactions, groups of both protocols with live members, configurations, quotas.
# Millrace starts on the folders and must have all of it at its first start; it changes some of each and
# writes a metadata snapshot. Kafka starts again and must have all of that, without an error in its log.
# Then the other way round: a folder that was formatted and never started is begun by Millrace.
# Each step says what it expects; the first that fails ends the run with status 1.
set -uo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/kafka/env.sh"
. "$here/launcher.sh"
yardstick=$KAFKA_VERSION
yardstick_home=$KAFKA_HOME
work=$(mktemp -d)
steps=0
trap 'stop_server; rm -rf "$work"' EXIT

fail() {
    echo "migrate: Kafka $KAFKA_VERSION: FAILED: $*" >&2
    grep -v ' INFO ' "$work/server.log" | tail -30 >&2
    exit 1
}
same() { # same WHAT FILE FILE
    steps=$((steps + 1))
    diff "$2" "$3" >"$work/diff" || { cat "$work/diff" >&2; fail "$1"; }
}
port=$(python3 "$here/python/ports.py")
broker=127.0.0.1:$port

up() { start_server responds "$broker" "$@" >"$work/server.log" 2>&1 || fail "the server did not start: $*"; }
kafka_up() { # kafka_up NODE
    up "$here/kafka/start.sh" "$port" "$1" "log.dirs=$1/one,$1/two" "metadata.log.dir=$1/metadata"
}
kafka_down() { # Kafka says nothing that an operator would have to look into
    stop_server
    steps=$((steps + 1))
    grep -E " (ERROR|FATAL) |unclean election|UncleanShutdown|caused truncation" "$work/server.log" >&2 &&
        fail "Kafka's log has errors"
}
millrace_up() { # Kafka's own server.properties is all that Millrace gets
    up serve --config "$1/server.properties" --set millrace.admin.listener= \
        --set metadata.log.max.record.bytes.between.snapshots=2000
}
node() {
    timeout 300 java -Xmx256m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp "$KAFKA_HOME/libs/*" \
        -Dlog4j2.configurationFile="$here/kafka/log4j2-tools.xml" "$here/java/Node.java" "$broker" "$1" ||
        fail "a client cannot $1"
}

moves_and_returns() {
    local at=$work/$KAFKA_VERSION
    kafka_up "$at"
    node fill
    node state >"$work/kafka"
    kafka_down
    millrace_up "$at"
    node state >"$work/millrace"
    same "Millrace does not have what Kafka had" "$work/kafka" "$work/millrace"
    node change
    node state >"$work/millrace"
    stop_server
    ls "$at"/metadata/__cluster_metadata-0 | grep -v '^0*-' | grep -q 'checkpoint$' ||
        fail "Millrace wrote no metadata snapshot"
    kafka_up "$at"
    node state >"$work/kafka"
    same "Kafka does not have what Millrace had" "$work/millrace" "$work/kafka"
    node transact
    kafka_down
    MILLRACE_BOOTSTRAP=$broker python3 "$here/python/survival.py" --single "$MILLRACE" \
        "$MILLRACE" serve --config "$at/server.properties" --set millrace.admin.listener= 2>"$work/server.log" ||
        fail "the moved node does not survive a kill"
}

begins_as_formatted() {
    local at=$work/$KAFKA_VERSION-formatted
    NODE_FORMAT_ONLY=1 NODE_FORMAT="--release-version 4.2 --add-scram SCRAM-SHA-256=[name=alice,password=secret]" \
        "$here/kafka/start.sh" "$port" "$at" "log.dirs=$at/one,$at/two" "metadata.log.dir=$at/metadata"
    millrace_up "$at"
    seq 1000 | kcat -b "$broker" -t begun -P || fail "nothing can be produced"
    node state >"$work/millrace"
    stop_server
    steps=$((steps + 1))
    grep -q "^feature metadata.version 29" "$work/millrace" || fail "the release that was asked for is not there"
    grep -q "^user alice" "$work/millrace" || fail "the user that was asked for is not there"
    kafka_up "$at"
    node state >"$work/kafka"
    same "Kafka does not have what Millrace began" "$work/millrace" "$work/kafka"
    kafka_down
}

export NODE_QUICKSTART=1
[ $# -gt 0 ] || set -- "$KAFKA_VERSION" "$KAFKA_NEXT"
for KAFKA_VERSION in "$@"; do
    export KAFKA_VERSION
    export KAFKA_HOME=$yardstick_home
    if [ "$KAFKA_VERSION" != "$yardstick" ]; then
        export KAFKA_HOME=${yardstick_home%-"$yardstick"}-$KAFKA_VERSION
        export INTEROP_ARTIFACTS="kafka_2.13 kafka-tools"
    fi
    moves_and_returns
    begins_as_formatted
done
echo "migrate: $steps comparisons equal"
