#!/usr/bin/env bash
# Tests `millrace-bench headline` and `table` with three network namespaces as hosts. It needs root.
#
# usage: bench-harness/tests/hosts.sh DIRECTORY    which holds millrace and millrace-bench
set -euo pipefail
[ $# -eq 1 ] || { sed -n '2,4p' "$0"; exit 2; }
[ -n "${HOSTS_TEST_ISOLATED:-}" ] || HOSTS_TEST_ISOLATED=1 exec unshare --net --mount "$0" "$@"
# The brokers must take no settings from the shell.
unset CLUSTER_ID "${!KAFKA_@}" "${!MILLRACE_@}"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p /run/netns
mount -t tmpfs none /run/netns
ip link add switch up type bridge
ip address add 192.0.2.254/24 dev switch
for n in 1 2 3; do
    ip netns add "host$n"
    ip link add "port$n" up master switch type veth peer name eth0 netns "host$n"
    ip -n "host$n" address add "192.0.2.$n/24" dev eth0
    ip -n "host$n" link set eth0 up
    ip -n "host$n" link set lo up
done
# Each host has its own process IDs, so the generator cannot measure a broker through its own /proc.
cat >"$work/shell" <<'SHELL'
#!/bin/sh
echo "Welcome to $1"
XDG_CACHE_HOME="${0%/*}/$1 cache" exec nsenter "--net=/run/netns/$1" unshare --pid --fork --mount-proc sh -c "$2"
SHELL
headline=("$1/millrace-bench" headline --target millrace --remote-shell "sh $work/shell"
    --dir "$work/broker's data" --out "$work" --duration 2 --attempts 1 --quota 0.05 --rate 500)

if "${headline[@]}" --replicas 1 --hosts host1=192.0.2.2 2>"$work/error"; then
    echo "an address of another host was accepted" >&2
    exit 1
fi
grep -q '192.0.2.2 is not an address of this host' "$work/error"

"${headline[@]}" --replicas 3 --hosts host1=192.0.2.1,host2=192.0.2.2,host3=192.0.2.3
python3 - "$work/headline.json" <<'PYTHON'
import json, sys

[row] = json.load(open(sys.argv[1]))["rows"]
[fixed], [[capacity]] = row["fixed_rate"], row["capacity"]
for attempt in fixed, capacity:
    states = {verdict["about"]: verdict["state"] for verdict in attempt["verdicts"]}
    assert states["integrity"] == "Passed", attempt
    assert len(attempt["nodes"]) == 3, attempt
    assert all(node["cpu"]["cpu_s"] > 0 and node["stored"] > 0 for node in attempt["nodes"]), attempt
    assert attempt["memory"] > 0, attempt
assert all(node["cpu"]["periods"] == 0 for node in fixed["nodes"]), fixed
assert all(node["cpu"]["periods"] > 0 for node in capacity["nodes"]), capacity
PYTHON
grep -q 'too few to measure noise' "$work/headline.md"
grep -q 'left out' "$work/headline.svg"

# A launcher script adds a broker to `table`. A busy machine may invalidate the runs, but must cause no error.
cat >"$work/peer.sh" <<'PEER'
#!/bin/sh
exec "$PEER" serve --listen "$BENCH_ADDRESS:$1" --admin "127.0.0.1:$(($1 + 1))" --data-dir "$2/data"
PEER
chmod +x "$work/peer.sh"
echo '{rate: 500, consumers: 0}' >"$work/load.yaml"
PEER=$(realpath "$1/millrace") "$1/millrace-bench" table -b "script@$work/peer.sh" --workload "$work/load.yaml" \
    --replicas 1 --runs 1 --duration 1 --hosts host1=192.0.2.1 --remote-shell "sh $work/shell" \
    --dir "$work/broker's data" --json "$work/table.json" || true
python3 - "$work/table.json" <<'PYTHON'
import json, sys

[row] = json.load(open(sys.argv[1]))["rows"]
assert (row["broker"], row["error"]) == ("peer", None), row
assert row["attempts"][0]["memory"] > 0 and len(row["attempts"][0]["nodes"]) == 1, row
PYTHON

# Two generators fill a node's page cache through a link of 200 Mbit/s, which limits the run. Both directions have
# that limit, because the benchmark reports the busier one, and a consumer that catches up would exceed it.
tc qdisc add dev port1 root tbf rate 200mbit burst 256kb latency 50ms
tc -n host1 qdisc add dev eth0 root tbf rate 200mbit burst 256kb latency 50ms
"$1/millrace-bench" table -b millrace --replicas 1 --runs 1 --duration 2 --sustained --memory 96MiB --threads 1 \
    --hosts host1=192.0.2.1 --generators host2,host3 --link-speed 200 --remote-shell "sh $work/shell" \
    --dir "$work/broker's data" --json "$work/sustained.json" >"$work/sustained.md" || true
python3 - "$work/sustained.json" <<'PYTHON'
import json, sys

table = json.load(open(sys.argv[1]))
[row] = table["rows"]
assert row["error"] is None and len(table["generator_machines"]) == 2, table
for attempt in row["attempts"]:
    states = {verdict["about"]: verdict["state"] for verdict in attempt["verdicts"]}
    assert states["integrity"] == "Passed", attempt
    assert (states["page cache"] == "Passed") == (attempt["warmup_bytes"] >= 96 << 20), attempt
    # The link carries the acknowledged records, and no more than its 25 MB/s.
    [node] = attempt["nodes"]
    assert attempt["mb_per_s"] / 2 < node["host"]["network_bytes_per_s"] / 1e6 < 27, attempt
assert any(attempt["warmup_bytes"] >= 96 << 20 for attempt in row["attempts"]), row
PYTHON
grep -q 'network: eth0, 0.2 Gbit/s' "$work/sustained.md"
rmdir "$work/broker's data"
for n in 1 2 3; do [ -z "$(ip netns pids "host$n")" ]; done
echo "hosts: passed"
