# Every acknowledgement waits for an fsync.
# The client settings equal those of the OpenMessaging Benchmark's kafka-sync profile.
name: Millrace-sync
driverClass: io.openmessaging.benchmark.driver.kafka.KafkaBenchmarkDriver
replicationFactor: 3
# With `true`, some versions of the driver delete every topic of the cluster.
reset: false
commonConfig: |
  bootstrap.servers=localhost:9092
topicConfig: |
  min.insync.replicas=2
  flush.messages=1
  flush.ms=0
producerConfig: |
  acks=all
  linger.ms=1
  batch.size=131072
consumerConfig: |
  auto.offset.reset=earliest
  enable.auto.commit=false
