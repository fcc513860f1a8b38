#!/usr/bin/env bash
# Fetches Apache Kafka's jars (broker, clients, command-line tools, Connect with its file connectors,
# Streams) through Maven.
#
# usage: install.sh
# The jars go to $KAFKA_HOME/libs; without KAFKA_HOME to target/interop-cache/kafka.
# Needs Java 25 and mvn. Running it again when the jars are there does nothing; jars that something else
# put there, such as a downloaded release, are taken as they are.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/env.sh"

dependency() { echo "    <dependency><groupId>$1</groupId><artifactId>$2</artifactId><version>$3</version></dependency>"; }
pom=$(
    cat <<POM
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>millrace.interop</groupId>
  <artifactId>kafka</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <dependencies>
$(for artifact in $INTEROP_ARTIFACTS; do
    dependency org.apache.kafka $artifact "$KAFKA_VERSION"
done)
$(for artifact in log4j-core log4j-slf4j-impl; do
    dependency org.apache.logging.log4j $artifact "$LOG4J_VERSION"
done)
  </dependencies>
</project>
POM
)
# The stamp holds what is installed, so that a longer list is fetched where an older one is there.
stamp=$KAFKA_HOME/libs/.installed-$KAFKA_VERSION
[ -f "$stamp" ] && [ "$(cat "$stamp")" = "$pom" ] && exit 0
foreign() {
    ! ls "$KAFKA_HOME"/libs/.installed-* >/dev/null 2>&1 &&
        [ -f "$KAFKA_HOME/libs/kafka-clients-$KAFKA_VERSION.jar" ]
}
foreign && exit 0

mkdir -p "$KAFKA_HOME"
exec 9>"$KAFKA_HOME/.lock"
flock 9
[ -f "$stamp" ] && [ "$(cat "$stamp")" = "$pom" ] && exit 0
echo "$pom" >"$KAFKA_HOME/pom.xml"
# Aside first: nothing takes a half of the jars for all of them.
part=$KAFKA_HOME/libs.part
rm -rf "$part"
mvn -B -q -f "$KAFKA_HOME/pom.xml" dependency:copy-dependencies \
    -DincludeScope=runtime -DoutputDirectory="$part"
echo "$pom" >"$part/${stamp##*/}"
if [ -f "$stamp" ]; then
    # Jars of the same version stay: something may be running from them.
    cp -n "$part"/*.jar "$KAFKA_HOME/libs/"
    # Two versions of Log4j cannot share a class path.
    find "$KAFKA_HOME/libs" -name 'log4j-*.jar' ! -name "*-$LOG4J_VERSION.jar" -delete
    mv "$part/${stamp##*/}" "$stamp"
    rm -rf "$part"
else
    rm -rf "$KAFKA_HOME/libs"
    mv "$part" "$KAFKA_HOME/libs"
fi
