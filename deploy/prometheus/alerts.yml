# Alerts for raftlookupd. Scrape each cluster as one job, with a name that begins with raftlookupd.
# Clusters can share a job name if their label "namespace" differs, so every aggregation and join keeps both labels.
# Scrape at least once a minute. Every range is long enough for that interval.
# The annotation "runbook" names a section of the manual, which is in the repository and in /usr/share/doc/raftlookupd.
groups:
  - name: raftlookupd
    rules:
      - alert: RaftlookupdAllMembersDown
        expr: max by (job, namespace) (up{job=~"raftlookupd.*"}) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No member of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} responds"
          runbook: docs/monitoring.md#raftlookupdallmembersdown

      # Service discovery drops targets that do not exist, such as unscheduled pods, so `up` is missing instead of 0.
      # The first part names the clusters that had targets within a day. The second part fires if no cluster has any.
      - alert: RaftlookupdTargetsMissing
        expr: |
          (max by (job, namespace) (max_over_time(up{job=~"raftlookupd.*"}[1d]))
            unless on (job, namespace) up{job=~"raftlookupd.*"})
          or on () absent(up{job=~"raftlookupd.*"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus finds no members of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ or $labels.job `any raftlookupd cluster` }}"
          runbook: docs/monitoring.md#raftlookupdtargetsmissing

      - alert: RaftlookupdMemberDown
        expr: up{job=~"raftlookupd.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          runbook: docs/monitoring.md#raftlookupdmemberdown

      # A service manager restarts a member too quickly for RaftlookupdMemberDown. A few planned restarts do not fire.
      - alert: RaftlookupdMemberRestarts
        expr: changes(process_start_time_seconds{job=~"raftlookupd.*"}[1h]) > 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has restarted at least {{ $value }} times in an hour"
          runbook: docs/monitoring.md#raftlookupdmemberrestarts

      - alert: RaftlookupdNoLeader
        expr: max by (job, namespace) (nsqlookup_raft_has_leader) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} has no leader with a quorum: registrations wait, lookups may be stale"
          runbook: docs/monitoring.md#raftlookupdnoleader

      - alert: RaftlookupdNoFailureTolerance
        expr: |
          min by (job, namespace) (nsqlookup_failure_tolerance) == 0
          and max by (job, namespace) (nsqlookup_members{role="voter"}) > 2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} will lose its quorum if one more member fails"
          runbook: docs/monitoring.md#raftlookupdnofailuretolerance

      # rate() needs two scrapes in its range. "for" exceeds the range by a minute, so that a briefer fault does not fire.
      - alert: RaftlookupdReadsDegraded
        expr: sum by (job, namespace, instance) (rate(nsqlookup_reads_total{consistency="degraded"}[150s])) > 0
        for: 3m30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} serves stale lookups because it reaches no quorum"
          runbook: docs/monitoring.md#raftlookupdreadsdegraded

      # A cluster or member without a leader has other alerts. A member with a slow disk often loses its leader briefly,
      # which must not reset this alert, so the range spans two scrapes. With a shorter "for", a member that has lost its
      # leader for good would fire before the range shows it.
      - alert: RaftlookupdSelfCheckFails
        expr: |
          nsqlookup_alarm{type=~"reads_fail|writes_fail"} == 1
          unless on (job, namespace) max by (job, namespace) (nsqlookup_raft_has_leader) == 0
          unless on (job, namespace, instance) max_over_time(nsqlookup_raft_has_leader[2m]) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Reads or writes fail at {{ $labels.instance }}, although it has a leader"
          runbook: docs/monitoring.md#raftlookupdselfcheckfails

      # A dead member breaks all its links, and has alerts of its own.
      - alert: RaftlookupdLinkBroken
        expr: nsqlookup_peer_link_broken == 1 unless on (job, namespace) up == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot open a new connection to {{ $labels.peer }}, or is too far away from it"
          runbook: docs/monitoring.md#raftlookupdlinkbroken

      - alert: RaftlookupdHistoryForked
        expr: nsqlookup_alarm{type=~"forked|rolled_back"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} conflicts with a peer, because a member was started on an old copy"
          runbook: docs/monitoring.md#raftlookupdhistoryforked

      # increase() extrapolates, so without rounding, three changes would exceed the threshold.
      - alert: RaftlookupdLeaderChanges
        expr: round(max by (job, namespace) (increase(nsqlookup_raft_leader_changes_total[15m]))) > 3
        labels:
          severity: warning
        annotations:
          summary: "{{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} changed its leader {{ $value | humanize }} times in 15 minutes"
          runbook: docs/monitoring.md#raftlookupdleaderchanges

      - alert: RaftlookupdFailedProposals
        expr: sum by (job, namespace) (rate(nsqlookup_raft_proposals_total{result!="committed"}[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} fails to commit {{ $value | humanize }} proposals per second"
          runbook: docs/monitoring.md#raftlookupdfailedproposals

      - alert: RaftlookupdSlowDisk
        expr: |
          histogram_quantile(0.99,
            sum by (job, namespace, instance, le) (rate(nsqlookup_raft_log_sync_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Disk syncs at {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          runbook: docs/monitoring.md#raftlookupdslowdisk

      - alert: RaftlookupdSlowCommits
        expr: |
          histogram_quantile(0.99,
            sum by (job, namespace, le) (rate(nsqlookup_raft_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Commits in {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} take {{ $value | humanizeDuration }}"
          runbook: docs/monitoring.md#raftlookupdslowcommits

      - alert: RaftlookupdWritesSlow
        expr: max without (type) (nsqlookup_alarm{type="writes_slow"}) == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Registrations at {{ $labels.instance }} are not committed in time"
          runbook: docs/monitoring.md#raftlookupdwritesslow

      - alert: RaftlookupdDiskHangs
        expr: nsqlookup_alarm{type="disk_hangs"} == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "A disk sync at {{ $labels.instance }} does not finish"
          runbook: docs/monitoring.md#raftlookupddiskhangs

      - alert: RaftlookupdDiskLow
        expr: nsqlookup_disk_free_bytes < 512 * 1024 * 1024
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B free"
          runbook: docs/monitoring.md#raftlookupddisklow

      - alert: RaftlookupdReadOnly
        expr: max without (type) (nsqlookup_alarm{type=~"no_space|no_memory"}) == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses writes because its disk or memory is almost full"
          runbook: docs/monitoring.md#raftlookupdreadonly

      - alert: RaftlookupdDamageFound
        expr: sum by (job, namespace, instance) (increase(nsqlookup_scrub_damage_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} had damaged files, which the member has replaced"
          runbook: docs/monitoring.md#raftlookupddamagefound

      - alert: RaftlookupdDiskErrors
        expr: sum by (job, namespace, instance) (increase(nsqlookup_storage_errors_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} reports errors"
          runbook: docs/monitoring.md#raftlookupddiskerrors

      - alert: RaftlookupdStateDiffers
        expr: nsqlookup_alarm{type="state_differs"} == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not have the same registry as another member"
          runbook: docs/monitoring.md#raftlookupdstatediffers

      - alert: RaftlookupdSettingsDiffer
        expr: nsqlookup_alarm{type="settings_differ"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not have the same settings as another member"
          runbook: docs/monitoring.md#raftlookupdsettingsdiffer

      # Every member reports on all, so this also names a new member that is not scraped yet.
      - alert: RaftlookupdSecuritySettingsDiffer
        expr: max by (job, namespace, member) (nsqlookup_security_settings_differ) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.member }} does not have the same security settings as the other members"
          runbook: docs/monitoring.md#raftlookupdsecuritysettingsdiffer

      - alert: RaftlookupdMemberBehind
        expr: max by (job, namespace, peer) (nsqlookup_peer_lag_entries) > 10000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.peer }} is behind by {{ $value | humanize }} log entries"
          runbook: docs/monitoring.md#raftlookupdmemberbehind

      - alert: RaftlookupdSessionsDropped
        expr: |
          sum by (job, namespace) (nsqlookup_nsqd_sessions)
            < 0.5 * sum by (job, namespace) (nsqlookup_nsqd_sessions offset 10m)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} has lost more than half of its nsqd connections"
          runbook: docs/monitoring.md#raftlookupdsessionsdropped

      # Another member adopts an nsqd within 100 seconds if it can, which takes that nsqd out of the metric.
      # With a scrape and an evaluation a minute, this still fires before the nsqds are hidden after five minutes.
      # Each member has its own series, so the absences of a rolling restart do not add up.
      # A member without a leader may not know that the nsqds have connected elsewhere.
      - alert: RaftlookupdNsqdsStranded
        expr: |
          max by (job, namespace, member) (
            nsqlookup_stranded_nsqds unless on (job, namespace, instance) nsqlookup_raft_has_leader == 0) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.member }} is away, and nsqds that have no other member leave all lookups: run raftlookupd status"
          runbook: docs/monitoring.md#raftlookupdnsqdsstranded

      # A member without a leader may not know that the name was restored.
      - alert: RaftlookupdDeclaredNameMissing
        expr: max by (job, namespace) (nsqlookup_declarations_missing unless nsqlookup_raft_has_leader == 0) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A declared topic or channel of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} was deleted: run raftlookupd idle"
          runbook: docs/monitoring.md#raftlookupddeclarednamemissing

      - alert: RaftlookupdBackupsFail
        expr: nsqlookup_alarm{type="backups_fail"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot write scheduled backups"
          runbook: docs/monitoring.md#raftlookupdbackupsfail

      - alert: RaftlookupdFileUnusable
        expr: nsqlookup_alarm{type="file_unusable"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot use a changed file, and would not start again"
          runbook: docs/monitoring.md#raftlookupdfileunusable

      # Every alarm makes the cluster unhealthy. This rule covers those without a rule of their own, such as
      # name_unresolved, and the alarms of later releases.
      - alert: RaftlookupdAlarm
        expr: |
          nsqlookup_alarm{
            type!~"no_space|no_memory|disk_hangs|reads_fail|writes_fail|writes_slow",
            type!~"state_differs|settings_differ|forked|rolled_back|backups_fail|file_unusable"
          } == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has raised the alarm {{ $labels.type }}: run raftlookupd status"
          runbook: docs/monitoring.md#raftlookupdalarm

      # A member without a leader has an outdated registry.
      - alert: RaftlookupdChannelGap
        expr: |
          max by (job, namespace) (nsqlookup_channel_gaps{state="running"}
            and on (job, namespace, instance) nsqlookup_raft_has_leader == 1) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "nsqds of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} lack declared channels, which can miss messages: run raftlookupd doctor"
          runbook: docs/monitoring.md#raftlookupdchannelgap

      # Members retry at least every 30 seconds, and an nsqd that has stopped no longer counts.
      - alert: RaftlookupdRepairsFail
        expr: max by (job, namespace) (nsqlookup_channel_repair_unreachable_nsqds) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Members of {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} cannot repair the channels of some nsqds: run raftlookupd doctor"
          runbook: docs/monitoring.md#raftlookupdrepairsfail

      - alert: RaftlookupdTopicLeftPaused
        expr: nsqlookup_channel_repair_paused_topics > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A repair by {{ $labels.instance }} may have left a topic paused on an nsqd: run raftlookupd doctor"
          runbook: docs/monitoring.md#raftlookupdtopicleftpaused

      - alert: RaftlookupdBackupOld
        expr: |
          time() - max by (job, namespace) (nsqlookup_backup_last_success_timestamp_seconds > 0) > 2 * 86400
        labels:
          severity: warning
        annotations:
          summary: "{{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }} has not written a scheduled backup for {{ $value | humanizeDuration }}"
          runbook: docs/monitoring.md#raftlookupdbackupold

      - alert: RaftlookupdCertificateExpires
        # The last two weeks, or the last quarter of a shorter lifetime.
        expr: |
          nsqlookup_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          unless
          nsqlookup_certificate_expiry_timestamp_seconds - time()
            >= (nsqlookup_certificate_expiry_timestamp_seconds - nsqlookup_certificate_not_before_timestamp_seconds) / 4
        labels:
          severity: warning
        annotations:
          summary: "The certificate in --{{ $labels.file }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/monitoring.md#raftlookupdcertificateexpires
