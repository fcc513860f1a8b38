# An idempotent producer with one request in flight.
# The client settings equal those of the OpenMessaging Benchmark's kafka-exactly-once profile.
name: Millrace-exactly-once
driverClass: io.openmessaging.benchmark.driver.kafka.KafkaBenchmarkDriver
replicationFactor: 3
# With `true`, some versions of the driver delete every topic of the cluster.
reset: false
commonConfig: |
  bootstrap.servers=localhost:9092
topicConfig: |
  min.insync.replicas=2
producerConfig: |
  acks=all
  linger.ms=1
  batch.size=131072
  enable.idempotence=true
  max.in.flight.requests.per.connection=1
  retries=2147483647
consumerConfig: |
  auto.offset.reset=earliest
  enable.auto.commit=false
