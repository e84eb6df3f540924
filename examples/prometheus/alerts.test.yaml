# promtool test rules alerts.test.yaml
#
# Two clusters in one job: one is healthy and one is not. A rule that mixes them up fails here.
rule_files: [alerts.yaml]
evaluation_interval: 5m
tests:
  - name: an old snapshot of one cluster is not hidden by the new one of another
    interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="a2", etcd_cluster="orders"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="b1", etcd_cluster="billing"}
        values: 1x60
      - series: etcdr_newest_restorable_snapshot_age_seconds{job="etcdr", instance="a1"}
        values: 60x60
      # One agent that cannot list the store does not fire the alert for its cluster.
      - series: etcdr_newest_restorable_snapshot_age_seconds{job="etcdr", instance="a2"}
        values: 999999999x60
      - series: etcdr_newest_restorable_snapshot_age_seconds{job="etcdr", instance="b1"}
        values: 90000x60
      - series: etcdr_target_age_seconds{job="etcdr", instance="a1"}
        values: 7200x60
      - series: etcdr_target_age_seconds{job="etcdr", instance="a2"}
        values: 7200x60
      - series: etcdr_target_age_seconds{job="etcdr", instance="b1"}
        values: 7200x60
    alert_rule_test:
      - alertname: EtcdBackupTooOld
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, etcd_cluster: billing}
            exp_annotations:
              summary: The newest restorable snapshot of billing is older than the target age
              runbook: >-
                Restoring from a snapshot now would lose more data than watch.target_age allows.
                Open the agent's status page or run `etcdr status` to find the cause. To take a
                snapshot manually, run `etcdr snapshot save --agent unix:///run/etcdr/agent.sock`.
  - name: a recent snapshot with a lower revision than an earlier one fires an alert
    interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="b1", etcd_cluster="billing"}
        values: 1x60
      - series: etcdr_on_target{job="etcdr", instance="a1"}
        values: 0x60
      - series: etcdr_newest_restorable_snapshot_age_seconds{job="etcdr", instance="a1"}
        values: 60x60
      - series: etcdr_target_age_seconds{job="etcdr", instance="a1"}
        values: 7200x60
      # Too old, which is a different alert.
      - series: etcdr_on_target{job="etcdr", instance="b1"}
        values: 0x60
      - series: etcdr_newest_restorable_snapshot_age_seconds{job="etcdr", instance="b1"}
        values: 90000x60
      - series: etcdr_target_age_seconds{job="etcdr", instance="b1"}
        values: 7200x60
    alert_rule_test:
      - alertname: EtcdRevisionWentBack
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, etcd_cluster: orders}
            exp_annotations:
              summary: etcd cluster orders was rolled back to an earlier revision
              runbook: >-
                The cluster lacks data that was backed up. etcd restarted empty, was rolled back or
                has split in two. Run `etcdr status` to find the last backup before that, which
                pruning keeps until you delete it by name.
  - name: one agent that reports a consistency check is enough for its cluster
    interval: 4m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x1600
      - series: etcdr_cluster_info{job="etcdr", instance="a2", etcd_cluster="orders"}
        values: 1x1600
      - series: etcdr_cluster_info{job="etcdr", instance="b1", etcd_cluster="billing"}
        values: 1x1600
      - series: etcdr_last_full_comparison_timestamp_seconds{job="etcdr", instance="a1"}
        values: 0x1600
      - series: etcdr_last_full_comparison_timestamp_seconds{job="etcdr", instance="a2"}
        values: 288000x1600
      - series: etcdr_last_full_comparison_timestamp_seconds{job="etcdr", instance="b1"}
        values: 0x1600
    alert_rule_test:
      - alertname: EtcdMembersNotCompared
        eval_time: 70h
        exp_alerts: []
      - alertname: EtcdMembersNotCompared
        eval_time: 100h
        exp_alerts:
          - exp_labels: {severity: warning, etcd_cluster: billing}
            exp_annotations:
              summary: billing has had no full consistency check for three days
              runbook: >-
                Snapshots are still taken, but an inconsistent member could go unnoticed. The check
                is skipped if it would block writes for longer than agreement.max_stall;
                `etcdr snapshot show latest` shows the estimate. Set agreement.window to a quiet
                period, or run the check once with `etcdr snapshot save --agreement full`.
  - name: a lost quorum is not hidden by another cluster's
    interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="b1", etcd_cluster="billing"}
        values: 1x60
      - series: etcdr_quorum{job="etcdr", instance="a1"}
        values: 1x60
      - series: etcdr_quorum{job="etcdr", instance="b1"}
        values: 0x60
    alert_rule_test:
      - alertname: EtcdQuorumLost
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, etcd_cluster: billing}
            exp_annotations:
              summary: etcd cluster billing has no quorum
              runbook: >-
                Run `etcdr status` to see which members are unreachable, and start them. Until then,
                snapshots are still taken and are marked suspect. If the members are permanently
                lost, run `etcdr recover` on a surviving host.
  - name: a cluster without a ready agent is not hidden by another cluster
    interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="b1", etcd_cluster="billing"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="b2", etcd_cluster="billing"}
        values: 1x60
      - series: etcdr_ready{job="etcdr", instance="a1"}
        values: 1x60
      - series: etcdr_ready{job="etcdr", instance="b1"}
        values: 0x60
      - series: etcdr_ready{job="etcdr", instance="b2"}
        values: 0x60
    alert_rule_test:
      - alertname: EtcdBackupNobodyReady
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, etcd_cluster: billing}
            exp_annotations:
              summary: No agent of billing can take snapshots
              runbook: >-
                Check /readyz on each agent for the reason, for example
                http://127.0.0.1:2383/readyz. Usually etcd or the storage backend is unreachable.
      - alertname: EtcdBackupNobodyScraped
        eval_time: 30m
        exp_alerts: []
  - name: a cluster whose agents vanish is not hidden by another cluster
    interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x1600
      - series: etcdr_cluster_info{job="etcdr", instance="b1", etcd_cluster="billing"}
        values: 1x20 _x100
    alert_rule_test:
      - alertname: EtcdBackupNobodyScraped
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: critical, etcd_cluster: billing}
            exp_annotations:
              summary: Prometheus is not scraping agents for billing
              runbook: >-
                Backups are not being monitored. Check that the agents are running and that
                Prometheus discovers them. If the cluster was decommissioned, follow the comment in
                this rule to clear the alert.
  - name: the alert for missing agents keeps firing for days, until one is back
    interval: 5m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x1400
      # Gone after an hour; back after 80 hours.
      - series: etcdr_cluster_info{job="etcdr", instance="b1", etcd_cluster="billing"}
        values: 1x12 _x948 1x440
    promql_expr_test:
      - expr: &firing >-
          count by (etcd_cluster) (ALERTS{alertname="EtcdBackupNobodyScraped",
          alertstate="firing"})
        eval_time: 55m
        exp_samples: []
      - expr: *firing
        eval_time: 2h
        exp_samples: &billing [{labels: '{etcd_cluster="billing"}', value: 1}]
      - expr: *firing
        eval_time: 25h
        exp_samples: *billing
      - expr: *firing
        eval_time: 26h
        exp_samples: *billing
      - expr: *firing
        eval_time: 73h
        exp_samples: *billing
      - expr: *firing
        eval_time: 79h
        exp_samples: *billing
      - expr: *firing
        eval_time: 81h
        exp_samples: []
      # A resolved alert does not fire again.
      - expr: *firing
        eval_time: 110h
        exp_samples: []
      # The alert fired continuously, without flapping.
      - expr: >-
          count by (etcd_cluster) (count_over_time(ALERTS{alertname="EtcdBackupNobodyScraped",
          alertstate="firing"}[3d:5m]) >= 864)
        eval_time: 75h
        exp_samples: *billing
  - name: nothing at all is scraped
    interval: 1m
    input_series: []
    alert_rule_test:
      - alertname: EtcdBackupNobodyScraped
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus is not scraping agents for any cluster
              runbook: >-
                Backups are not being monitored. Check that the agents are running and that
                Prometheus discovers them. If the cluster was decommissioned, follow the comment in
                this rule to clear the alert.
  - name: an incomplete verification is not reported as corruption
    interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x400
      - series: etcdr_verifications_total{job="etcdr", instance="a1", outcome="unchecked"}
        values: 0+1x400
      - series: etcdr_verifications_total{job="etcdr", instance="a1", outcome="damaged"}
        values: 0x400
      - series: etcdr_last_verify_ok{job="etcdr", instance="a1"}
        values: 1x400
    alert_rule_test:
      - alertname: EtcdBackupDamaged
        eval_time: 390m
        exp_alerts: []
      - alertname: EtcdBackupUnverified
        eval_time: 390m
        exp_alerts:
          - exp_labels:
              severity: warning
              job: etcdr
              instance: a1
              etcd_cluster: orders
              outcome: unchecked
            exp_annotations:
              summary: Snapshots of orders could not be verified on a1
              runbook: >-
                No corruption was found, but verification could not be completed. Check the status
                page for the reason. Usually the decryption key (restore.identities) is missing or
                the storage backend did not respond.
  - name: replication is behind only if every agent reports it
    interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="a2", etcd_cluster="orders"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="b1", etcd_cluster="billing"}
        values: 1x60
      - series: etcdr_copy_within_seconds{job="etcdr", instance="a1", repository="second"}
        values: 900x60
      - series: etcdr_copy_within_seconds{job="etcdr", instance="a2", repository="second"}
        values: 900x60
      - series: etcdr_copy_within_seconds{job="etcdr", instance="b1", repository="second"}
        values: 900x60
      - series: etcdr_copy_lag_seconds{job="etcdr", instance="a1", repository="second"}
        values: 0x60
      - series: etcdr_copy_lag_seconds{job="etcdr", instance="a2", repository="second"}
        values: 0+60x60
      - series: etcdr_copy_stream_age_seconds{job="etcdr", instance="a1", repository="second"}
        values: 5x60
      - series: etcdr_cluster_info{job="etcdr", instance="c1", etcd_cluster="carts"}
        values: 1x60
      - series: etcdr_copy_within_seconds{job="etcdr", instance="c1", repository="second"}
        values: 900x60
      - series: etcdr_copy_lag_seconds{job="etcdr", instance="c1", repository="second"}
        values: 0x60
      - series: etcdr_copy_stream_age_seconds{job="etcdr", instance="c1", repository="second"}
        values: 0+60x60
      - series: etcdr_copy_lag_seconds{job="etcdr", instance="b1", repository="second"}
        values: 0+60x60
    alert_rule_test:
      - alertname: EtcdBackupCopiesLate
        eval_time: 20m
        exp_alerts: []
      - alertname: EtcdBackupCopiesLate
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, etcd_cluster: billing, repository: second}
            exp_annotations:
              summary: Replication of billing to second is behind
              runbook: >-
                Snapshots are still saved, but the newest backups are missing from this replica. Run
                `etcdr status` to see why. To replicate manually, run
                `etcdr copy --since 1d --to NAME`.
          - exp_labels: {severity: warning, etcd_cluster: carts, repository: second}
            exp_annotations:
              summary: Replication of carts to second is behind
              runbook: >-
                Snapshots are still saved, but the newest backups are missing from this replica. Run
                `etcdr status` to see why. To replicate manually, run
                `etcdr copy --since 1d --to NAME`.
  - name: a stalled change archive fires, but not if another agent is archiving
    interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="a2", etcd_cluster="orders"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="b1", etcd_cluster="billing"}
        values: 1x60
      - series: etcdr_stream_age_seconds{job="etcdr", instance="a1"}
        values: 4x60
      - series: etcdr_stream_age_seconds{job="etcdr", instance="a2"}
        values: 0+60x60
      - series: etcdr_stream_age_seconds{job="etcdr", instance="b1"}
        values: 0+60x60
    alert_rule_test:
      - alertname: EtcdBackupStreamLate
        eval_time: 5m
        exp_alerts: []
      - alertname: EtcdBackupStreamLate
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, etcd_cluster: billing}
            exp_annotations:
              summary: The change archive of billing is more than 2 minutes behind
              runbook: >-
                Changes that are in neither the archive nor a snapshot would be lost in a restore.
                Run `etcdr status` to see the cause, and check the etcd member and the storage
                backend.
  - name: two days without a successful drill fire, except in a cluster without drills
    interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x4000
      - series: etcdr_cluster_info{job="etcdr", instance="a2", etcd_cluster="orders"}
        values: 1x4000
      - series: etcdr_cluster_info{job="etcdr", instance="b1", etcd_cluster="billing"}
        values: 1x4000
      # A drill passes after 10 hours; one agent has not read that report yet.
      - series: etcdr_last_proven_restore_timestamp_seconds{job="etcdr", instance="a1"}
        values: 0x600 36000x3400
      - series: etcdr_last_proven_restore_timestamp_seconds{job="etcdr", instance="a2"}
        values: 0x4000
    alert_rule_test:
      - alertname: EtcdRestoreNotProven
        eval_time: 57h
        exp_alerts: []
      - alertname: EtcdRestoreNotProven
        eval_time: 60h
        exp_alerts:
          - exp_labels: {severity: warning, etcd_cluster: orders}
            exp_annotations:
              summary: No recovery drill of orders has passed in 48 hours
              runbook: >-
                Check the CronJob, systemd timer or agent (`drills.cron`) that runs the drills.
                `etcdr drill history` lists past drills. A drill that could not be completed does
                not mean that the backup is bad.
  - name: a drill that finds a bad backup fires, and an incomplete one does not
    interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x60
      - series: etcdr_drill_outcome{job="etcdr", instance="a1", outcome="backup_bad"}
        values: 0x20 1x40
      - series: etcdr_drill_outcome{job="etcdr", instance="a1", outcome="not_carried_out"}
        values: 1x20 0x40
    alert_rule_test:
      - alertname: EtcdDrillFoundBadBackup
        eval_time: 15m
        exp_alerts: []
      - alertname: EtcdDrillFoundBadBackup
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, etcd_cluster: orders}
            exp_annotations:
              summary: A recovery drill of orders found a bad backup
              runbook: >-
                Run `etcdr drill --last` to see what failed. Take a new snapshot now and test it
                with `etcdr drill`. Check the other snapshots with `etcdr audit --level semantic`.
  - name: every other alert fires only for the unhealthy cluster
    interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a1", etcd_cluster="orders"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="b1", etcd_cluster="billing"}
        values: 1x60
      - series: etcdr_cluster_info{job="etcdr", instance="b2", etcd_cluster="billing"}
        values: 1x60
      - series: etcdr_on_target{job="etcdr", instance="a1"}
        values: 1x60
      - series: etcdr_on_target{job="etcdr", instance="b1"}
        values: 0x60
      - series: etcdr_on_target{job="etcdr", instance="b2"}
        values: 0x60
      - series: etcdr_newest_restorable_snapshot_age_seconds{job="etcdr", instance="a1"}
        values: 60x60
      - series: etcdr_newest_restorable_snapshot_age_seconds{job="etcdr", instance="b1"}
        values: 60x60
      - series: etcdr_newest_restorable_snapshot_age_seconds{job="etcdr", instance="b2"}
        values: 60x60
      - series: etcdr_target_age_seconds{job="etcdr", instance="a1"}
        values: 7200x60
      - series: etcdr_target_age_seconds{job="etcdr", instance="b1"}
        values: 7200x60
      - series: etcdr_target_age_seconds{job="etcdr", instance="b2"}
        values: 7200x60
      - series: etcdr_ready{job="etcdr", instance="a1"}
        values: 1x60
      - series: etcdr_ready{job="etcdr", instance="b1"}
        values: 0x60
      - series: etcdr_ready{job="etcdr", instance="b2"}
        values: 0x60
      - series: etcdr_quorum{job="etcdr", instance="a1"}
        values: 1x60
      - series: etcdr_quorum{job="etcdr", instance="b1"}
        values: 0x60
      - series: etcdr_quorum{job="etcdr", instance="b2"}
        values: 0x60
      - series: etcdr_repository_changed{job="etcdr", instance="a1"}
        values: 0x60
      - series: etcdr_repository_changed{job="etcdr", instance="b1"}
        values: 1x60
      - series: etcdr_repository_changed{job="etcdr", instance="b2"}
        values: 1x60
      - series: etcdr_snapshots_missing{job="etcdr", instance="a1"}
        values: 0x60
      - series: etcdr_snapshots_missing{job="etcdr", instance="b1"}
        values: 1x60
      - series: etcdr_snapshots_missing{job="etcdr", instance="b2"}
        values: 1x60
      - series: etcdr_snapshots_total{job="etcdr", instance="a1", outcome="failed"}
        values: 0x60
      - series: etcdr_snapshots_total{job="etcdr", instance="b1", outcome="failed"}
        values: 0+1x60
      - series: etcdr_snapshots_total{job="etcdr", instance="b2", outcome="failed"}
        values: 0+1x60
      - series: etcdr_snapshots_total{job="etcdr", instance="a1", outcome="suspect"}
        values: 0x60
      - series: etcdr_snapshots_total{job="etcdr", instance="b1", outcome="suspect"}
        values: 0+1x60
      - series: etcdr_snapshots_total{job="etcdr", instance="b2", outcome="suspect"}
        values: 0+1x60
      - series: etcdr_live_clusters{job="etcdr", instance="a1"}
        values: 1x60
      - series: etcdr_live_clusters{job="etcdr", instance="b1"}
        values: 2x60
      - series: etcdr_live_clusters{job="etcdr", instance="b2"}
        values: 2x60
      - series: etcdr_members_dissenting{job="etcdr", instance="a1"}
        values: 0x60
      - series: etcdr_members_dissenting{job="etcdr", instance="b1"}
        values: 1x60
      - series: etcdr_members_dissenting{job="etcdr", instance="b2"}
        values: 1x60
      - series: etcdr_last_verify_ok{job="etcdr", instance="a1"}
        values: 1x60
      - series: etcdr_last_verify_ok{job="etcdr", instance="b1"}
        values: 0x60
      - series: etcdr_last_verify_ok{job="etcdr", instance="b2"}
        values: 0x60
      - series: etcdr_verifications_total{job="etcdr", instance="a1", outcome="unchecked"}
        values: 0x60
      - series: etcdr_verifications_total{job="etcdr", instance="b1", outcome="unchecked"}
        values: 0+1x60
      - series: etcdr_verifications_total{job="etcdr", instance="b2", outcome="unchecked"}
        values: 0+1x60
      - series: etcdr_alarms{job="etcdr", instance="a1", kind="NOSPACE"}
        values: 0x60
      - series: etcdr_alarms{job="etcdr", instance="b1", kind="NOSPACE"}
        values: 1x60
      - series: etcdr_alarms{job="etcdr", instance="b2", kind="NOSPACE"}
        values: 1x60
      - series: etcdr_quota_left_seconds{job="etcdr", instance="a1"}
        values: 8640000x60
      - series: etcdr_quota_left_seconds{job="etcdr", instance="b1"}
        values: 3600x60
      - series: etcdr_quota_left_seconds{job="etcdr", instance="b2"}
        values: 3600x60
      - series: etcdr_prunes_total{job="etcdr", instance="a1", outcome="failed"}
        values: 0x60
      - series: etcdr_prunes_total{job="etcdr", instance="b1", outcome="failed"}
        values: 0+1x60
      - series: etcdr_prunes_total{job="etcdr", instance="b2", outcome="failed"}
        values: 0+1x60
      - series: etcdr_drill_outcome{job="etcdr", instance="a1", outcome="backup_bad"}
        values: 0x60
      - series: etcdr_drill_outcome{job="etcdr", instance="b1", outcome="backup_bad"}
        values: 1x60
      - series: etcdr_drill_outcome{job="etcdr", instance="b2", outcome="backup_bad"}
        values: 1x60
      - series: etcdr_config_refused{job="etcdr", instance="a1"}
        values: 0x60
      - series: etcdr_config_refused{job="etcdr", instance="b1"}
        values: 1x60
      - series: etcdr_config_refused{job="etcdr", instance="b2"}
        values: 1x60
      - series: etcdr_clock_skew_seconds{job="etcdr", instance="a1"}
        values: 0x60
      - series: etcdr_clock_skew_seconds{job="etcdr", instance="b1"}
        values: -90x60
      - series: etcdr_clock_skew_seconds{job="etcdr", instance="b2"}
        values: -90x60
      - series: etcdr_name_conflicts_total{job="etcdr", instance="a1"}
        values: 0x60
      - series: etcdr_name_conflicts_total{job="etcdr", instance="b1"}
        values: 0+1x60
      - series: etcdr_name_conflicts_total{job="etcdr", instance="b2"}
        values: 0+1x60
      - series: etcdr_stream_age_seconds{job="etcdr", instance="a1"}
        values: 4x60
      - series: etcdr_stream_age_seconds{job="etcdr", instance="b1"}
        values: 900x60
      - series: etcdr_stream_age_seconds{job="etcdr", instance="b2"}
        values: 900x60
      - series: etcdr_copy_within_seconds{job="etcdr", instance="a1", repository="second"}
        values: 900x60
      - series: etcdr_copy_within_seconds{job="etcdr", instance="b1", repository="second"}
        values: 900x60
      - series: etcdr_copy_within_seconds{job="etcdr", instance="b2", repository="second"}
        values: 900x60
      - series: etcdr_copy_lag_seconds{job="etcdr", instance="a1", repository="second"}
        values: 0x60
      - series: etcdr_copy_lag_seconds{job="etcdr", instance="b1", repository="second"}
        values: 9000x60
      - series: etcdr_copy_lag_seconds{job="etcdr", instance="b2", repository="second"}
        values: 9000x60
    promql_expr_test:
      # 2: one alert per affected agent. 1: one alert per cluster.
      - expr: count by (etcd_cluster, alertname) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupAgentNotReady"}', value: 2}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupRepositoryChanged"}', value: 2}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupSnapshotsMissing"}', value: 2}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupCaptureFailing"}', value: 2}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupUnverified"}', value: 2}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupConfigRefused"}', value: 2}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupClockSkew"}', value: 2}
          - {labels: '{etcd_cluster="billing", alertname="EtcdRevisionWentBack"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupNobodyReady"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdQuorumLost"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupTwoClusters"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdMembersDisagree"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupSuspect"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdDrillFoundBadBackup"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupDamaged"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdAlarmRaised"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdQuotaSoon"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupPruneFailing"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupCopiesLate"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupStreamLate"}', value: 1}
          - {labels: '{etcd_cluster="billing", alertname="EtcdBackupNameTwice"}', value: 1}

  # The server certificate expires in five days, and the client certificate in a year.
  - interval: 1m
    input_series:
      - series: etcdr_cluster_info{job="etcdr", instance="a", etcd_cluster="shop"}
        values: 1x20
      - series: etcdr_certificate_expiry_timestamp_seconds{job="etcdr", instance="a", certificate="server"}
        values: 432000x20
      - series: etcdr_certificate_expiry_timestamp_seconds{job="etcdr", instance="a", certificate="client"}
        values: 31536000x20
    promql_expr_test:
      - expr: count by (certificate) (ALERTS{alertname="EtcdCertificateExpiring", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{certificate="server"}', value: 1}
