# Shared settings of the Kafka scripts; sourced, never run.
#
# KAFKA_HOME     where the jars are (default: target/interop-cache/kafka of this repository)
# KAFKA_VERSION  the version that is the yardstick; the recorded corpus belongs to it
# KAFKA_NEXT     a newer one, whose nodes move to Millrace and back, too
kafka_scripts=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
INTEROP_CACHE=${INTEROP_CACHE:-$(cd "$kafka_scripts/../../.." && pwd)/target/interop-cache}
KAFKA_HOME=${KAFKA_HOME:-$INTEROP_CACHE/kafka}
KAFKA_VERSION=${KAFKA_VERSION:-4.3.1}
KAFKA_NEXT=${KAFKA_NEXT:-4.4.0}
# The artifacts that are fetched; a newer release may not have Connect's yet.
INTEROP_ARTIFACTS=${INTEROP_ARTIFACTS:-kafka_2.13 kafka-tools connect-file connect-mirror kafka-streams}
LOG4J_VERSION=${LOG4J_VERSION:-2.26.1}
# Clients of other years, and what applications put on top of them; see install.sh.
OLD_JAVA_VERSIONS=${OLD_JAVA_VERSIONS:-2.1.1 2.8.2 3.7.2}
TELEGRAF_VERSION=${TELEGRAF_VERSION:-v1.41.0}
FRAMEWORKS="org.apache.kafka:kafka-clients:$KAFKA_NEXT org.springframework.kafka:spring-kafka:4.2.1
    io.projectreactor.kafka:reactor-kafka:1.3.25 io.vertx:vertx-kafka-client:5.2.5
    com.github.danielwegener:logback-kafka-appender:0.2.0-RC2 ch.qos.logback:logback-classic:1.6.10
    org.slf4j:slf4j-api:2.0.20 org.apache.logging.log4j:log4j-core:$LOG4J_VERSION"
FLINK=${FLINK:-org.apache.flink:flink-connector-kafka:5.0.0-2.2 org.apache.flink:flink-clients:2.2.1
    org.apache.flink:flink-connector-base:2.2.1 org.slf4j:slf4j-simple:1.7.36}
