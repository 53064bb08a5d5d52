# The tests of alerts that take days to fire. With the interval of alerts_test.yml, promtool would need half a minute.
# promtool test rules deploy/prometheus/alerts_long_test.yml
rule_files:
  - alerts.yml

evaluation_interval: 1h

tests:
  - interval: 1h
    name: RaftlookupdBackupOld
    input_series:
      - series: 'nsqlookup_backup_last_success_timestamp_seconds{job="raftlookupd",instance="a:4161"}'
        values: '0x60'
      - series: 'nsqlookup_backup_last_success_timestamp_seconds{job="raftlookupd",instance="b:4161"}'
        values: '3600x60'
    alert_rule_test:
      - eval_time: 48h
        alertname: RaftlookupdBackupOld
        exp_alerts: []
      - eval_time: 50h
        alertname: RaftlookupdBackupOld
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
            exp_annotations:
              summary: "raftlookupd has not written a scheduled backup for 2d 1h 0m 0s"
              runbook: docs/monitoring.md#raftlookupdbackupold

  - interval: 1h
    name: RaftlookupdCertificateExpires
    input_series:
      - series: 'nsqlookup_certificate_expiry_timestamp_seconds{job="raftlookupd",instance="a:4161",file="tls-cert"}'
        values: '1296000x48'
      - series: 'nsqlookup_certificate_expiry_timestamp_seconds{job="raftlookupd",instance="b:4161",file="tls-cert"}'
        values: '12960000x48'
    alert_rule_test:
      - eval_time: 23h
        alertname: RaftlookupdCertificateExpires
        exp_alerts: []
      - eval_time: 36h
        alertname: RaftlookupdCertificateExpires
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
              file: tls-cert
            exp_annotations:
              summary: "The certificate in --tls-cert of a:4161 expires in 13d 12h 0m 0s"
              runbook: docs/monitoring.md#raftlookupdcertificateexpires

  - interval: 1h
    name: A certificate for two days expires soon only in its last twelve hours
    input_series:
      - series: 'nsqlookup_certificate_expiry_timestamp_seconds{job="raftlookupd",instance="a:4161",file="tls-cert"}'
        values: '172800x48'
      - series: 'nsqlookup_certificate_not_before_timestamp_seconds{job="raftlookupd",instance="a:4161",file="tls-cert"}'
        values: '0x48'
    alert_rule_test:
      - eval_time: 35h
        alertname: RaftlookupdCertificateExpires
        exp_alerts: []
      - eval_time: 37h
        alertname: RaftlookupdCertificateExpires
        exp_alerts:
          - exp_labels:
              severity: warning
              job: raftlookupd
              instance: a:4161
              file: tls-cert
            exp_annotations:
              summary: "The certificate in --tls-cert of a:4161 expires in 11h 0m 0s"
              runbook: docs/monitoring.md#raftlookupdcertificateexpires

  - interval: 1h
    name: A recent backup of one cluster does not count for another
    input_series:
      - series: 'nsqlookup_backup_last_success_timestamp_seconds{job="raftlookupd",namespace="live",instance="a"}'
        values: '1x50'
      - series: 'nsqlookup_backup_last_success_timestamp_seconds{job="raftlookupd",namespace="staging",instance="a"}'
        values: '1+3600x50'
    promql_expr_test:
      - expr: count by (namespace, alertname) (ALERTS{alertstate="firing",namespace!=""})
        eval_time: 50h
        exp_samples:
          - { labels: '{namespace="live",alertname="RaftlookupdBackupOld"}', value: 1 }
