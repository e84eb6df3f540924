# Prometheus alert rules for etcdr agents. Load this file as a rule file. With the Prometheus
# Operator, put `groups` under the `spec` of a PrometheusRule. Scrape each agent as its own target.
#
# The job name does not matter, and one job can contain the agents of many clusters. Each rule joins
# with etcdr_cluster_info to get the etcd_cluster label, which is `cluster` in the agent's
# configuration. Cluster-wide problems fire one alert per cluster. Problems of a single agent also
# have the job and instance labels. To test the rules, run `promtool test rules alerts.test.yaml`.
#
# Page on at least the first three alerts: they mean that your RPO is missed or about to be. Most
# of the others report a cause that can lead to this.
groups:
  - name: etcdr
    rules:
      - alert: EtcdBackupTooOld
        # Uses the newest snapshot that any agent of the cluster reports.
        expr: >-
          min by (etcd_cluster) (etcdr_newest_restorable_snapshot_age_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info)
          > min by (etcd_cluster) (etcdr_target_age_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            The newest restorable snapshot of {{ $labels.etcd_cluster }} is older than the target
            age
          runbook: >-
            Restoring from a snapshot now would lose more data than watch.target_age allows. Open
            the agent's status page or run `etcdr status` to find the cause. To take a snapshot
            manually, run `etcdr snapshot save --agent unix:///run/etcdr/agent.sock`.
      - alert: EtcdRevisionWentBack
        # If the snapshot is recent but etcdr_on_target is 0, the cause is a rollback.
        expr: >-
          group by (etcd_cluster) ((etcdr_on_target == 0
          and etcdr_newest_restorable_snapshot_age_seconds <= etcdr_target_age_seconds)
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: etcd cluster {{ $labels.etcd_cluster }} was rolled back to an earlier revision
          runbook: >-
            The cluster lacks data that was backed up. etcd restarted empty, was rolled back or has
            split in two. Run `etcdr status` to find the last backup before that, which pruning
            keeps until you delete it by name.
      - alert: EtcdBackupNobodyReady
        expr: >-
          max by (etcd_cluster) (etcdr_ready
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: No agent of {{ $labels.etcd_cluster }} can take snapshots
          runbook: >-
            Check /readyz on each agent for the reason, for example http://127.0.0.1:2383/readyz.
            Usually etcd or the storage backend is unreachable.
      - alert: EtcdBackupNobodyScraped
        # Fires for a cluster that was scraped within the last day and no longer is, or if no agent
        # is scraped at all. The rule refers to its own alert, so it keeps firing beyond that day
        # until an agent is back. To clear it for a decommissioned cluster, add etcd_cluster!="NAME"
        # to both last_over_time selectors for one day.
        expr: >-
          (group by (etcd_cluster) (last_over_time(etcdr_cluster_info[1d]))
          or group by (etcd_cluster) (last_over_time(ALERTS{alertname="EtcdBackupNobodyScraped",
          alertstate="firing", etcd_cluster!=""}[1d])))
          unless group by (etcd_cluster) (etcdr_cluster_info)
          or absent(etcdr_cluster_info)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Prometheus is not scraping agents for {{ or $labels.etcd_cluster "any cluster" }}
          runbook: >-
            Backups are not being monitored. Check that the agents are running and that Prometheus
            discovers them. If the cluster was decommissioned, follow the comment in this rule to
            clear the alert.
      - alert: EtcdBackupAgentNotReady
        expr: >-
          etcdr_ready
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Agent {{ $labels.instance }} of {{ $labels.etcd_cluster }} cannot take snapshots
          runbook: >-
            Check /readyz on this agent for the reason. If another agent is ready, it takes the
            snapshots in the meantime.
      - alert: EtcdBackupRepositoryChanged
        expr: >-
          etcdr_repository_changed
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info == 1
        labels: {severity: critical}
        annotations:
          summary: >-
            The repository metadata of {{ $labels.etcd_cluster }} differs from the local state on
            {{ $labels.instance }}
          runbook: >-
            The recipients, ID or signature in etcdr.json have changed. The agent still encrypts
            snapshots to the recipients that it trusted before. Run `etcdr repository show` to see
            what changed and how to accept the change if it was intended.
      - alert: EtcdBackupSnapshotsMissing
        expr: >-
          etcdr_snapshots_missing
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: >-
            Recent backups of {{ $labels.etcd_cluster }} that {{ $labels.instance }} saw earlier are
            missing
          runbook: >-
            A recent snapshot or part of the change archive was deleted or modified in the
            repository. Recover it from the bucket's object versions. If the deletion was intended,
            run `etcdr repository accept --missing ID`.
      - alert: EtcdBackupCaptureFailing
        expr: >-
          increase(etcdr_snapshots_total{outcome="failed"}[3h])
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info > 1
        labels: {severity: warning}
        annotations:
          summary: >-
            Snapshots of {{ $labels.etcd_cluster }} for schedule {{ $labels.schedule }} are failing
            on {{ $labels.instance }}
          runbook: >-
            Check the status page for the last error. Run `etcdr config check` to test etcd, the
            repository and the keys.
      - alert: EtcdQuorumLost
        # In a network partition, agents can disagree. One agent that reports quorum is enough.
        expr: >-
          max by (etcd_cluster) (etcdr_quorum
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: etcd cluster {{ $labels.etcd_cluster }} has no quorum
          runbook: >-
            Run `etcdr status` to see which members are unreachable, and start them. Until then,
            snapshots are still taken and are marked suspect. If the members are permanently lost,
            run `etcdr recover` on a surviving host.
      - alert: EtcdBackupTwoClusters
        expr: >-
          max by (etcd_cluster) (etcdr_live_clusters
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 1
        labels: {severity: critical}
        annotations:
          summary: Multiple etcd clusters are backed up under the name {{ $labels.etcd_cluster }}
          runbook: >-
            Run `etcdr status` to see their cluster IDs, and give each cluster a unique `cluster`
            name in the configuration. Until then, specify the cluster when you restore:
            `etcdr restore now@<cluster ID>`.
      - alert: EtcdMembersDisagree
        expr: >-
          max by (etcd_cluster) (etcdr_members_dissenting
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A member of {{ $labels.etcd_cluster }} has data that differs from the majority
          runbook: >-
            Run `etcdr status` to identify the member, and do not restore from its data. Remove it
            from the cluster, then add it back with an empty data directory.
      - alert: EtcdMembersNotCompared
        # Three times the default of agreement.full_every.
        expr: >-
          time() - max by (etcd_cluster) (etcdr_last_full_comparison_timestamp_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 3 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.etcd_cluster }} has had no full consistency check for three days
          runbook: >-
            Snapshots are still taken, but an inconsistent member could go unnoticed. The check is
            skipped if it would block writes for longer than agreement.max_stall;
            `etcdr snapshot show latest` shows the estimate. Set agreement.window to a quiet period,
            or run the check once with `etcdr snapshot save --agreement full`.
      - alert: EtcdBackupSuspect
        expr: >-
          sum by (etcd_cluster) (increase(etcdr_snapshots_total{outcome="suspect"}[3h])
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 0
        labels: {severity: critical}
        annotations:
          summary: A snapshot of {{ $labels.etcd_cluster }} was marked suspect
          runbook: >-
            Run `etcdr snapshot list` to find the snapshot and `etcdr snapshot show ID` to see the
            reason: no quorum, a lagging member, inconsistent members or a CORRUPT alarm. If you
            need to restore, prefer an earlier snapshot in the last two cases. After a loss of
            quorum, the suspect snapshot often has the most recent data.
      - alert: EtcdDrillFoundBadBackup
        expr: >-
          max by (etcd_cluster) (etcdr_drill_outcome{outcome="backup_bad"}
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) == 1
        labels: {severity: critical}
        annotations:
          summary: A recovery drill of {{ $labels.etcd_cluster }} found a bad backup
          runbook: >-
            Run `etcdr drill --last` to see what failed. Take a new snapshot now and test it with
            `etcdr drill`. Check the other snapshots with `etcdr audit --level semantic`.
      - alert: EtcdRestoreNotProven
        # The series is absent for clusters without drills, and 0 until the first drill passes.
        expr: >-
          time() - max by (etcd_cluster) (etcdr_last_proven_restore_timestamp_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 48 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: No recovery drill of {{ $labels.etcd_cluster }} has passed in 48 hours
          runbook: >-
            Check the CronJob, systemd timer or agent (`drills.cron`) that runs the drills.
            `etcdr drill history` lists past drills. A drill that could not be completed does not
            mean that the backup is bad.
      - alert: EtcdBackupDamaged
        expr: >-
          group by (etcd_cluster) ((etcdr_last_verify_ok == 0
          or increase(etcdr_verifications_total{outcome="damaged"}[6h]) > 0)
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info)
        labels: {severity: critical}
        annotations:
          summary: Verification found a corrupt snapshot of {{ $labels.etcd_cluster }}
          runbook: >-
            Take a new snapshot now, then run `etcdr audit` to check all snapshots. The storage
            backend may be returning corrupt data.
      - alert: EtcdBackupUnverified
        expr: >-
          increase(etcdr_verifications_total{outcome="unchecked"}[6h])
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info > 1
        labels: {severity: warning}
        annotations:
          summary: >-
            Snapshots of {{ $labels.etcd_cluster }} could not be verified on {{ $labels.instance }}
          runbook: >-
            No corruption was found, but verification could not be completed. Check the status page
            for the reason. Usually the decryption key (restore.identities) is missing or the
            storage backend did not respond.
      - alert: EtcdAlarmRaised
        expr: >-
          max by (etcd_cluster, kind) (etcdr_alarms
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 0
        labels: {severity: critical}
        annotations:
          summary: etcd cluster {{ $labels.etcd_cluster }} has an active {{ $labels.kind }} alarm
          runbook: >-
            With NOSPACE, etcd refuses writes: run `etcdr recover --reclaim-space` on an etcd host.
            With CORRUPT, find the inconsistent member and replace it before you disarm the alarm.
      - alert: EtcdQuotaSoon
        expr: >-
          group by (etcd_cluster) ((etcdr_quota_left_seconds < 3 * 86400
          or etcdr_quota_db_size_bytes > 0.9 * etcdr_quota_bytes)
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The database of {{ $labels.etcd_cluster }} will reach its quota soon
          runbook: >-
            Compact and defragment etcd, find out what is growing with `etcdr inspect latest`, or
            raise etcd's --quota-backend-bytes.
      - alert: EtcdBackupPruneFailing
        expr: >-
          sum by (etcd_cluster) (increase(etcdr_prunes_total{outcome="failed"}[2d])
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 1
        labels: {severity: warning}
        annotations:
          summary: Pruning old snapshots of {{ $labels.etcd_cluster }} is failing
          runbook: >-
            No backups are at risk, but storage use keeps growing. Check that the credentials used
            for pruning allow listing and deleting objects.
      - alert: EtcdBackupAuditFoundDamage
        expr: >-
          max by (etcd_cluster) (etcdr_upkeep_outcome{task="audit",outcome="damaged"}
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) == 1
        labels: {severity: critical}
        annotations:
          summary: The last audit of {{ $labels.etcd_cluster }} found corrupt backups
          runbook: >-
            Take a new snapshot now. Run `etcdr audit --last` to see what is corrupt. The alert ends
            when a later audit finds no corruption.
      - alert: EtcdBackupAuditFailing
        # An audit that is still running is also incomplete, so allow time for it to finish.
        expr: >-
          max by (etcd_cluster) (etcdr_upkeep_outcome{task="audit",outcome=~"warnings|incomplete"}
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) == 1
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: The last audit of {{ $labels.etcd_cluster }} has warnings or did not finish
          runbook: >-
            Run `etcdr audit --last` to see the findings, and check the log of the job or timer that
            runs the audits.
      - alert: EtcdBackupAuditOverdue
        # The timestamp is 0 if no audit is recorded, which raises no alert.
        expr: >-
          time() - max by (etcd_cluster) ((etcdr_upkeep_timestamp_seconds{task="audit"} > 0)
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 8 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The backups of {{ $labels.etcd_cluster }} have not been audited in 8 days
          runbook: >-
            Check the CronJob or systemd timer that runs `etcdr audit`, and that its credentials can
            write under reports/audits/.
      - alert: EtcdBackupPruneStopped
        # The timestamp is 0 if no prune is recorded, which raises no alert.
        expr: >-
          time() - max by (etcd_cluster) ((etcdr_upkeep_timestamp_seconds{task="prune"} > 0)
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 8 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The backups of {{ $labels.etcd_cluster }} have not been pruned in 8 days
          runbook: >-
            No backups are at risk, but storage use keeps growing. Check the CronJob, systemd timer
            or agent (`prune.cron`) that runs `etcdr prune`.
      - alert: EtcdBackupPruneIncomplete
        # Covers prunes on any host. With a daily schedule, it takes two failed runs in a row.
        expr: >-
          max by (etcd_cluster) (etcdr_upkeep_outcome{task="prune",outcome=~"warnings|incomplete"}
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) == 1
        for: 30h
        labels: {severity: warning}
        annotations:
          summary: Prunes of {{ $labels.etcd_cluster }} fail or end with warnings
          runbook: >-
            Storage use may keep growing. Read the log of the last prune, and check that its
            credentials allow deleting objects.
      - alert: EtcdBackupCopiesLate
        # Does not fire as long as at least one agent reports that the replica is up to date.
        expr: >-
          (min by (etcd_cluster, repository) (etcdr_copy_lag_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info)
          > min by (etcd_cluster, repository) (etcdr_copy_within_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info))
          or (min by (etcd_cluster, repository) (etcdr_copy_stream_age_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info)
          > min by (etcd_cluster, repository) (etcdr_copy_within_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Replication of {{ $labels.etcd_cluster }} to {{ $labels.repository }} is behind
          runbook: >-
            Snapshots are still saved, but the newest backups are missing from this replica. Run
            `etcdr status` to see why. To replicate manually, run `etcdr copy --since 1d --to NAME`.
      - alert: EtcdBackupStreamLate
        # The agents of a cluster share one change archive, so the smallest lag applies.
        expr: >-
          min by (etcd_cluster) (etcdr_stream_age_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The change archive of {{ $labels.etcd_cluster }} is more than 2 minutes behind
          runbook: >-
            Changes that are in neither the archive nor a snapshot would be lost in a restore. Run
            `etcdr status` to see the cause, and check the etcd member and the storage backend.
      - alert: EtcdBackupConfigRefused
        expr: >-
          etcdr_config_refused
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Agent {{ $labels.instance }} of {{ $labels.etcd_cluster }} rejected its new
            configuration
          runbook: >-
            The agent is still using the previous configuration, and would fail to start if it were
            restarted. Run `etcdr config check` to list the invalid settings.
      - alert: EtcdCertificateExpiring
        expr: >-
          (etcdr_certificate_expiry_timestamp_seconds - time())
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The {{ $labels.certificate }} certificate on {{ $labels.instance }}
            ({{ $labels.etcd_cluster }}) has expired or expires within 30 days
          runbook: >-
            Backups stop when the certificate expires. Run `etcdr status` to see the date, then
            renew the certificate and replace its file.
      - alert: EtcdBackupClockSkew
        expr: >-
          abs(etcdr_clock_skew_seconds)
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The clock on {{ $labels.instance }} ({{ $labels.etcd_cluster }}) is off by more than 30
            seconds
          runbook: >-
            Snapshot IDs and schedules depend on this clock. Check NTP on that host.
      - alert: EtcdBackupPaused
        expr: >-
          etcdr_schedule_paused
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info == 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: >-
            Schedule {{ $labels.schedule }} of {{ $labels.etcd_cluster }} has been paused for a day
            on {{ $labels.instance }}
          runbook: >-
            If the pause is no longer needed, run `etcdr agent resume`. Add `--all` if the schedule
            was paused on all agents.
      - alert: EtcdBackupNameTwice
        expr: >-
          sum by (etcd_cluster) (increase(etcdr_name_conflicts_total[15m])
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 0
        labels: {severity: warning}
        annotations:
          summary: Two agents of {{ $labels.etcd_cluster }} have the same name
          runbook: >-
            Set a unique agent.name on each agent. Locking still works, but you cannot tell which
            host a log line or warning comes from.
