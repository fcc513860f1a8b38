#!/usr/bin/env bash
# Runs a stock client with the flags of Kafka's performance tools, and installs it first if necessary.
#
# usage: run.sh java|librdkafka install|Producer|Consumer [FLAG ...]
# KAFKA_HOME names a directory whose libs/ has kafka-tools 4.2 or later. PYTHON names an interpreter that has
# confluent-kafka. Without them, Maven or pip installs the client into ~/.cache/millrace-bench.
set -euo pipefail
client=$1 role=$2
shift 2
cache=${XDG_CACHE_HOME:-$HOME/.cache}/millrace-bench
kafka_version=4.3.1
confluent_version=2.16.2

# once DIRECTORY FUNCTION: calls the function with the directory, unless an earlier call has succeeded.
once() {
    mkdir -p "$1"
    (
        flock 9
        [ ! -e "$1/.installed" ] || exit 0
        echo "installing the $client client into $1" >&2
        "$2" "$1" >&2
        touch "$1/.installed"
    ) 9>"$1/.lock"
}

install_jars() {
    cat >"$1/pom.xml" <<POM
<project><modelVersion>4.0.0</modelVersion><groupId>millrace.bench</groupId><artifactId>tools</artifactId>
<version>1</version><dependencies><dependency><groupId>org.apache.kafka</groupId><artifactId>kafka-tools</artifactId>
<version>$kafka_version</version></dependency></dependencies></project>
POM
    mvn -B -q -f "$1/pom.xml" dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory="$1/libs"
}

install_wheel() {
    python3 -m venv "$1"
    "$1/bin/pip" install --quiet --disable-pip-version-check "confluent-kafka==$confluent_version"
}

if [ "$client" = java ]; then
    jars=("${KAFKA_HOME:-}"/libs/kafka-tools-[0-9]*.jar)
    if [ ! -e "${jars[0]}" ]; then
        KAFKA_HOME=$cache/kafka-tools-$kafka_version
        once "$KAFKA_HOME" install_jars
    fi
    [ "$role" != install ] || exit 0
    # The locale fixes the format of the numbers in the output.
    exec java -Xmx512m -XX:-UsePerfData -Duser.language=en -Duser.country=US -cp "$KAFKA_HOME/libs/*" \
        "org.apache.kafka.tools.${role}Performance" "$@"
fi
if [ -z "${PYTHON:-}" ]; then
    once "$cache/confluent-kafka-$confluent_version" install_wheel
    PYTHON=$cache/confluent-kafka-$confluent_version/bin/python
fi
[ "$role" != install ] || exec "$PYTHON" -c 'import confluent_kafka'
exec "$PYTHON" -u "$(dirname "$0")/librdkafka.py" "$role" "$@"
