# Alerts for raftlookupd. Each needs the members of one cluster to be scraped as one job, whose name begins
# with raftlookupd. docs/monitoring.md says what each means and what to do.
groups:
  - name: raftlookupd
    rules:
      - alert: RaftlookupdMemberDown
        expr: up{job=~"raftlookupd.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"

      - alert: RaftlookupdNoLeader
        expr: max by (job) (nsqlookup_raft_has_leader) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no leader with a quorum: registrations wait, lookups may be stale"

      - alert: RaftlookupdNoFailureTolerance
        expr: |
          min by (job) (nsqlookup_failure_tolerance) == 0
          and max by (job) (nsqlookup_members{role="voter"}) > 2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} loses its quorum with the next member that fails"

      - alert: RaftlookupdLeaderChanges
        expr: max by (job) (increase(nsqlookup_raft_leader_changes_total[15m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} changed its leader {{ $value | humanize }} times in 15 minutes"

      - alert: RaftlookupdFailedProposals
        expr: sum by (job) (rate(nsqlookup_raft_proposals_total{result!="committed"}[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} fails to commit {{ $value | humanize }} proposals a second"

      - alert: RaftlookupdSlowDisk
        expr: |
          histogram_quantile(0.99,
            sum by (job, instance, le) (rate(nsqlookup_raft_log_sync_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "syncs of the disk of {{ $labels.instance }} take {{ $value | humanizeDuration }}"

      - alert: RaftlookupdSlowCommits
        expr: |
          histogram_quantile(0.99,
            sum by (job, le) (rate(nsqlookup_raft_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "commits of {{ $labels.job }} take {{ $value | humanizeDuration }}"

      - alert: RaftlookupdWritesSlow
        expr: nsqlookup_writes_slow == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "registrations at {{ $labels.instance }} are not committed in time"

      - alert: RaftlookupdDiskHangs
        expr: nsqlookup_alarm{type="disk_hangs"} == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "a sync of the disk of {{ $labels.instance }} does not finish"

      - alert: RaftlookupdDiskLow
        expr: nsqlookup_disk_free_bytes < 512 * 1024 * 1024
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B free"

      - alert: RaftlookupdReadOnly
        expr: nsqlookup_read_only == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "the disk of {{ $labels.instance }} is almost full: it refuses registrations"

      - alert: RaftlookupdDamageFound
        expr: sum by (job, instance) (increase(nsqlookup_scrub_damage_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "the disk of {{ $labels.instance }} has damaged files, which were replaced"

      - alert: RaftlookupdDiskErrors
        expr: sum by (job, instance) (increase(nsqlookup_storage_errors_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "the disk of {{ $labels.instance }} reports errors"

      - alert: RaftlookupdStateDiffers
        expr: nsqlookup_alarm{type="state_differs"} == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not have the same registry as another member"

      - alert: RaftlookupdSettingsDiffer
        expr: nsqlookup_alarm{type="settings_differ"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not have the same settings as another member"

      # Every member reports on all, so this also names a new member that is not scraped yet.
      - alert: RaftlookupdSecuritySettingsDiffer
        expr: max by (job, member) (nsqlookup_security_settings_differ) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.member }} does not have the same security settings as the other members"

      - alert: RaftlookupdMemberBehind
        expr: max by (job, peer) (nsqlookup_peer_lag_entries) > 10000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} misses {{ $value | humanize }} log entries"

      - alert: RaftlookupdSessionsDropped
        expr: |
          sum by (job) (nsqlookup_nsqd_sessions)
            < 0.5 * sum by (job) (nsqlookup_nsqd_sessions offset 10m)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has lost more than half of its nsqd connections"

      - alert: RaftlookupdBackupsFail
        expr: nsqlookup_alarm{type="backups_fail"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot write scheduled backups"

      - alert: RaftlookupdFileUnusable
        expr: nsqlookup_alarm{type="file_unusable"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot use a changed file, and would not start again"

      - alert: RaftlookupdBackupOld
        expr: |
          time() - max by (job) (nsqlookup_backup_last_success_timestamp_seconds > 0) > 2 * 86400
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has not written a scheduled backup for {{ $value | humanizeDuration }}"

      - alert: RaftlookupdCertificateExpires
        expr: nsqlookup_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: "the certificate in --{{ $labels.file }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
