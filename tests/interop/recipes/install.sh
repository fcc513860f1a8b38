#!/usr/bin/env bash
# Installs the programs of docs/RECIPES.md at pinned versions into $INTEROP_CACHE/recipes.
# It needs the Python that .python-version names, Java 25, Maven, Go and micromamba.
#
# usage: install.sh PART...     parts: python collector flink spark clickhouse shippers registry
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cache=$(realpath -m "${INTEROP_CACHE:-$here/../../../target/interop-cache}/recipes")

pypi() { "$cache/python/bin/pip" install --quiet --disable-pip-version-check --no-compile "$@"; }

# maven DIRECTORY ARTIFACT...: copies the artifacts without their dependencies.
maven() {
    local artifact
    for artifact in "${@:2}"; do
        MAVEN_OPTS="${MAVEN_OPTS:-} -XX:TieredStopAtLevel=1" mvn -B -q dependency:copy -Dartifact="$artifact" -DoutputDirectory="$PWD/$1"
    done
}

install_python() {
    "python$(<"$here/../../../.python-version")" -m venv .
    pypi 'confluent-kafka[avro]==2.16.2' pyarrow==27.0.0
}

install_collector() {
    # Without optimization and debug information, the build takes less time.
    local build=('-gcflags=all=-N -l -dwarf=false' '-ldflags=-s -w' -buildvcs=false)
    export CGO_ENABLED=0 GOGC=400
    go run "${build[@]}" go.opentelemetry.io/collector/cmd/builder@v0.165.0 --config "$here/collector.yaml" --skip-compilation
    go build -C source "${build[@]}" -o ../otelcol
}

install_flink() {
    # Flink's scripts allow the Security Manager, which Java 24 and later refuse.
    micromamba create --quiet --yes --prefix "$PWD/java" --channel conda-forge openjdk=21.0.10
    # Only the shell scripts and jars are used, so the wheel for an older Python will do. There is none for this one.
    pypi --no-deps --target . --python-version 3.12 apache-flink==2.3.0
    pypi --no-deps --target libraries apache-flink-libraries==2.3.0
    cp -r libraries/pyflink . && rm -r libraries
    maven pyflink/lib org.apache.flink:flink-sql-connector-kafka:5.1.0-2.3
    # The SQL client needs this part of Flink's distribution, which the Python packages omit.
    maven pyflink/opt org.apache.flink:flink-sql-gateway:2.3.0
}

install_spark() {
    pypi --no-deps --target . pyspark==4.3.0
    maven pyspark/jars org.apache.spark:spark-{sql,token-provider}-kafka-0-10_2.13:4.3.0 \
        org.apache.kafka:kafka-clients:3.9.2 org.apache.commons:commons-pool2:2.13.1
}

# In chDB 26.7 and 26.9 a Kafka table cannot be created, and in 26.12 it starts no consumer. This version has no build
# for Python 3.15.
install_clickhouse() { pypi --no-deps --target . chdb-core==26.1.0; }

install_shippers() {
    INTEROP_CACHE=${cache%/*} "$here/install.sh" clickhouse collector
    INTEROP_CACHE=${cache%/*} "$here/../install.sh" shippers
}

install_registry() {
    maven . io.apicurio:apicurio-registry-app:3.3.3:tar.gz:all
    tar -xf ./*.tar.gz
    rm ./*.tar.gz
}

for part in "$@"; do
    # A part is installed again when its function or its manifest changes.
    stamp=$(declare -f "install_$part") || { echo "unknown part: $part" >&2; exit 2; }
    [ ! -f "$here/$part.yaml" ] || stamp+=$(<"$here/$part.yaml")
    cmp -s "$cache/$part/.installed" <<<"$stamp" && continue
    echo "install: $part" >&2
    rm -rf "${cache:?}/$part"
    mkdir -p "$cache/$part"
    (cd "$cache/$part"; "install_$part")
    echo "$stamp" >"$cache/$part/.installed"
done
