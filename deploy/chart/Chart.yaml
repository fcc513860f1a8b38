apiVersion: v2
name: millrace
description: A log broker that speaks the Apache Kafka protocol
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.27.0-0"
