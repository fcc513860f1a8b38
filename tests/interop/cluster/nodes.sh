# The nodes of a small cluster on loopback; sourced, never run.
#
#   controller ID            a controller: Apache Kafka's, unless MILLRACE_CONTROLLERS has its id
#   kafka_broker ID          an Apache Kafka broker
#   millrace_broker ID       a Millrace broker
#   stop_node ID [SIGNAL]    ends one (TERM); its folder stays, and starting it again goes on there
#   stop_cluster             ends all
#
# WORK has their folders; PORT is the first port: a broker ID listens on PORT+ID, a controller, too.
# CONTROLLERS names all controllers' ids, BROKER_SETTINGS has further lines for all brokers. MILLRACE is the
# program, MILLRACE_ARGS are further arguments. CONTROLLER_SETTINGS has further lines for all controllers.
# With DYNAMIC set the voters stand in the log, as FORMAT_ARGS says. NODES_VERSION names another release of Apache Kafka
# for the nodes; the tools stay the yardstick's.
cluster_scripts=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$cluster_scripts/../kafka/env.sh"
. "$cluster_scripts/../launcher.sh"
CLUSTER_ID=${CLUSTER_ID:-bWlsbHJhY2UtY2x1c3Rlcg}
declare -A pids
nodes_home=$KAFKA_HOME${NODES_VERSION:+-$NODES_VERSION}
if [ -n "${NODES_VERSION:-}" ]; then
    KAFKA_HOME=$nodes_home KAFKA_VERSION=$NODES_VERSION INTEROP_ARTIFACTS="kafka_2.13 kafka-tools" \
        "$cluster_scripts/../kafka/install.sh" >/dev/null || exit 1
fi

servers() { local id; for id in $CONTROLLERS; do printf '127.0.0.1:%s,' $((PORT + id)); done | sed 's/,$//'; }
voters() { local id; for id in $CONTROLLERS; do printf '%s@127.0.0.1:%s,' "$id" $((PORT + id)); done | sed 's/,$//'; }

# Writes the properties of a node: ID, its roles, its listener's name, further lines on standard input.
properties() {
    local dir=$WORK/$1
    mkdir -p "$dir"
    {
        cat <<PROPS
process.roles=$2
node.id=$1
listeners=$3://127.0.0.1:$((PORT + $1))
controller.listener.names=CONTROLLER
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
controller.quorum.$([ -n "${DYNAMIC:-}" ] && echo "bootstrap.servers=$(servers)" || echo "voters=$(voters)")
log.dirs=$dir/logs
PROPS
        cat
    } >"$dir/server.properties"
}

broker_settings() {
    cat <<PROPS
inter.broker.listener.name=PLAINTEXT
offsets.topic.num.partitions=4
transaction.state.log.num.partitions=4
group.initial.rebalance.delay.ms=0
replica.lag.time.max.ms=${LAG_MS:-10000}
broker.rack=r$1
${BROKER_SETTINGS:-}
PROPS
}

format_node() {
    local dir=$WORK/$1
    if [ ! -f "$dir/logs/meta.properties" ]; then
        java -Xmx128m -XX:TieredStopAtLevel=1 -cp "$nodes_home/libs/*" kafka.tools.StorageTool format -t "$CLUSTER_ID" \
            -c "$dir/server.properties" ${FORMAT_ARGS:-} >"$dir/format.log" 2>&1 || return 1
    fi
}

java_node() {
    local dir=$WORK/$1
    format_node "$1" || return 1
    java -Xms64m -Xmx320m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp "$nodes_home/libs/*" \
        -Dlog4j2.configurationFile="$cluster_scripts/log4j2.xml" \
        kafka.Kafka "$dir/server.properties" >>"$dir/log" 2>&1 &
    pids[$1]=$!
}

controller() {
    properties "$1" controller CONTROLLER <<<"${CONTROLLER_SETTINGS:-}"
    if [[ " ${MILLRACE_CONTROLLERS:-} " == *" $1 "* ]]; then
        format_node "$1" && millrace_node "$1"
    else
        java_node "$1"
    fi
}

kafka_broker() {
    broker_settings "$1" | properties "$1" broker PLAINTEXT
    java_node "$1"
}

millrace_broker() {
    broker_settings "$1" | properties "$1" broker PLAINTEXT
    millrace_node "$1"
}

millrace_node() {
    serve --config "$WORK/$1/server.properties" --admin= >>"$WORK/$1/log" 2>&1 &
    pids[$1]=$!
}

stop_node() {
    kill -"${2:-TERM}" "${pids[$1]}" 2>/dev/null
    wait "${pids[$1]}" 2>/dev/null
    unset "pids[$1]"
}

stop_cluster() {
    local id
    for id in "${!pids[@]}"; do kill -KILL "${pids[$id]}" 2>/dev/null; done
    wait
}

# One of Apache Kafka's own tools: its class, then its arguments.
tool() { java -Xmx256m -XX:TieredStopAtLevel=1 -cp "$KAFKA_HOME/libs/*" "$@"; }
