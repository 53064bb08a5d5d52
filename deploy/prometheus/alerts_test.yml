# Each alert once quiet, although something is happening, and once firing.
# promtool test rules deploy/prometheus/alerts_test.yml
rule_files:
  - alerts.yml

evaluation_interval: 30s

tests:
  - interval: 30s
    name: RaftlookupdAllMembersDown
    input_series:
      - series: 'up{job="raftlookupd",instance="a:4161"}'
        values: '0x20'
      - series: 'up{job="raftlookupd",instance="b:4161"}'
        values: '1x7 0x12'
      - series: 'up{job="raftlookupd-other",instance="c:4161"}'
        values: '1x20'
      - series: 'up{job="nsqd",instance="d:9117"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 4m30s
        alertname: RaftlookupdAllMembersDown
        exp_alerts: []
      - eval_time: 5m
        alertname: RaftlookupdAllMembersDown
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
            exp_annotations:
              summary: "No member of raftlookupd responds"
              runbook: docs/monitoring.md#raftlookupdallmembersdown
      - eval_time: 5m
        alertname: RaftlookupdTargetsMissing
        exp_alerts: []

  - interval: 30s
    name: RaftlookupdTargetsMissing for one of two clusters
    input_series:
      - series: 'up{job="raftlookupd",instance="a:4161"}'
        values: '1x1 stale'
      - series: 'up{job="raftlookupd",instance="b:4161"}'
        values: '1x7 stale'
      # The cluster returns with a new address.
      - series: 'up{job="raftlookupd",instance="c:4161"}'
        values: '_x16 1x4'
      - series: 'up{job="raftlookupd-other",instance="d:4161"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 4m30s
        alertname: RaftlookupdTargetsMissing
        exp_alerts: []
      - eval_time: 5m
        alertname: RaftlookupdTargetsMissing
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
            exp_annotations:
              summary: "Prometheus finds no members of raftlookupd"
              runbook: docs/monitoring.md#raftlookupdtargetsmissing
      - eval_time: 8m
        alertname: RaftlookupdTargetsMissing
        exp_alerts: []

  - interval: 30s
    name: RaftlookupdTargetsMissing for the only cluster
    input_series:
      - series: 'up{job="raftlookupd",instance="a:4161"}'
        values: '1x7 stale'
    alert_rule_test:
      - eval_time: 5m
        alertname: RaftlookupdTargetsMissing
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
            exp_annotations:
              summary: "Prometheus finds no members of raftlookupd"
              runbook: docs/monitoring.md#raftlookupdtargetsmissing

  - interval: 30s
    name: RaftlookupdTargetsMissing without any history
    input_series:
      - series: 'up{job="nsqd",instance="d:9117"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 30s
        alertname: RaftlookupdTargetsMissing
        exp_alerts: []
      - eval_time: 1m
        alertname: RaftlookupdTargetsMissing
        exp_alerts:
          - exp_labels:
              severity: critical
            exp_annotations:
              summary: "Prometheus finds no members of any raftlookupd cluster"
              runbook: docs/monitoring.md#raftlookupdtargetsmissing

  - interval: 30s
    name: RaftlookupdMemberDown
    input_series:
      - series: 'up{job="raftlookupd",instance="a:4161"}'
        values: '1x20'
      - series: 'up{job="raftlookupd",instance="b:4161"}'
        values: '1x4 0x16'
    alert_rule_test:
      - eval_time: 4m
        alertname: RaftlookupdMemberDown
        exp_alerts: []
      - eval_time: 5m
        alertname: RaftlookupdMemberDown
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: b:4161
            exp_annotations:
              summary: "b:4161 does not respond"
              runbook: docs/monitoring.md#raftlookupdmemberdown

  - interval: 1m
    name: RaftlookupdMemberRestarts
    input_series:
      # This member crashes every ten minutes, and some scrapes find it down.
      - series: 'process_start_time_seconds{job="raftlookupd",instance="a:4161"}'
        values: '0x8 stale 600x9 1200x8 stale 1800x9 2400x70'
      # An upgrade, a rollback and a second upgrade.
      - series: 'process_start_time_seconds{job="raftlookupd",instance="b:4161"}'
        values: '0x4 300x4 600x4 900x95'
      - series: 'process_start_time_seconds{job="nsqd",instance="d:9117"}'
        values: '0+60x110'
    alert_rule_test:
      - eval_time: 39m
        alertname: RaftlookupdMemberRestarts
        exp_alerts: []
      - eval_time: 41m
        alertname: RaftlookupdMemberRestarts
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
            exp_annotations:
              summary: "a:4161 has restarted at least 4 times in an hour"
              runbook: docs/monitoring.md#raftlookupdmemberrestarts
      - eval_time: 75m
        alertname: RaftlookupdMemberRestarts
        exp_alerts: []

  - interval: 30s
    name: RaftlookupdNoLeader
    input_series:
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",instance="a:4161"}'
        values: '1x4 0x16'
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",instance="b:4161"}'
        values: '0x4 1x4 0x12'
    alert_rule_test:
      - eval_time: 4m
        alertname: RaftlookupdNoLeader
        exp_alerts: []
      - eval_time: 5m30s
        alertname: RaftlookupdNoLeader
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
            exp_annotations:
              summary: "raftlookupd has no leader with a quorum: registrations wait, lookups may be stale"
              runbook: docs/monitoring.md#raftlookupdnoleader

  - interval: 30s
    name: RaftlookupdNoFailureTolerance
    input_series:
      - series: 'nsqlookup_failure_tolerance{job="raftlookupd",instance="a:4161"}'
        values: '1x4 0x20'
      - series: 'nsqlookup_members{job="raftlookupd",instance="a:4161",role="voter"}'
        values: '3x24'
      - series: 'nsqlookup_failure_tolerance{job="raftlookupd-alone",instance="c:4161"}'
        values: '0x24'
      - series: 'nsqlookup_members{job="raftlookupd-alone",instance="c:4161",role="voter"}'
        values: '1x24'
    alert_rule_test:
      - eval_time: 7m
        alertname: RaftlookupdNoFailureTolerance
        exp_alerts: []
      - eval_time: 8m
        alertname: RaftlookupdNoFailureTolerance
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
            exp_annotations:
              summary: "raftlookupd will lose its quorum if one more member fails"
              runbook: docs/monitoring.md#raftlookupdnofailuretolerance

  - interval: 30s
    name: RaftlookupdLeaderChanges
    input_series:
      - series: 'nsqlookup_raft_leader_changes_total{job="raftlookupd",instance="a:4161"}'
        values: '1x30 2x30 3+1x6 9x30'
    alert_rule_test:
      - eval_time: 25m
        alertname: RaftlookupdLeaderChanges
        exp_alerts: []
      - eval_time: 33m
        alertname: RaftlookupdLeaderChanges
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
            exp_annotations:
              summary: "raftlookupd changed its leader 5 times in 15 minutes"
              runbook: docs/monitoring.md#raftlookupdleaderchanges

  - interval: 30s
    name: RaftlookupdFailedProposals
    input_series:
      - series: 'nsqlookup_raft_proposals_total{job="raftlookupd",instance="a:4161",result="committed"}'
        values: '0+60x100'
      - series: 'nsqlookup_raft_proposals_total{job="raftlookupd",instance="a:4161",result="unknown"}'
        values: '0x20 0+30x80'
    alert_rule_test:
      - eval_time: 15m
        alertname: RaftlookupdFailedProposals
        exp_alerts: []
      - eval_time: 30m
        alertname: RaftlookupdFailedProposals
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
            exp_annotations:
              summary: "raftlookupd fails to commit 1 proposals per second"
              runbook: docs/monitoring.md#raftlookupdfailedproposals

  - interval: 30s
    name: RaftlookupdSlowDisk
    input_series:
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",instance="a:4161",le="0.01"}'
        values: '0+100x60'
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",instance="a:4161",le="1.0"}'
        values: '0+100x60'
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",instance="a:4161",le="+Inf"}'
        values: '0+100x60'
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",instance="b:4161",le="0.01"}'
        values: '0+0x60'
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",instance="b:4161",le="1.0"}'
        values: '0+100x60'
      - series: 'nsqlookup_raft_log_sync_duration_seconds_bucket{job="raftlookupd",instance="b:4161",le="+Inf"}'
        values: '0+100x60'
    alert_rule_test:
      - eval_time: 9m
        alertname: RaftlookupdSlowDisk
        exp_alerts: []
      - eval_time: 15m
        alertname: RaftlookupdSlowDisk
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: b:4161
            exp_annotations:
              summary: "Disk syncs at b:4161 take 990.1ms"
              runbook: docs/monitoring.md#raftlookupdslowdisk

  - interval: 30s
    name: RaftlookupdSlowCommits
    input_series:
      - series: 'nsqlookup_raft_commit_duration_seconds_bucket{job="raftlookupd",instance="a:4161",le="0.25"}'
        values: '0+0x60'
      - series: 'nsqlookup_raft_commit_duration_seconds_bucket{job="raftlookupd",instance="a:4161",le="0.5"}'
        values: '0+100x60'
      - series: 'nsqlookup_raft_commit_duration_seconds_bucket{job="raftlookupd",instance="a:4161",le="+Inf"}'
        values: '0+100x60'
    alert_rule_test:
      - eval_time: 9m
        alertname: RaftlookupdSlowCommits
        exp_alerts: []
      - eval_time: 15m
        alertname: RaftlookupdSlowCommits
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
            exp_annotations:
              summary: "Commits in raftlookupd take 497.5ms"
              runbook: docs/monitoring.md#raftlookupdslowcommits

  - interval: 30s
    name: RaftlookupdWritesSlow
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="writes_slow"}'
        values: '0x4 1x10'
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="b:4161",type="writes_slow"}'
        values: '0x4 1 0x9'
    alert_rule_test:
      - eval_time: 2m
        alertname: RaftlookupdWritesSlow
        exp_alerts: []
      - eval_time: 4m
        alertname: RaftlookupdWritesSlow
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
              instance: a:4161
            exp_annotations:
              summary: "Registrations at a:4161 are not committed in time"
              runbook: docs/monitoring.md#raftlookupdwritesslow

  - interval: 30s
    name: RaftlookupdDiskHangs
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="disk_hangs"}'
        values: '0x4 1x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: RaftlookupdDiskHangs
        exp_alerts: []
      - eval_time: 4m
        alertname: RaftlookupdDiskHangs
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
              instance: a:4161
              type: disk_hangs
            exp_annotations:
              summary: "A disk sync at a:4161 does not finish"
              runbook: docs/monitoring.md#raftlookupddiskhangs

  - interval: 30s
    name: RaftlookupdDiskLow
    input_series:
      - series: 'nsqlookup_disk_free_bytes{job="raftlookupd",instance="a:4161"}'
        values: '1000000000x4 268435456x30'
    alert_rule_test:
      - eval_time: 7m
        alertname: RaftlookupdDiskLow
        exp_alerts: []
      - eval_time: 9m
        alertname: RaftlookupdDiskLow
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
            exp_annotations:
              summary: "The disk of a:4161 has 256MiB free"
              runbook: docs/monitoring.md#raftlookupddisklow

  - interval: 30s
    name: RaftlookupdReadOnly
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="no_space"}'
        values: '0x4 1x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: RaftlookupdReadOnly
        exp_alerts: []
      - eval_time: 4m
        alertname: RaftlookupdReadOnly
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
              instance: a:4161
            exp_annotations:
              summary: "a:4161 refuses writes because its disk or memory is almost full"
              runbook: docs/monitoring.md#raftlookupdreadonly

  - interval: 30s
    name: RaftlookupdDamageFound
    input_series:
      - series: 'nsqlookup_scrub_damage_total{job="raftlookupd",instance="a:4161",part="log"}'
        values: '0x10 1x30'
      - series: 'nsqlookup_scrub_damage_total{job="raftlookupd",instance="b:4161",part="log"}'
        values: '4x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: RaftlookupdDamageFound
        exp_alerts: []
      - eval_time: 6m
        alertname: RaftlookupdDamageFound
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
            exp_annotations:
              summary: "The disk of a:4161 had damaged files, which the member has replaced"
              runbook: docs/monitoring.md#raftlookupddamagefound

  - interval: 30s
    name: RaftlookupdDiskErrors
    input_series:
      - series: 'nsqlookup_storage_errors_total{job="raftlookupd",instance="a:4161",op="read"}'
        values: '0x10 2x30'
      - series: 'nsqlookup_storage_errors_total{job="raftlookupd",instance="b:4161",op="sync"}'
        values: '4x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: RaftlookupdDiskErrors
        exp_alerts: []
      - eval_time: 6m
        alertname: RaftlookupdDiskErrors
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
            exp_annotations:
              summary: "The disk of a:4161 reports errors"
              runbook: docs/monitoring.md#raftlookupddiskerrors

  - interval: 30s
    name: RaftlookupdStateDiffers
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="state_differs"}'
        values: '0x4 1x10'
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="no_space"}'
        values: '1x14'
    alert_rule_test:
      - eval_time: 2m
        alertname: RaftlookupdStateDiffers
        exp_alerts: []
      - eval_time: 3m
        alertname: RaftlookupdStateDiffers
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
              instance: a:4161
              type: state_differs
            exp_annotations:
              summary: "a:4161 does not have the same registry as another member"
              runbook: docs/monitoring.md#raftlookupdstatediffers

  - interval: 1m
    name: RaftlookupdSettingsDiffer
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="settings_differ"}'
        values: '0x4 1x20'
    alert_rule_test:
      - eval_time: 14m
        alertname: RaftlookupdSettingsDiffer
        exp_alerts: []
      - eval_time: 15m
        alertname: RaftlookupdSettingsDiffer
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
              type: settings_differ
            exp_annotations:
              summary: "a:4161 does not have the same settings as another member"
              runbook: docs/monitoring.md#raftlookupdsettingsdiffer

  - interval: 1m
    name: RaftlookupdSecuritySettingsDiffer
    input_series:
      - series: 'nsqlookup_security_settings_differ{job="raftlookupd",instance="a:4161",member="a"}'
        values: '0x24'
      - series: 'nsqlookup_security_settings_differ{job="raftlookupd",instance="a:4161",member="d"}'
        values: '0x4 1x20'
      - series: 'nsqlookup_security_settings_differ{job="raftlookupd",instance="b:4161",member="d"}'
        values: '0x4 1x20'
    alert_rule_test:
      - eval_time: 19m
        alertname: RaftlookupdSecuritySettingsDiffer
        exp_alerts: []
      - eval_time: 20m
        alertname: RaftlookupdSecuritySettingsDiffer
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              member: d
            exp_annotations:
              summary: "d does not have the same security settings as the other members"
              runbook: docs/monitoring.md#raftlookupdsecuritysettingsdiffer

  - interval: 30s
    name: RaftlookupdMemberBehind
    input_series:
      - series: 'nsqlookup_peer_lag_entries{job="raftlookupd",instance="a:4161",peer="b"}'
        values: '7x4 20000x20'
      - series: 'nsqlookup_peer_lag_entries{job="raftlookupd",instance="a:4161",peer="c"}'
        values: '7x24'
    alert_rule_test:
      - eval_time: 7m
        alertname: RaftlookupdMemberBehind
        exp_alerts: []
      - eval_time: 8m
        alertname: RaftlookupdMemberBehind
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              peer: b
            exp_annotations:
              summary: "b is behind by 20k log entries"
              runbook: docs/monitoring.md#raftlookupdmemberbehind

  - interval: 30s
    name: RaftlookupdSessionsDropped
    input_series:
      - series: 'nsqlookup_nsqd_sessions{job="raftlookupd",instance="a:4161"}'
        values: '10x30 2x30'
      - series: 'nsqlookup_nsqd_sessions{job="raftlookupd",instance="b:4161"}'
        values: '10x30 3x30'
    alert_rule_test:
      - eval_time: 15m
        alertname: RaftlookupdSessionsDropped
        exp_alerts: []
      - eval_time: 18m
        alertname: RaftlookupdSessionsDropped
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
            exp_annotations:
              summary: "raftlookupd has lost more than half of its nsqd connections"
              runbook: docs/monitoring.md#raftlookupdsessionsdropped

  - interval: 30s
    name: RaftlookupdBackupsFail
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="backups_fail"}'
        values: '0x4 1x20'
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftlookupdBackupsFail
        exp_alerts: []
      - eval_time: 8m
        alertname: RaftlookupdBackupsFail
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
              type: backups_fail
            exp_annotations:
              summary: "a:4161 cannot write scheduled backups"
              runbook: docs/monitoring.md#raftlookupdbackupsfail

  - interval: 30s
    name: RaftlookupdReadsDegraded
    input_series:
      - series: 'nsqlookup_reads_total{job="raftlookupd",instance="a:4161",consistency="degraded"}'
        values: '0x4 10+10x20'
    alert_rule_test:
      - eval_time: 4m
        alertname: RaftlookupdReadsDegraded
        exp_alerts: []
      - eval_time: 7m
        alertname: RaftlookupdReadsDegraded
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
              instance: a:4161
            exp_annotations:
              summary: "a:4161 serves stale lookups because it reaches no quorum"
              runbook: docs/monitoring.md#raftlookupdreadsdegraded

  - interval: 15s
    name: A minute of stale lookups does not fire
    input_series:
      - series: 'nsqlookup_reads_total{job="raftlookupd",instance="a:4161",consistency="degraded"}'
        values: '0x11 1+1x3 4x24'
    promql_expr_test:
      - expr: max_over_time(ALERTS{alertstate="firing",alertname="RaftlookupdReadsDegraded"}[10m])
        eval_time: 10m
        exp_samples: []

  - interval: 30s
    name: RaftlookupdSelfCheckFails
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="reads_fail"}'
        values: '0x4 1x20'
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftlookupdSelfCheckFails
        exp_alerts: []
      - eval_time: 5m
        alertname: RaftlookupdSelfCheckFails
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
              instance: a:4161
              type: reads_fail
            exp_annotations:
              summary: "Reads or writes fail at a:4161, although it has a leader"
              runbook: docs/monitoring.md#raftlookupdselfcheckfails

  - interval: 30s
    name: RaftlookupdLinkBroken
    input_series:
      - series: 'nsqlookup_peer_link_broken{job="raftlookupd",instance="a:4161",peer="b"}'
        values: '0x4 1x20'
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftlookupdLinkBroken
        exp_alerts: []
      - eval_time: 8m
        alertname: RaftlookupdLinkBroken
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
              peer: b
            exp_annotations:
              summary: "a:4161 cannot open a new connection to b, or is too far away from it"
              runbook: docs/monitoring.md#raftlookupdlinkbroken

  - interval: 30s
    name: RaftlookupdLinkBroken is silent about a member that is down
    input_series:
      - series: 'nsqlookup_peer_link_broken{job="raftlookupd",instance="a:4161",peer="b"}'
        values: '1x20'
      - series: 'up{job="raftlookupd",instance="b:4161"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 8m
        alertname: RaftlookupdLinkBroken
        exp_alerts: []

  - interval: 30s
    name: RaftlookupdHistoryForked
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="forked"}'
        values: '0x4 1x20'
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftlookupdHistoryForked
        exp_alerts: []
      - eval_time: 4m
        alertname: RaftlookupdHistoryForked
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
              instance: a:4161
              type: forked
            exp_annotations:
              summary: "a:4161 conflicts with a peer, because a member was started on an old copy"
              runbook: docs/monitoring.md#raftlookupdhistoryforked

  - interval: 30s
    name: RaftlookupdFileUnusable
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="file_unusable"}'
        values: '0x4 1x20'
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftlookupdFileUnusable
        exp_alerts: []
      - eval_time: 8m
        alertname: RaftlookupdFileUnusable
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
              type: file_unusable
            exp_annotations:
              summary: "a:4161 cannot use a changed file, and would not start again"
              runbook: docs/monitoring.md#raftlookupdfileunusable

  - interval: 30s
    name: RaftlookupdAlarm
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="name_unresolved"}'
        values: '0x4 1x20'
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftlookupdAlarm
        exp_alerts: []
      - eval_time: 8m
        alertname: RaftlookupdAlarm
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
              type: name_unresolved
            exp_annotations:
              summary: "a:4161 has raised the alarm name_unresolved: run raftlookupd status"
              runbook: docs/monitoring.md#raftlookupdalarm

  - interval: 30s
    name: RaftlookupdDeclaredNameMissing
    input_series:
      - series: 'nsqlookup_declarations_missing{job="raftlookupd",instance="a:4161"}'
        values: '0x4 2x6 0x10'
      - series: 'nsqlookup_declarations_missing{job="raftlookupd",instance="b:4161"}'
        values: '0x4 2x17'
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",instance="b:4161"}'
        values: '1x10 0x11'
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftlookupdDeclaredNameMissing
        exp_alerts: []
      - eval_time: 4m
        alertname: RaftlookupdDeclaredNameMissing
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
            exp_annotations:
              summary: "A declared topic or channel of raftlookupd was deleted: run raftlookupd idle"
              runbook: docs/monitoring.md#raftlookupddeclarednamemissing
      - eval_time: 8m
        alertname: RaftlookupdDeclaredNameMissing
        exp_alerts: []

  # The window is not a multiple of this interval, so increase() returns fractions.
  - interval: 35s
    name: Leader changes are whole numbers
    input_series:
      - series: 'nsqlookup_raft_leader_changes_total{job="raftlookupd",instance="a:4161"}'
        values: '1x30 4x5 5x10'
    alert_rule_test:
      - eval_time: 20m
        alertname: RaftlookupdLeaderChanges
        exp_alerts: []
      - eval_time: 24m
        alertname: RaftlookupdLeaderChanges
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
            exp_annotations:
              summary: "raftlookupd changed its leader 4 times in 15 minutes"
              runbook: docs/monitoring.md#raftlookupdleaderchanges

  - interval: 30s
    name: A failed self-check does not fire without a leader
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="reads_fail"}'
        values: '1x20'
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",instance="a:4161"}'
        values: '1x5 0x14'
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",instance="b:4161"}'
        values: '1x5 0x3 1x10'
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftlookupdSelfCheckFails
        exp_alerts: []
      - eval_time: 9m
        alertname: RaftlookupdSelfCheckFails
        exp_alerts: []

  - interval: 30s
    name: A failed self-check does not fire while a member is losing its leader for good
    input_series:
      - series: 'nsqlookup_alarm{job="raftlookupd",instance="a:4161",type="reads_fail"}'
        values: '0x5 1x14'
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",instance="a:4161"}'
        values: '1x5 0x14'
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",instance="b:4161"}'
        values: '1x20'
    promql_expr_test:
      - expr: max_over_time(ALERTS{alertstate="firing",alertname="RaftlookupdSelfCheckFails"}[10m])
        eval_time: 10m
        exp_samples: []

  - interval: 30s
    name: A gap fires only if it lasts, at a running nsqd, according to a member with a leader
    input_series:
      - series: 'nsqlookup_channel_gaps{job="raftlookupd",instance="a:4161",state="starting"}'
        values: '7x20'
      - series: 'nsqlookup_channel_gaps{job="raftlookupd",instance="a:4161",state="running"}'
        values: '0x9 2x10'
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",instance="a:4161"}'
        values: '1x20'
      - series: 'nsqlookup_channel_gaps{job="raftlookupd",instance="b:4161",state="running"}'
        values: '1x20'
      - series: 'nsqlookup_raft_has_leader{job="raftlookupd",instance="b:4161"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftlookupdChannelGap
        exp_alerts: []
      - eval_time: 8m
        alertname: RaftlookupdChannelGap
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
            exp_annotations:
              summary: "nsqds of raftlookupd lack declared channels, which can miss messages: run raftlookupd doctor"
              runbook: docs/monitoring.md#raftlookupdchannelgap

  - interval: 30s
    name: Failing repairs fire once for a cluster, and only if they last
    input_series:
      - series: 'nsqlookup_channel_repair_unreachable_nsqds{job="raftlookupd",instance="a:4161"}'
        values: '1x3 0x1 2x14'
      - series: 'nsqlookup_channel_repair_unreachable_nsqds{job="raftlookupd",instance="b:4161"}'
        values: '0x5 1x14'
      - series: 'nsqlookup_channel_repair_unreachable_nsqds{job="raftlookupd",instance="c:4161"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 7m
        alertname: RaftlookupdRepairsFail
        exp_alerts: []
      - eval_time: 9m
        alertname: RaftlookupdRepairsFail
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
            exp_annotations:
              summary: "Members of raftlookupd cannot repair the channels of some nsqds: run raftlookupd doctor"
              runbook: docs/monitoring.md#raftlookupdrepairsfail

  - interval: 30s
    name: A pause fires only if it lasts
    input_series:
      - series: 'nsqlookup_channel_repair_paused_topics{job="raftlookupd",instance="a:4161"}'
        values: '0x5 1x14'
      # Many nsqds start, and each repair pauses a topic for a moment.
      - series: 'nsqlookup_channel_repair_paused_topics{job="raftlookupd",instance="b:4161"}'
        values: '30x5 0x1 4x5 0x6'
    alert_rule_test:
      - eval_time: 7m
        alertname: RaftlookupdTopicLeftPaused
        exp_alerts: []
      - eval_time: 9m
        alertname: RaftlookupdTopicLeftPaused
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
            exp_annotations:
              summary: "A repair by a:4161 may have left a topic paused on an nsqd: run raftlookupd doctor"
              runbook: docs/monitoring.md#raftlookupdtopicleftpaused

  - interval: 1m
    name: Stranded nsqds fire before they are hidden, but not in a slow rolling restart
    input_series:
      # The members restart in turn. Then c dies just after minute 9, and its nsqds get another member in minute 16.
      - series: 'nsqlookup_stranded_nsqds{job="raftlookupd",instance="b:4161",member="a"}'
        values: '1 1 0x16'
      - series: 'nsqlookup_stranded_nsqds{job="raftlookupd",instance="a:4161",member="b"}'
        values: '0 0 1 1 0x14'
      - series: 'nsqlookup_stranded_nsqds{job="raftlookupd",instance="a:4161",member="c"}'
        values: '0x3 1 1 0x3 2x5 0x2'
    promql_expr_test:
      - expr: max_over_time(ALERTS{alertstate="firing",alertname="RaftlookupdNsqdsStranded"}[10m])
        eval_time: 10m
        exp_samples: []
    alert_rule_test:
      - eval_time: 13m
        alertname: RaftlookupdNsqdsStranded
        exp_alerts:
          - exp_labels:
              severity: critical
              job: raftlookupd
              member: c
            exp_annotations:
              summary: "c is away, and nsqds that have no other member leave all lookups: run raftlookupd status"
              runbook: docs/monitoring.md#raftlookupdnsqdsstranded
      - eval_time: 17m
        alertname: RaftlookupdNsqdsStranded
        exp_alerts: []
