#!/usr/bin/env bash
# Each record once: clients copy a topic in transactions while they and the broker are killed, and wake up as zombies.
#
# usage: exactly.sh [CLIENT...]
#   CLIENT     java confluent kafkapython aiokafka franz (default: all of these)
#   MILLRACE   the binary to start (default: target/debug/millrace)
#   MILLRACE_ARGS  further arguments of `serve`, for example --io-backend=epoll
#   RECORDS    numbers to copy (default: 20000)
#   KILLS      how often each client, and the broker, is killed (default: 2)
# The clients run side by side, each with a topic and a group of its own. Whoever reads committed records
# must find each number once, and whoever reads all finds more if anything was aborted.
set -uo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/kafka/env.sh"
. "$here/launcher.sh"
records=${RECORDS:-20000}
kills=${KILLS:-2}
clients=("$@")
[ $# -gt 0 ] || clients=(java confluent kafkapython aiokafka franz)
work=$(mktemp -d)
cleanup() {
    touch "$work/over"
    # Only what was started here: the loops end with the file, their clients with them.
    for pid in "$work"/*.pid; do [ -e "$pid" ] && kill -9 "$(cat "$pid")" 2>/dev/null; done
    stop_server
    wait
    rm -rf "$work"
}
trap cleanup EXIT
fail() {
    echo "exactly: FAILED: $*" >&2
    tail -20 "$work/server.log" >&2
    exit 1
}

port=$(python3 "$here/python/ports.py")
broker=127.0.0.1:$port
lists_topics() { "$MILLRACE" topic list --bootstrap "$1"; }
up() {
    start_server lists_topics "$broker" serve --listen "$broker" --set millrace.admin.listener= --shards 2 \
        --data-dir "$work/data" >>"$work/server.log" 2>&1 || fail "the broker did not start"
}

copy() { # copy CLIENT: one process, until it ends
    local to=out-$1
    case $1 in
        java) exec java -Xmx256m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 \
            -Dlog4j2.configurationFile="$here/kafka/log4j2-tools.xml" -cp "$KAFKA_HOME/libs/*:$work" \
            Exactly "$broker" in "$to" ;;
        franz) exec "$INTEROP_CACHE/go/exactly" "$broker" in "$to" ;;
        *) exec "$INTEROP_CACHE/python/bin/python" "$here/python/exactly.py" "$1" "$broker" in "$to" ;;
    esac
}
keep_copying() { # keep_copying CLIENT: starts it again until it has copied all that there will be
    local status=1 had_all= pid
    until [ "$status" -eq 0 ] && [ -n "$had_all" ] || [ -e "$work/over" ]; do
        had_all=$([ ! -e "$work/all" ] || echo yes)
        copy "$1" >>"$work/$1.log" 2>&1 &
        pid=$!
        echo "$pid" >"$work/$1.pid"
        wait "$pid"
        status=$?
        echo "$1 ended: $status" >>"$work/$1.log"
    done
    rm -f "$work/$1.pid"
}
signal_all() { # signal_all SIGNAL
    local client
    for client in "${clients[@]}"; do
        [ -e "$work/$client.pid" ] && kill "-$1" "$(cat "$work/$client.pid")" 2>/dev/null
    done
}
inherit() { # others of the same ids copy what there is; whoever stands still meanwhile will try to do that again
    local client heirs=()
    for client in "${clients[@]}"; do
        copy "$client" >>"$work/$client.log" 2>&1 &
        heirs+=($!)
    done
    for _ in $(seq 300); do
        kill -0 "${heirs[@]}" 2>/dev/null || return
        sleep 0.1
    done
    kill -9 "${heirs[@]}" 2>/dev/null
}

javac -nowarn -cp "$KAFKA_HOME/libs/*" -d "$work" "$here/java/Exactly.java" || fail "javac"
up
"$MILLRACE" topic create in --partitions 1 --bootstrap "$broker" >/dev/null || fail "no topic"
seq "$records" >"$work/numbers"
for client in "${clients[@]}"; do
    "$MILLRACE" topic create "out-$client" --partitions 1 --bootstrap "$broker" >/dev/null || fail "no topic"
done
for client in "${clients[@]}"; do
    keep_copying "$client" 2>>"$work/$client.log" &
done
# The input comes while it is copied: whoever is killed is in the middle of it.
parts=$((kills * 2 + 2))
split -n "l/$parts" "$work/numbers" "$work/part-"
count=0
for part in "$work"/part-*; do
    [ "$count" -ne $((kills * 2)) ] || signal_all STOP
    "$MILLRACE" produce in --bootstrap "$broker" <"$part" >/dev/null 2>&1 || fail "produce"
    [ "$count" -ne $((kills * 2)) ] || { inherit; signal_all CONT; }
    # Soon enough that they are at it, and time to come back behind it.
    sleep 0.3
    count=$((count + 1))
    if [ "$count" -gt $((kills * 2)) ]; then
        continue
    elif [ $((count % 2)) -eq 0 ]; then
        stop_server KILL
        up
    else
        signal_all KILL
    fi
    sleep 1.5
done
touch "$work/all"
for _ in $(seq 120); do
    # `ls` would fail as well when one of several goes while it looks.
    find "$work" -maxdepth 1 -name '*.pid' | grep -q . || break
    sleep 1
done

read_as() { # read_as ISOLATION CLIENT
    timeout 60 kcat -b "$broker" -C -t "out-$2" -e -q -X isolation.level="$1" 2>/dev/null
}
for client in "${clients[@]}"; do
    [ ! -e "$work/$client.pid" ] || { tail -30 "$work/$client.log" >&2; fail "$client does not end"; }
    read_as read_committed "$client" | sort -n >"$work/$client.committed"
    cmp -s "$work/$client.committed" "$work/numbers" || {
        diff "$work/$client.committed" "$work/numbers" | head -5 >&2
        tail -20 "$work/$client.log" >&2
        fail "$client: $(wc -l <"$work/$client.committed") records instead of $records"
    }
    echo "$client: each of $records once, $(read_as read_uncommitted "$client" | wc -l) written"
done
echo "$records numbers copied once each by ${#clients[@]} clients"
