# One Prometheus scrapes once a minute, and watches several clusters with the same job name and the same instance names.
# Each alert must fire for the namespace that has the fault, and for no other.
# promtool test rules deploy/prometheus/alerts_shared_test.yml
rule_files:
  - alerts.yml

# Prometheus does not evaluate its rules at the moment of a scrape, when a range would contain one more sample.
evaluation_interval: 59s

tests:
  - interval: 1m
    name: Clusters neither silence nor raise each other's alerts
    input_series:
      # "staging" is healthy, and busy enough to hide the others in a sum.
      - series: 'up{job="raftlookupd",namespace="staging",instance="a"}'
        values: '1x20'
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",namespace="staging",instance="a"}'
        values: '1x20'
      - series: 'nsqlookup_failure_tolerance{job="raftlookupd",namespace="staging",instance="a"}'
        values: '1x20'
      - series: 'nsqlookup_members{job="raftlookupd",namespace="staging",instance="a",role="voter"}'
        values: '3x20'
      - series: 'nsqlookup_nsqd_sessions{job="raftlookupd",namespace="staging",instance="a"}'
        values: '1000x20'
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",namespace="staging",instance="a",le="0.1"}'
        values: '0+100000x20'
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",namespace="staging",instance="a",le="1.0"}'
        values: '0+100000x20'
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",namespace="staging",instance="a",le="+Inf"}'
        values: '0+100000x20'
      - series: 'nsqlookup_raft_commit_duration_seconds_bucket{job="raftlookupd",namespace="staging",instance="a",le="0.1"}'
        values: '0+100000x20'
      - series: 'nsqlookup_raft_commit_duration_seconds_bucket{job="raftlookupd",namespace="staging",instance="a",le="1.0"}'
        values: '0+100000x20'
      - series: 'nsqlookup_raft_commit_duration_seconds_bucket{job="raftlookupd",namespace="staging",instance="a",le="+Inf"}'
        values: '0+100000x20'
      # "single" has one member, so it is not expected to tolerate a failure.
      - series: 'nsqlookup_failure_tolerance{job="raftlookupd",namespace="single",instance="a"}'
        values: '0x20'
      - series: 'nsqlookup_members{job="raftlookupd",namespace="single",instance="a",role="voter"}'
        values: '1x20'
      # The members of "down" do not respond, and those of "gone" are no longer discovered.
      - series: 'up{job="raftlookupd",namespace="down",instance="a"}'
        values: '0x20'
      - series: 'up{job="raftlookupd",namespace="gone",instance="a"}'
        values: '1x5 stale'
      # "split" has no leader, which explains its failed reads and its outdated registry.
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",namespace="split",instance="a"}'
        values: '0x20'
      - series: 'nsqlookup_reads_total{job="raftlookupd",namespace="split",instance="a",consistency="degraded"}'
        values: '0+5x20'
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="split",instance="a",type="reads_fail"}'
        values: '1x20'
      - series: 'nsqlookup_channel_gaps{job="raftlookupd",namespace="split",instance="a",state="running"}'
        values: '1x20'
      - series: 'nsqlookup_stranded_nsqds{job="raftlookupd",namespace="split",instance="a",member="b"}'
        values: '1x20'
      - series: 'nsqlookup_declarations_missing{job="raftlookupd",namespace="split",instance="a"}'
        values: '1x20'
      # "live" has a leader, and every other fault.
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",namespace="live",instance="a"}'
        values: '1x20'
      - series: 'nsqlookup_failure_tolerance{job="raftlookupd",namespace="live",instance="a"}'
        values: '0x20'
      - series: 'nsqlookup_members{job="raftlookupd",namespace="live",instance="a",role="voter"}'
        values: '3x20'
      - series: 'nsqlookup_nsqd_sessions{job="raftlookupd",namespace="live",instance="a"}'
        values: '10x12 1x7'
      - series: 'nsqlookup_raft_leader_changes_total{job="raftlookupd",namespace="live",instance="a"}'
        values: '0+1x20'
      - series: 'nsqlookup_raft_proposals_total{job="raftlookupd",namespace="live",instance="a",result="unknown"}'
        values: '0+60x20'
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",namespace="live",instance="a",le="0.1"}'
        values: '0x20'
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",namespace="live",instance="a",le="1.0"}'
        values: '0+10x20'
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",namespace="live",instance="a",le="+Inf"}'
        values: '0+10x20'
      - series: 'nsqlookup_raft_commit_duration_seconds_bucket{job="raftlookupd",namespace="live",instance="a",le="0.1"}'
        values: '0x20'
      - series: 'nsqlookup_raft_commit_duration_seconds_bucket{job="raftlookupd",namespace="live",instance="a",le="1.0"}'
        values: '0+10x20'
      - series: 'nsqlookup_raft_commit_duration_seconds_bucket{job="raftlookupd",namespace="live",instance="a",le="+Inf"}'
        values: '0+10x20'
      - series: 'nsqlookup_peer_link_broken{job="raftlookupd",namespace="live",instance="a",peer="b"}'
        values: '1x20'
      - series: 'nsqlookup_peer_lag_entries{job="raftlookupd",namespace="live",instance="a",peer="b"}'
        values: '20000x20'
      - series: 'nsqlookup_security_settings_differ{job="raftlookupd",namespace="live",instance="a",member="b"}'
        values: '1x20'
      - series: 'nsqlookup_disk_free_bytes{job="raftlookupd",namespace="live",instance="a"}'
        values: '1000x20'
      - series: 'nsqlookup_scrub_damage_total{job="raftlookupd",namespace="live",instance="a"}'
        values: '0x9 1x10'
      - series: 'nsqlookup_storage_errors_total{job="raftlookupd",namespace="live",instance="a"}'
        values: '0x9 1x10'
      - series: 'nsqlookup_stranded_nsqds{job="raftlookupd",namespace="live",instance="a",member="b"}'
        values: '1x20'
      - series: 'nsqlookup_declarations_missing{job="raftlookupd",namespace="live",instance="a"}'
        values: '1x20'
      - series: 'nsqlookup_channel_gaps{job="raftlookupd",namespace="live",instance="a",state="running"}'
        values: '1x20'
      - series: 'nsqlookup_channel_repair_unreachable_nsqds{job="raftlookupd",namespace="live",instance="a"}'
        values: '1x20'
      - series: 'nsqlookup_channel_repair_paused_topics{job="raftlookupd",namespace="live",instance="a"}'
        values: '1x20'
      - series: 'nsqlookup_certificate_expiry_timestamp_seconds{job="raftlookupd",namespace="live",instance="a"}'
        values: '86400x20'
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="live",instance="a",type="writes_fail"}'
        values: '1x20'
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="live",instance="a",type="forked"}'
        values: '1x20'
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="live",instance="a",type="writes_slow"}'
        values: '1x20'
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="live",instance="a",type="disk_hangs"}'
        values: '1x20'
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="live",instance="a",type="no_space"}'
        values: '1x20'
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="live",instance="a",type="state_differs"}'
        values: '1x20'
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="live",instance="a",type="settings_differ"}'
        values: '1x20'
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="live",instance="a",type="backups_fail"}'
        values: '1x20'
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="live",instance="a",type="file_unusable"}'
        values: '1x20'
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="live",instance="a",type="name_unresolved"}'
        values: '1x20'
      - series: 'process_start_time_seconds{job="raftlookupd",namespace="live",instance="a"}'
        values: '0+60x20'
    promql_expr_test:
      - expr: count by (namespace, alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{namespace="down",alertname="RaftlookupdAllMembersDown"}', value: 1 }
          - { labels: '{namespace="down",alertname="RaftlookupdMemberDown"}', value: 1 }
          - { labels: '{namespace="gone",alertname="RaftlookupdTargetsMissing"}', value: 1 }
          - { labels: '{namespace="split",alertname="RaftlookupdNoLeader"}', value: 1 }
          - { labels: '{namespace="split",alertname="RaftlookupdReadsDegraded"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdMemberRestarts"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdNoFailureTolerance"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdSelfCheckFails"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdLinkBroken"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdHistoryForked"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdLeaderChanges"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdFailedProposals"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdSlowDisk"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdSlowCommits"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdWritesSlow"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdDiskHangs"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdDiskLow"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdReadOnly"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdDamageFound"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdDiskErrors"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdStateDiffers"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdSettingsDiffer"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdSecuritySettingsDiffer"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdMemberBehind"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdSessionsDropped"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdNsqdsStranded"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdDeclaredNameMissing"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdBackupsFail"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdFileUnusable"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdAlarm"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdChannelGap"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdRepairsFail"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdTopicLeftPaused"}', value: 1 }
          - { labels: '{namespace="live",alertname="RaftlookupdCertificateExpires"}', value: 1 }
    alert_rule_test:
      - eval_time: 20m
        alertname: RaftlookupdAllMembersDown
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
              namespace: down
            exp_annotations:
              summary: "No member of down/raftlookupd responds"
              runbook: docs/monitoring.md#raftlookupdallmembersdown

  - interval: 1m
    name: A failed self-check fires although every second scrape finds the member without a leader
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",namespace="live",instance="a",type="writes_fail"}'
        values: '1x10'
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",namespace="live",instance="a"}'
        values: '1 0 1 0 1 0 1 0 1 0 1'
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",namespace="live",instance="b"}'
        values: '1x10'
    promql_expr_test:
      - expr: group by (namespace) (max_over_time(ALERTS{alertstate="firing",alertname="RaftlookupdSelfCheckFails"}[10m]))
        eval_time: 10m
        exp_samples:
          - { labels: '{namespace="live"}', value: 1 }
