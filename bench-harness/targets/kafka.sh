#!/usr/bin/env bash
# Runs one Apache Kafka node in the foreground, with the JVM options of its own start script.
#
# usage: kafka.sh PORT DATADIR [key=value ...]
#   PORT     client listener on 127.0.0.1; the controller takes PORT+1
#   DATADIR  made and formatted if it holds no meta.properties yet
# KAFKA_FORMAT_ONLY=1 formats DATADIR and ends.
# KAFKA_HOME names a folder whose libs/ holds Kafka's jars. Without it, those of KAFKA_VERSION (default 4.4.0) are
# fetched by Maven into ~/.cache/millrace-bench, once. KAFKA_HEAP is the heap (default 1g, as Kafka's).
set -euo pipefail
[ $# -ge 2 ] || { sed -n '2,10p' "$0"; exit 2; }
port=$1
mkdir -p "$2"
data=$(cd "$2" && pwd)
shift 2

fetch() {
    local version=${KAFKA_VERSION:-4.4.0} part dependency
    KAFKA_HOME=${XDG_CACHE_HOME:-$HOME/.cache}/millrace-bench/kafka-$version
    [ ! -d "$KAFKA_HOME/libs" ] || return 0
    mkdir -p "$KAFKA_HOME"
    exec 9>"$KAFKA_HOME/.lock"
    flock 9
    [ ! -d "$KAFKA_HOME/libs" ] || return 0
    command -v mvn >/dev/null || {
        echo "kafka.sh: mvn is needed to fetch Kafka's jars; or name a folder that has them by KAFKA_HOME" >&2
        exit 1
    }
    echo "fetching Apache Kafka $version" >&2
    {
        echo '<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion>'
        echo '<groupId>millrace.bench</groupId><artifactId>kafka</artifactId><version>1</version>'
        echo '<packaging>pom</packaging><dependencies>'
        for dependency in "org.apache.kafka kafka_2.13 $version" \
            "org.apache.logging.log4j log4j-core 2.26.1" "org.apache.logging.log4j log4j-slf4j-impl 2.26.1"; do
            set -- $dependency
            echo "<dependency><groupId>$1</groupId><artifactId>$2</artifactId><version>$3</version></dependency>"
        done
        echo '</dependencies></project>'
    } >"$KAFKA_HOME/pom.xml"
    # Aside first: nothing takes a half of the jars for all of them.
    part=$KAFKA_HOME/libs.part
    rm -rf "$part"
    mvn -B -q -f "$KAFKA_HOME/pom.xml" dependency:copy-dependencies \
        -DincludeScope=runtime -DoutputDirectory="$part" >&2
    mv "$part" "$KAFKA_HOME/libs"
}
[ -n "${KAFKA_HOME:-}" ] || fetch
exec 9>&-
[ -z "${BENCH_FETCH_ONLY:-}" ] || { basename "$KAFKA_HOME"/libs/kafka_2*.jar .jar | cut -d- -f2; exit; }

cat >"$data/server.properties" <<PROPS
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:$((port + 1))
listeners=PLAINTEXT://127.0.0.1:$port,CONTROLLER://127.0.0.1:$((port + 1))
advertised.listeners=PLAINTEXT://127.0.0.1:$port
inter.broker.listener.name=PLAINTEXT
controller.listener.names=CONTROLLER
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
log.dirs=$data/logs
offsets.topic.replication.factor=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
# What a run wrote is deleted at once, so that all arms use the same memory.
log.segment.delete.delay.ms=0
PROPS
for pair in "$@"; do echo "$pair" >>"$data/server.properties"; done
cat >"$data/log4j2.xml" <<'XML'
<Configuration>
  <Appenders><Console name="err" target="SYSTEM_ERR"><PatternLayout pattern="%d %p %c{1} %m%n"/></Console></Appenders>
  <Loggers><Root level="warn"><AppenderRef ref="err"/></Root></Loggers>
</Configuration>
XML
if [ ! -f "$data/logs/meta.properties" ]; then
    java -Xmx256m -cp "$KAFKA_HOME/libs/*" -Dlog4j2.configurationFile="$data/log4j2.xml" \
        kafka.tools.StorageTool format -c "$data/server.properties" -t bWlsbHJhY2UtYmVuY2gtMQ \
        >"$data/format.log" 2>&1 || { cat "$data/format.log" >&2; exit 1; }
fi
[ -z "${KAFKA_FORMAT_ONLY:-}" ] || exit 0
heap=${KAFKA_HEAP:-1g}
# shellcheck disable=SC2086 # KAFKA_OPTS holds further options of the JVM.
exec java "-Xms$heap" "-Xmx$heap" ${KAFKA_OPTS:-} -server -XX:+UseG1GC -XX:MaxGCPauseMillis=20 \
    -XX:InitiatingHeapOccupancyPercent=35 -XX:+ExplicitGCInvokesConcurrent -Djava.awt.headless=true \
    -cp "$KAFKA_HOME/libs/*" -Dlog4j2.configurationFile="$data/log4j2.xml" \
    kafka.Kafka "$data/server.properties"
