apiVersion: v2
name: raftlookupd
description: A replicated, persistent nsqlookupd. Replaces the nsqlookupds of NSQ's chart.
type: application
version: 0.16.1
appVersion: 0.16.1
kubeVersion: ">=1.25.0-0"
