apiVersion: v2
name: raftlookupd
description: A replicated, persistent nsqlookupd. Replaces the nsqlookupds of NSQ's chart.
type: application
version: 0.21.0
appVersion: 0.21.0
kubeVersion: ">=1.25.0-0"
