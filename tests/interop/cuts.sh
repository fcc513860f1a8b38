#!/usr/bin/env bash
# Three Millrace nodes, each in a network namespace, their clocks an hour apart, under an idempotent acks=all load
# and a reader: links are cut, a disk is slow and then full, all are restarted in turn. Needs root and faketime.
#
# usage: cuts.sh [TROUBLES...]     of alone apart one-way flapping slow full rolling (default: all)
#   MILLRACE, MILLRACE_ARGS   the program and further arguments of `serve`
# No record may fail, be missing or there twice, no read go back; in the end the logs are equal.
set -uo pipefail
[ -n "${CUTS_INSIDE:-}" ] || CUTS_INSIDE=1 exec unshare --net --mount "$0" "$@"
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/cluster/nodes.sh"
MILLRACE=${MILLRACE:-$here/../../target/debug/millrace}
load=("$INTEROP_CACHE/python/bin/python" "$here/cluster/load.py")
clock=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1) || exit 1
work=$(mktemp -d)
trap 'fsfreeze -u "$work/3" 2>/dev/null; stop_cluster 2>/dev/null; umount -l "$work/3"; [ -n "${KEEP:-}" ] || rm -rf "$work"' EXIT
bootstrap=10.9.1.2:9092,10.9.2.2:9092,10.9.3.2:9092
fail() { echo "FAILED: $1"; tail -n 8 "$work"/*.log; exit 1; }

# This namespace routes between the nodes, and has the clients.
mount -t tmpfs none /run && ip link set lo up && sysctl -qw net.ipv4.ip_forward=1 || exit 1
for id in 1 2 3; do
    mkdir "$work/$id"
    ip -batch - <<<"netns add n$id
        link add v$id type veth peer name eth0 netns n$id
        address add 10.9.$id.1/24 dev v$id
        link set v$id up" || exit 1
    ip -n "n$id" -batch - <<<"address add 10.9.$id.2/24 dev eth0
        link set eth0 up
        link set lo up
        route add default via 10.9.$id.1" || exit 1
done
truncate -s 512M "$work/disk" && mkfs.ext4 -q -m 0 "$work/disk" && mount -o loop "$work/disk" "$work/3" || exit 1

start() {
    # shellcheck disable=SC2086
    ip netns exec "n$1" env LD_PRELOAD="$clock" FAKETIME="+$(($1 - 1))h" DONT_FAKE_MONOTONIC=1 \
        "$MILLRACE" serve --listen "10.9.$1.2:9092" --admin "10.9.$1.2:9095" --data-dir "$work/$1/data" "${@:2}" \
        --set broker.session.timeout.ms=4000 --set broker.heartbeat.interval.ms=1000 --set replica.lag.time.max.ms=3000 \
        ${MILLRACE_ARGS:-} >>"$work/$1.log" 2>&1 &
    pids[$1]=$!
}
await() {
    local begun=$SECONDS
    until "${@:2}" >/dev/null 2>&1; do
        [ $((SECONDS - begun)) -lt 90 ] || fail "$1"
        sleep 0.2
    done
}
is_in_sync() { curl -fs --noproxy '*' -m 2 "10.9.$1.2:9095/insync"; }
size() { cat "$work/$1/data/load-$2/"*.log | wc -c; }
has_grown() { [ "$(size "$1" "$2")" -gt "$3" ]; }
# All partitions take records, and these nodes get them.
goes_on() {
    local id partition
    for id in "$@"; do
        for partition in 0 1 2 3 4 5; do
            await "load-$partition stands still at $id" has_grown "$id" "$partition" $(($(size "$id" "$partition") + 5000))
        done
    done
}
# cut add|del FROM TO: packets vanish, and nobody is told.
cut() { ip rule "$1" from "10.9.$2.2" to "10.9.$3.2" blackhole || fail "no cut"; }
isolate() { for other in ${others//$2/}; do cut "$1" "$2" "$other"; cut "$1" "$other" "$2"; done; }
controller() {
    for id in 1 2 3; do grep 'the active controller' "$work/$id.log" | grep -v event= | tail -1 | grep -q 'cluster$' && echo "$id" && return; done
    echo 1
}

others="1 2 3"
for id in 1 2 3; do
    if [ "$id" = 1 ]; then start 1; else start "$id" --join 10.9.1.2:9092; fi
    await "$id does not serve" is_in_sync "$id"
done
await "not all vote" grep 'quorum voters: 1, 2, 3' "$work/3.log"
"$MILLRACE" topic create load -b "$bootstrap" --partitions 6 --replication-factor 3 --config min.insync.replicas=2 || exit 1
"${load[@]}" write "$bootstrap" load "$work/acknowledged" 2>"$work/writer.log" &
pids[writer]=$!
"${load[@]}" read "$bootstrap" load "$work/acknowledged" 2>"$work/reader.log" &
pids[reader]=$!
sleep 2

for trouble in ${*:-alone apart one-way flapping slow full rolling}; do
    one=$(controller)
    next=$((one % 3 + 1))
    "$MILLRACE" cluster balance --execute -b "$bootstrap" >/dev/null
    echo "$SECONDS s: $trouble; $one controls"
    case $trouble in
        alone) # Clients do not reach it, either.
            ip link set "v$next" down; sleep 6; goes_on ${others//$next/}; ip link set "v$next" up ;;
        apart) isolate add "$one"; sleep 8; goes_on ${others//$one/}; isolate del "$one" ;;
        one-way) cut add "$one" "$next"; sleep 10; cut del "$one" "$next" ;;
        flapping) for span in 0.3 1 2.5 0.5 5; do isolate add "$one"; sleep $span; isolate del "$one"; sleep 0.7; done ;;
        slow) for span in 0.5 0.5 1 2 6; do fsfreeze -f "$work/3"; sleep $span; fsfreeze -u "$work/3"; sleep 0.1; done ;;
        full)
            cat /dev/zero >"$work/3/ballast" 2>/dev/null
            is_out() { ! is_in_sync 3; }
            await "3 stays in sync on a full disk" is_out
            sleep 5
            goes_on 1 2
            rm "$work/3/ballast"
            kill -0 "${pids[3]}" 2>/dev/null || start 3 ;;
        rolling) for id in 1 2 3; do stop_node "$id"; start "$id"; await "$id is not back" is_in_sync "$id"; done ;;
        *) fail "no trouble is called $trouble" ;;
    esac
    goes_on 1 2 3
    for id in 1 2 3; do await "$id is not in sync again" is_in_sync "$id"; done
done

for client in writer reader; do kill "${pids[$client]}"; wait "${pids[$client]}" || fail "the $client"; done
"${load[@]}" check "$bootstrap" load "$work/acknowledged" || fail "records"
are_equal() { [ "$(for id in 1 2 3; do cat "$work/$id"/data/load-*/*.log | sha1sum; done | sort -u | wc -l)" = 1 ]; }
await "the replicas differ" are_equal
echo "all replicas are equal"
