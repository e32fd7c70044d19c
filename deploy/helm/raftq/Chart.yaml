apiVersion: v2
name: raftq
description: A Raft-replicated queue, with an optional SQS gateway
type: application
version: 0.10.0
appVersion: 0.10.0
kubeVersion: ">=1.27.0-0"
