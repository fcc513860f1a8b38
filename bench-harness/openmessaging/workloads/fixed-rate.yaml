# Latency at about 50 MB/s.
name: fixed-rate
topics: 1
partitionsPerTopic: 16
producersPerTopic: 1
producerRate: 50000
subscriptionsPerTopic: 1
consumerPerSubscription: 1
consumerBacklogSizeGB: 0
messageSize: 1024
# This file is part of the OpenMessaging Benchmark.
payloadFile: payload/payload-1Kb.data
testDurationMinutes: 5
