# The highest sustainable rate, which the benchmark searches for when producerRate is 0.
name: max-rate
topics: 1
partitionsPerTopic: 100
producersPerTopic: 4
producerRate: 0
subscriptionsPerTopic: 1
consumerPerSubscription: 4
consumerBacklogSizeGB: 0
messageSize: 1024
# This file is part of the OpenMessaging Benchmark.
payloadFile: payload/payload-1Kb.data
testDurationMinutes: 5
