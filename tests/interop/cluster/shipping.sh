# shellcheck shell=bash
# Shippers and readers of the topic `lines`, which Millrace leads and Apache Kafka follows; sourced, never run.
# shellcheck disable=SC2154 # The caller sets `here` and `shippers`.
WORK=$(mktemp -d)
PORT=$(python3 "$here/python/ports.py")
MILLRACE=${MILLRACE:-$here/../../target/debug/millrace}
export CONTROLLERS=1 MILLRACE_CONTROLLERS=1 BROKER_SETTINGS='offsets.topic.replication.factor=1
share.coordinator.state.topic.num.partitions=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1'
declare -A pids
# shellcheck source=/dev/null
. "$here/cluster/nodes.sh"
trap 'set +e; stop_cluster 2>/dev/null; [ -n "${KEEP:-}" ] || rm -rf "$WORK"' EXIT

leader=127.0.0.1:$((PORT + 11))
follower=127.0.0.1:$((PORT + 12))
collector=127.0.0.1:$((PORT + 15))

fail() {
    tail -n 15 "$WORK"/*/log
    echo "$(basename "$0" .sh): FAILED: $*"
    exit 1
}

# await WHAT COMMAND...
await() {
    local deadline=$((SECONDS + 120))
    until "${@:2}" >"$WORK/attempt" 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting until $1: $(<"$WORK/attempt")"
        sleep 0.2
    done
}

has_metadata() { [[ $(kcat -b "$1" -L -m 1) =~ $2 ]]; }
is_in_sync() { has_metadata "$follower" 'isrs: 1.,1.'; }
has_all_lines() { [[ $(kcat -b "$1" -Q -t lines:0:-1) == *" offset $(wc -l <"$WORK/sent")" ]]; }
kafka_tool() { timeout 120 "$here/kafka/tool.sh" "$@"; }
read_kcat() { timeout 60 kcat -q -b "$1" -C -t lines -p 0 -o "$2" -e -X check.crcs=true -f '%o %s\n'; }
read_java() {
    kafka_tool "$@" --bootstrap-server "$leader" --topic lines --formatter-property print.offset=true |
        sed -n 's/^Offset:\([0-9]*\)\t/\1 /p'
}

# expect_from OFFSET COMMAND...: the command must print the topic's records from that offset on.
expect_from() { "${@:2}" | cmp - <(tail -n "+$(($1 + 1))" "$WORK/stored") || fail "other records from ${*:2}"; }

# The shippers keep their producers' defaults.
start_rsyslog() {
    local dir=$WORK/$1 modules=("$INTEROP_CACHE"/debian/usr/lib/*/rsyslog)
    mkdir "$dir"
    touch "$dir/in"
    cat >"$dir/conf" <<CONF
global(workDirectory="$dir")
module(load="imfile")
module(load="omkafka")
template(name="line" type="string" string="%msg%")
input(type="imfile" File="$dir/in" Tag="app" ruleset="ship")
ruleset(name="ship") { action(type="omkafka" broker=["$leader"] topic="lines" template="line") }
CONF
    "$INTEROP_CACHE/debian/usr/sbin/rsyslogd" -M "${modules[0]}" -n -f "$dir/conf" -i "$dir/pid" >"$dir/log" 2>&1 &
    pids[$1]=$!
}

start_collector() {
    mkdir "$WORK/$1"
    cat >"$WORK/$1/conf.yaml" <<CONF
receivers: {otlp: {protocols: {http: {endpoint: "$collector"}}}}
exporters: {kafka: {brokers: ["$leader"], logs: {topic: lines, encoding: raw}}}
service:
  telemetry: {metrics: {level: none}}
  pipelines: {logs: {receivers: [otlp], exporters: [kafka]}}
CONF
    "$INTEROP_CACHE/recipes/collector/otelcol" --config "$WORK/$1/conf.yaml" >"$WORK/$1/log" 2>&1 &
    # shellcheck disable=SC2034 # stop_cluster reads it.
    pids[$1]=$!
    await "the Collector listens" export_logs ''
}

export_logs() {
    curl -fsS --noproxy '*' -o /dev/null -H 'Content-Type: application/json' "http://$collector/v1/logs" \
        -d '{"resourceLogs": [{"scopeLogs": [{"logRecords": ['"$1"']}]}]}'
}

# log_round NUMBER: gives each shipper one line.
log_round() {
    local shipper line
    for shipper in "${shippers[@]}"; do
        line="$shipper $1 GET /orders/$RANDOM completed with status 200 ✓"
        echo "$line" >>"$WORK/sent"
        if [ "$shipper" = collector ]; then
            export_logs '{"body": {"bytesValue": "'"$(printf %s "$line" | base64 -w0)"'"}}'
        else
            echo "$line" >>"$WORK/$shipper/in"
        fi
    done
}
