#!/usr/bin/env bash
# Runs Apache Pulsar standalone in the foreground, on 127.0.0.1, by its own start script and its standalone.conf, in
# which the journal is not synced.
#
# usage: pulsar.sh DATADIR PORT WEB_PORT BOOKIE_PORT
# It makes DATADIR/ready once it serves. PULSAR_HOME names an unpacked distribution. Without it, that of PULSAR_VERSION
# (default 4.0.8) is fetched by Maven into ~/.cache/millrace-bench, once. PULSAR_MEM has the JVM's memory (default 1g
# of heap and 1g beside it); PULSAR_SYNC=true has the journal synced.
# BENCH_ADDRESS replaces 127.0.0.1. With PULSAR_ZOOKEEPER=HOST:PORT, the node is a broker and a bookie of a cluster that
# stores three copies. The node with BENCH_NODE=1 also runs ZooKeeper.
set -euo pipefail
[ $# -eq 4 ] || { sed -n '2,10p' "$0"; exit 2; }
mkdir -p "$1"
data=$(cd "$1" && pwd)
version=${PULSAR_VERSION:-4.0.8}
home=${PULSAR_HOME:-${XDG_CACHE_HOME:-$HOME/.cache}/millrace-bench/pulsar-$version}
if [ -z "${PULSAR_HOME:-}" ] && [ ! -d "$home" ]; then
    echo "fetching Apache Pulsar $version" >&2
    (cd "$data" && mvn -B -q dependency:copy -DoutputDirectory=. \
        -Dartifact="org.apache.pulsar:pulsar-server-distribution:$version:tar.gz:bin")
    mkdir -p "$home.part"
    tar -xzf "$data"/*.tar.gz --strip-components=1 -C "$home.part"
    mv "$home.part" "$home"
fi
[ -z "${BENCH_FETCH_ONLY:-}" ] || { basename "$home"/lib/*pulsar-broker-[0-9]*.jar .jar | sed 's/.*broker-//'; exit; }
address=${BENCH_ADDRESS:-127.0.0.1} zookeeper=${PULSAR_ZOOKEEPER:-}
cat >"$data/own.conf" <<CONF
brokerServicePort=$2
webServicePort=$3
bindAddress=$address
advertisedAddress=$address
listeningInterface=lo
journalSyncData=${PULSAR_SYNC:-false}
CONF
[ -z "$zookeeper" ] || cat >>"$data/own.conf" <<CONF
clusterName=bench
metadataStoreUrl=zk:$zookeeper
configurationMetadataStoreUrl=zk:$zookeeper
metadataServiceUri=metadata-store:zk:$zookeeper
managedLedgerDefaultEnsembleSize=3
managedLedgerDefaultWriteQuorum=3
managedLedgerDefaultAckQuorum=2
loadBalancerSheddingEnabled=false
loadBalancerAutoBundleSplitEnabled=false
loadBalancerLoadPlacementStrategy=org.apache.pulsar.broker.loadbalance.impl.RoundRobinBrokerSelector
bookiePort=$4
allowLoopback=true
journalDirectory=$data/journal
ledgerDirectories=$data/ledgers
autoRecoveryDaemonEnabled=false
statsProviderClass=org.apache.bookkeeper.stats.NullStatsProvider
CONF
# The bookie would take a name that stands twice for a list.
# BENCH_SETTINGS has further lines of KEY=VALUE, which therefore replace those above.
own=$({ cat "$data/own.conf"; echo "${BENCH_SETTINGS:-}"; } | tac | awk -F= 'NF && !seen[$1]++')
echo "$own" >"$data/own.conf"
for name in standalone broker bookkeeper; do
    { grep -vf <(sed 's/^/^/; s/=.*/=/' "$data/own.conf") "$home/conf/$name.conf"; cat "$data/own.conf"; } >"$data/$name.conf"
done
export PULSAR_STANDALONE_CONF=$data/standalone.conf PULSAR_LOG_DIR=$data/log PULSAR_LOG_LEVEL=warn PULSAR_LOG_ROOT_LEVEL=warn
export PULSAR_MEM=${PULSAR_MEM:--Xms1g -Xmx1g -XX:MaxDirectMemorySize=1g}
# Its port is open before there is a namespace for topics.
(
    until curl -fs --noproxy '*' "http://$address:$3/admin/v2/namespaces/public" | grep -q public/default; do
        kill -0 $$ || exit
        sleep 0.5
    done
    touch "$data/ready"
) &
if [ -n "$zookeeper" ]; then
    small() { PULSAR_MEM=-Xmx256m PULSAR_GC='-XX:+UseSerialGC -XX:TieredStopAtLevel=1' "$home/bin/pulsar" "$@"; }
    if [ "$BENCH_NODE" = 1 ]; then
        printf '%s\n' "dataDir=$data/zookeeper" "clientPortAddress=$address" "clientPort=${zookeeper##*:}" \
            admin.enableServer=false >"$data/zookeeper.conf"
        PULSAR_ZK_CONF=$data/zookeeper.conf small zookeeper &
        small initialize-cluster-metadata --cluster bench --metadata-store "zk:$zookeeper" \
            --configuration-metadata-store "zk:$zookeeper" --web-service-url "http://$address:$3" \
            --broker-service-url "pulsar://$address:$2"
    fi
    touch "$data/joinable"
    PULSAR_BROKER_CONF=$data/broker.conf exec "$home/bin/pulsar" broker --run-bookie --bookie-conf "$data/bookkeeper.conf"
fi
exec "$home/bin/pulsar" standalone --no-functions-worker --no-stream-storage --advertised-address "$address" \
    --bookkeeper-port "$4" --bookkeeper-dir "$data/bookkeeper" --metadata-dir "$data/metadata"
