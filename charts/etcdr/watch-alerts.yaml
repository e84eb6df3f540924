# Prometheus alert rules for an agent in monitor-only mode (`etcd: none`). They cover every cluster
# in the agent's repositories, with the thresholds from the agent's configuration. Load this file as
# a rule file. To test the rules, run `promtool test rules watch-alerts.test.yaml`.
groups:
  - name: etcdr-watch
    rules:
      - alert: EtcdBackupWatchStale
        expr: max by (repository, etcd_cluster) (etcdr_watch_problem{problem="stale"}) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.repository }}/{{ $labels.etcd_cluster }} has no recent snapshot
          runbook: >-
            Find out why its backups have stopped, and take a snapshot manually.
      - alert: EtcdBackupWatchDamaged
        expr: max by (repository, etcd_cluster) (etcdr_watch_problem{problem="damaged"}) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: >-
            A drill or audit found a bad backup of
            {{ $labels.repository }}/{{ $labels.etcd_cluster }}
          runbook: >-
            Take a new snapshot now. See the agent's status page for details.
      - alert: EtcdBackupWatchGone
        expr: max by (repository, etcd_cluster) (etcdr_watch_problem{problem="gone"}) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: All backups of {{ $labels.repository }}/{{ $labels.etcd_cluster }} are missing
          runbook: >-
            Find out who deleted them. If the cluster was decommissioned, this alert clears after
            three days.
      - alert: EtcdBackupWatchTwoClusters
        expr: max by (repository, etcd_cluster) (etcdr_watch_problem{problem="two_clusters"}) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: >-
            Multiple etcd clusters are backed up as
            {{ $labels.repository }}/{{ $labels.etcd_cluster }}
          runbook: >-
            Give each cluster a unique `cluster` name in the configuration of its agents.
      - alert: EtcdBackupWatchUnreadable
        expr: max by (repository, etcd_cluster) (etcdr_watch_problem{problem="unreadable"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            A recent snapshot of {{ $labels.repository }}/{{ $labels.etcd_cluster }} is unreadable
          runbook: >-
            Run `etcdr snapshot list` to see which snapshot is affected and why.
      - alert: EtcdBackupWatchShrunk
        expr: max by (repository, etcd_cluster) (etcdr_watch_problem{problem="shrunk"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            The newest snapshot of {{ $labels.repository }}/{{ $labels.etcd_cluster }} is less than
            half the usual size
          runbook: >-
            This is expected after a defragmentation. Otherwise, etcd may have lost data: keep a
            copy of an older snapshot before it is deleted, and compare the two with
            `etcdr inspect`.
      - alert: EtcdBackupWatchUnproven
        expr: max by (repository, etcd_cluster) (etcdr_watch_problem{problem="unproven"}) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            No recovery drill of {{ $labels.repository }}/{{ $labels.etcd_cluster }} has passed
            recently
          runbook: >-
            Run `etcdr drill` for this cluster. The limit is drills.target_age, which defaults to
            two days.
      - alert: EtcdBackupWatchAuditFailing
        # An audit that finds corruption raises EtcdBackupWatchDamaged instead.
        expr: >-
          max by (repository, etcd_cluster)
          (etcdr_watch_upkeep_outcome{task="audit",outcome=~"warnings|incomplete"}) == 1
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: >-
            The last audit of {{ $labels.repository }}/{{ $labels.etcd_cluster }} has warnings or did
            not finish
          runbook: Read the log of the job or timer that runs `etcdr audit` for this cluster.
      - alert: EtcdBackupWatchAuditOverdue
        # The timestamp is 0 if no audit is recorded, which raises no alert.
        expr: >-
          time() - max by (repository, etcd_cluster)
          (etcdr_watch_upkeep_timestamp_seconds{task="audit"} > 0) > 8 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.repository }}/{{ $labels.etcd_cluster }} has not been audited in 8 days
          runbook: Check the job or timer that runs `etcdr audit` for this cluster.
      - alert: EtcdBackupWatchPruneStopped
        # The timestamp is 0 if no prune is recorded, which raises no alert.
        expr: >-
          time() - max by (repository, etcd_cluster)
          (etcdr_watch_upkeep_timestamp_seconds{task="prune"} > 0) > 8 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.repository }}/{{ $labels.etcd_cluster }} has not been pruned in 8 days
          runbook: Check the job or timer that runs `etcdr prune` for this cluster.
      - alert: EtcdBackupWatchPruneIncomplete
        # With a daily schedule, it takes two failed runs in a row.
        expr: >-
          max by (repository, etcd_cluster)
          (etcdr_watch_upkeep_outcome{task="prune",outcome=~"warnings|incomplete"}) == 1
        for: 30h
        labels: {severity: warning}
        annotations:
          summary: >-
            The last prune of {{ $labels.repository }}/{{ $labels.etcd_cluster }} has warnings or did
            not finish
          runbook: Read the log of the job or timer that runs `etcdr prune` for this cluster.
      - alert: EtcdBackupWatchRepositoryDown
        expr: max by (repository) (etcdr_watch_repository_up) == 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: Repository {{ $labels.repository }} cannot be listed
          runbook: >-
            Check the agent's status page for the error. The page shows the last known state of this
            repository's clusters.
      - alert: EtcdBackupWatchNotScraped
        expr: absent(etcdr_watch_repository_up)
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: Prometheus is not scraping the monitor-only agent
          runbook: >-
            Check that the agent is running and that Prometheus discovers it.
