# promtool test rules upkeep.test.yaml
rule_files: [alerts.yaml, watch-alerts.yaml]
evaluation_interval: 1h
tests:
  - name: failed and stopped upkeep raises alerts, and upkeep that is not recorded raises none
    # The test's clock starts at 0, so a timestamp of 1 is the start of the test.
    interval: 1h
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="none", etcd_cluster="none"}
        values: 1x200
      - series: etcdr_upkeep_timestamp_seconds{job="etcdr", instance="none", task="audit"}
        values: 0x200
      - series: etcdr_upkeep_outcome{job="etcdr", instance="none", task="audit", outcome="not_recorded"}
        values: 1x200
      - series: etcdr_upkeep_timestamp_seconds{job="etcdr", instance="none", task="prune"}
        values: 0x200
      - series: etcdr_upkeep_outcome{job="etcdr", instance="none", task="prune", outcome="not_recorded"}
        values: 1x200
      - series: etcdr_cluster_info{job="etcdr", instance="well", etcd_cluster="well"}
        values: 1x200
      - series: etcdr_upkeep_timestamp_seconds{job="etcdr", instance="well", task="audit"}
        values: 1+3600x200
      - series: etcdr_upkeep_outcome{job="etcdr", instance="well", task="audit", outcome="ok"}
        values: 1x200
      - series: etcdr_upkeep_timestamp_seconds{job="etcdr", instance="well", task="prune"}
        values: 1+3600x200
      - series: etcdr_upkeep_outcome{job="etcdr", instance="well", task="prune", outcome="ok"}
        values: 1x200
      - series: etcdr_cluster_info{job="etcdr", instance="stopped", etcd_cluster="stopped"}
        values: 1x200
      - series: etcdr_upkeep_timestamp_seconds{job="etcdr", instance="stopped", task="audit"}
        values: 1x200
      - series: etcdr_upkeep_timestamp_seconds{job="etcdr", instance="stopped", task="prune"}
        values: 1x200
      - series: etcdr_cluster_info{job="etcdr", instance="failing", etcd_cluster="failing"}
        values: 1x200
      - series: etcdr_upkeep_timestamp_seconds{job="etcdr", instance="failing", task="audit"}
        values: 1+3600x200
      - series: etcdr_upkeep_outcome{job="etcdr", instance="failing", task="audit", outcome="warnings"}
        values: 1x200
      - series: etcdr_upkeep_timestamp_seconds{job="etcdr", instance="failing", task="prune"}
        values: 1+3600x200
      - series: etcdr_upkeep_outcome{job="etcdr", instance="failing", task="prune", outcome="incomplete"}
        values: 1x200
      - series: etcdr_cluster_info{job="etcdr", instance="damaged", etcd_cluster="damaged"}
        values: 1x200
      - series: etcdr_upkeep_timestamp_seconds{job="etcdr", instance="damaged", task="audit"}
        values: 1+3600x200
      - series: etcdr_upkeep_outcome{job="etcdr", instance="damaged", task="audit", outcome="damaged"}
        values: 1x200
      - series: etcdr_upkeep_timestamp_seconds{job="etcdr", instance="damaged", task="prune"}
        values: 1+3600x200
    promql_expr_test:
      - expr: >-
          count by (etcd_cluster, alertname)
          (ALERTS{alertstate="firing", alertname=~".*(Audit|Prune).*"})
        eval_time: 5h
        exp_samples:
          - {labels: '{etcd_cluster="damaged", alertname="EtcdBackupAuditFoundDamage"}', value: 1}
      - expr: >-
          count by (etcd_cluster, alertname)
          (ALERTS{alertstate="firing", alertname=~".*(Audit|Prune).*"})
        eval_time: 7d23h
        exp_samples:
          - {labels: '{etcd_cluster="damaged", alertname="EtcdBackupAuditFoundDamage"}', value: 1}
          - {labels: '{etcd_cluster="failing", alertname="EtcdBackupAuditFailing"}', value: 1}
          - {labels: '{etcd_cluster="failing", alertname="EtcdBackupPruneIncomplete"}', value: 1}
      - expr: >-
          count by (etcd_cluster, alertname)
          (ALERTS{alertstate="firing", alertname=~".*(Audit|Prune).*"})
        eval_time: 8d2h
        exp_samples:
          - {labels: '{etcd_cluster="damaged", alertname="EtcdBackupAuditFoundDamage"}', value: 1}
          - {labels: '{etcd_cluster="failing", alertname="EtcdBackupAuditFailing"}', value: 1}
          - {labels: '{etcd_cluster="failing", alertname="EtcdBackupPruneIncomplete"}', value: 1}
          - {labels: '{etcd_cluster="stopped", alertname="EtcdBackupAuditOverdue"}', value: 1}
          - {labels: '{etcd_cluster="stopped", alertname="EtcdBackupPruneStopped"}', value: 1}
  - name: the same holds in monitor-only mode
    # The test's clock starts at 0, so a timestamp of 1 is the start of the test.
    interval: 1h
    input_series:
      - series: etcdr_watch_upkeep_timestamp_seconds{etcd_cluster="none", task="audit"}
        values: 0x200
      - series: etcdr_watch_upkeep_outcome{etcd_cluster="none", task="audit", outcome="not_recorded"}
        values: 1x200
      - series: etcdr_watch_upkeep_timestamp_seconds{etcd_cluster="none", task="prune"}
        values: 0x200
      - series: etcdr_watch_upkeep_outcome{etcd_cluster="none", task="prune", outcome="not_recorded"}
        values: 1x200
      - series: etcdr_watch_upkeep_timestamp_seconds{etcd_cluster="well", task="audit"}
        values: 1+3600x200
      - series: etcdr_watch_upkeep_outcome{etcd_cluster="well", task="audit", outcome="ok"}
        values: 1x200
      - series: etcdr_watch_upkeep_timestamp_seconds{etcd_cluster="well", task="prune"}
        values: 1+3600x200
      - series: etcdr_watch_upkeep_outcome{etcd_cluster="well", task="prune", outcome="ok"}
        values: 1x200
      - series: etcdr_watch_upkeep_timestamp_seconds{etcd_cluster="stopped", task="audit"}
        values: 1x200
      - series: etcdr_watch_upkeep_timestamp_seconds{etcd_cluster="stopped", task="prune"}
        values: 1x200
      - series: etcdr_watch_upkeep_timestamp_seconds{etcd_cluster="failing", task="audit"}
        values: 1+3600x200
      - series: etcdr_watch_upkeep_outcome{etcd_cluster="failing", task="audit", outcome="warnings"}
        values: 1x200
      - series: etcdr_watch_upkeep_timestamp_seconds{etcd_cluster="failing", task="prune"}
        values: 1+3600x200
      - series: etcdr_watch_upkeep_outcome{etcd_cluster="failing", task="prune", outcome="incomplete"}
        values: 1x200
    promql_expr_test:
      - expr: >-
          count by (etcd_cluster, alertname)
          (ALERTS{alertstate="firing", alertname=~".*(Audit|Prune).*"})
        eval_time: 5h
        exp_samples: []
      - expr: >-
          count by (etcd_cluster, alertname)
          (ALERTS{alertstate="firing", alertname=~".*(Audit|Prune).*"})
        eval_time: 7d23h
        exp_samples:
          - {labels: '{etcd_cluster="failing", alertname="EtcdBackupWatchAuditFailing"}', value: 1}
          - {labels: '{etcd_cluster="failing", alertname="EtcdBackupWatchPruneIncomplete"}', value: 1}
      - expr: >-
          count by (etcd_cluster, alertname)
          (ALERTS{alertstate="firing", alertname=~".*(Audit|Prune).*"})
        eval_time: 8d2h
        exp_samples:
          - {labels: '{etcd_cluster="failing", alertname="EtcdBackupWatchAuditFailing"}', value: 1}
          - {labels: '{etcd_cluster="failing", alertname="EtcdBackupWatchPruneIncomplete"}', value: 1}
          - {labels: '{etcd_cluster="stopped", alertname="EtcdBackupWatchAuditOverdue"}', value: 1}
          - {labels: '{etcd_cluster="stopped", alertname="EtcdBackupWatchPruneStopped"}', value: 1}
