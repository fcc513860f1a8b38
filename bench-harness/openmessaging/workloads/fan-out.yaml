# Three consumer groups read every record.
name: fan-out
topics: 1
partitionsPerTopic: 16
producersPerTopic: 2
producerRate: 20000
subscriptionsPerTopic: 3
consumerPerSubscription: 2
consumerBacklogSizeGB: 0
messageSize: 1024
# This file is part of the OpenMessaging Benchmark.
payloadFile: payload/payload-1Kb.data
testDurationMinutes: 5
