# Alerts on the backups of all clusters. Load this file as a rule file. With the Prometheus
# operator, put `groups` under `spec` of a PrometheusRule. Each agent is one target, of any job.
#
# One job may hold the agents of many clusters. Every alert has the label etcd_cluster, and its
# summary names the cluster: each rule joins with etcdr_cluster_info, whose label etcd_cluster is
# `cluster` of the agent's configuration. What all agents of a cluster see is one alert for the
# cluster. What concerns one agent has the labels job and instance too. To try the rules with two
# clusters: `promtool test rules alerts.test.yaml`.
#
# Page on the first three: they say that a restore would lose more than was agreed. All others say
# why that may happen soon.
groups:
  - name: etcdr
    rules:
      - alert: EtcdBackupTooOld
        # The newest snapshot that any agent of the cluster knows.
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
          runbook: >-
            A restore now would lose more than was agreed. Open the agent's status page or run
            `etcdr status`: it says what failed and what to do. To save one by hand, run
            `etcdr snapshot save --agent unix:///run/etcdr/agent.sock`.
      - alert: EtcdRevisionWentBack
        # Young enough, and yet not on target.
        expr: >-
          group by (etcd_cluster) ((etcdr_on_target == 0
          and etcdr_newest_restorable_snapshot_age_seconds <= etcdr_target_age_seconds)
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The newest snapshot of {{ $labels.etcd_cluster }} holds less than an earlier one
          runbook: >-
            `etcdr status` names both. The etcd cluster was restored, or a member lost data. Hold
            the earlier snapshot with `etcdr snapshot hold` until you know which.
      - alert: EtcdBackupNobodyReady
        expr: >-
          max by (etcd_cluster) (etcdr_ready
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: No agent of {{ $labels.etcd_cluster }} can save
          runbook: >-
            Open /readyz of each agent, for example http://127.0.0.1:2383/readyz. It says why: its
            etcd member or the store does not answer.
      - alert: EtcdBackupNobodyScraped
        # A cluster whose agents were scraped within the last day, and no agent at all. Once it
        # fires, it lasts until an agent of the cluster is scraped again: after a day, only the
        # alert itself still knows the cluster. To end it for a cluster that you gave up, add
        # etcd_cluster!="NAME" to both selectors under last_over_time, for a day.
        expr: >-
          (group by (etcd_cluster) (last_over_time(etcdr_cluster_info[1d]))
          or group by (etcd_cluster) (last_over_time(ALERTS{alertname="EtcdBackupNobodyScraped",
          alertstate="firing", etcd_cluster!=""}[1d])))
          unless group by (etcd_cluster) (etcdr_cluster_info)
          or absent(etcdr_cluster_info)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: No agent of {{ or $labels.etcd_cluster "any cluster" }} is scraped
          runbook: >-
            Check that the agents run and that Prometheus finds them. Nobody sees whether there
            are backups. If the cluster was given up, the rule says how to end this.
      - alert: EtcdBackupAgentNotReady
        expr: >-
          etcdr_ready
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Agent {{ $labels.instance }} of {{ $labels.etcd_cluster }} cannot save
          runbook: >-
            Another agent takes its place for now. /readyz of this agent says why it cannot save.
      - alert: EtcdBackupRepositoryChanged
        expr: >-
          etcdr_repository_changed
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info == 1
        labels: {severity: critical}
        annotations:
          summary: >-
            The repository of {{ $labels.etcd_cluster }} is not what {{ $labels.instance }} knows
          runbook: >-
            Somebody changed etcdr.json in the store: its recipients, its id or its signature.
            Snapshots go on to the recipients that the agent knows. `etcdr repository show` says
            what has changed, and how to accept it if it was you.
      - alert: EtcdBackupSnapshotsMissing
        expr: >-
          etcdr_snapshots_missing
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: >-
            The newest snapshots of {{ $labels.etcd_cluster }} that {{ $labels.instance }} has seen
            are gone
          runbook: >-
            Somebody deleted or changed the newest snapshot in the store. Bring it back from the
            versions that the store keeps. If it was you, `etcdr repository accept --missing ID`.
      - alert: EtcdBackupCaptureFailing
        expr: >-
          increase(etcdr_snapshots_total{outcome="failed"}[3h])
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info > 1
        labels: {severity: warning}
        annotations:
          summary: >-
            Captures of {{ $labels.etcd_cluster }} by schedule {{ $labels.schedule }} fail on
            {{ $labels.instance }}
          runbook: >-
            The status page shows the last error. `etcdr config check` tries etcd, the store and
            the keys, one after the other.
      - alert: EtcdQuorumLost
        # Agents of one cluster may see different parts of it: one that sees quorum is enough.
        expr: >-
          max by (etcd_cluster) (etcdr_quorum
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: etcd cluster {{ $labels.etcd_cluster }} has no quorum
          runbook: >-
            `etcdr status` says how many members answer, for example "no quorum: 1 of 3 members
            answers". Start the members that do not answer. Snapshots are taken all the same and
            are marked suspect. If the members are lost for good, restore the newest snapshot.
      - alert: EtcdBackupTwoClusters
        expr: >-
          max by (etcd_cluster) (etcdr_live_clusters
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 1
        labels: {severity: critical}
        annotations:
          summary: Several etcd clusters save under the name {{ $labels.etcd_cluster }}
          runbook: >-
            `etcdr status` shows their ids. Give each its own `cluster` in the configuration. To
            restore meanwhile, name one: `etcdr restore latest@<cluster id>`.
      - alert: EtcdMembersDisagree
        expr: >-
          max by (etcd_cluster) (etcdr_members_dissenting
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A member of {{ $labels.etcd_cluster }} holds other data than the majority
          runbook: >-
            `etcdr status` names it. Do not restore from it. Remove the member from the cluster,
            and add it again with an empty data directory.
      - alert: EtcdMembersNotCompared
        # Three times the default of agreement.full_every.
        expr: >-
          time() - max by (etcd_cluster) (etcdr_last_full_comparison_timestamp_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 3 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The members of {{ $labels.etcd_cluster }} were not compared for three days
          runbook: >-
            Snapshots go on, but a member whose data differs would not be noticed. The full
            comparison stops writes for longer than agreement.max_stall allows:
            `etcdr snapshot show latest` says for how long. Give agreement.window a quiet hour, or
            compare once by hand with `etcdr snapshot save --agreement full`.
      - alert: EtcdBackupSuspect
        expr: >-
          sum by (etcd_cluster) (increase(etcdr_snapshots_total{outcome="suspect"}[3h])
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 0
        labels: {severity: critical}
        annotations:
          summary: A snapshot of {{ $labels.etcd_cluster }} was marked suspect
          runbook: >-
            `etcdr snapshot show latest` gives the reasons: no quorum, an alarm, or members
            without a majority. Until they are solved, restore an earlier snapshot if you must
            restore.
      - alert: EtcdDrillFoundBadBackup
        expr: >-
          max by (etcd_cluster) (etcdr_drill_outcome{outcome="backup_bad"}
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) == 1
        labels: {severity: critical}
        annotations:
          summary: A recovery drill of {{ $labels.etcd_cluster }} found the backup bad
          runbook: >-
            `etcdr drill --last` says what was wrong. Take a new snapshot now, and drill again with
            `etcdr drill`. `etcdr audit --level semantic` shows which other snapshots are bad.
      - alert: EtcdRestoreNotProven
        # Clusters where nobody drills have no such series. 0: no drill has proven a restore yet.
        expr: >-
          time() - max by (etcd_cluster) (etcdr_last_proven_restore_timestamp_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 48 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: No restore of {{ $labels.etcd_cluster }} was proven for 48 hours
          runbook: >-
            Look at what runs the drills: a CronJob, a timer, or the agent with `drills.cron`.
            `etcdr drill history` lists them. A drill that could not be carried out says nothing
            about the backup.
      - alert: EtcdBackupDamaged
        expr: >-
          group by (etcd_cluster) ((etcdr_last_verify_ok == 0
          or increase(etcdr_verifications_total{outcome="damaged"}[6h]) > 0)
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info)
        labels: {severity: critical}
        annotations:
          summary: A verification found a damaged snapshot of {{ $labels.etcd_cluster }}
          runbook: >-
            Save a new snapshot now. Then run `etcdr audit`, which checks all snapshots. The store
            does not return what was stored.
      - alert: EtcdBackupUnverified
        expr: >-
          increase(etcdr_verifications_total{outcome="unchecked"}[6h])
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info > 1
        labels: {severity: warning}
        annotations:
          summary: >-
            Snapshots of {{ $labels.etcd_cluster }} could not be verified on {{ $labels.instance }}
          runbook: >-
            Nothing wrong is known of them. The status page says why the check could not be made:
            an identity that is missing (restore.identities), or a store that did not answer.
      - alert: EtcdAlarmRaised
        expr: >-
          max by (etcd_cluster, kind) (etcdr_alarms
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 0
        labels: {severity: critical}
        annotations:
          summary: etcd cluster {{ $labels.etcd_cluster }} has raised alarm {{ $labels.kind }}
          runbook: >-
            NOSPACE: etcd refuses writes. Run `etcdr recover --reclaim-space` on a host. CORRUPT:
            find the member that differs and replace it. Do not disarm this alarm before that.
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
            Compact and defragment. Find out what grows with `etcdr inspect latest`. Or raise
            --quota-backend-bytes of etcd.
      - alert: EtcdBackupPruneFailing
        expr: >-
          sum by (etcd_cluster) (increase(etcdr_prunes_total{outcome="failed"}[2d])
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 1
        labels: {severity: warning}
        annotations:
          summary: Old snapshots of {{ $labels.etcd_cluster }} are not deleted
          runbook: >-
            This costs only space. Check that the identity that prunes may list and delete.
      - alert: EtcdBackupCopiesLate
        # One agent that cannot reach the second repository does no harm while another one can.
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
          summary: The copies of {{ $labels.etcd_cluster }} in {{ $labels.repository }} are late
          runbook: >-
            Snapshots are saved all the same, but they are in one place only. `etcdr status` says
            why they are not copied. To copy by hand, run `etcdr copy --since 1d --to NAME`.
      - alert: EtcdBackupStreamLate
        # The agents of a cluster archive its changes together: the one that is farthest counts.
        expr: >-
          min by (etcd_cluster) (etcdr_stream_age_seconds
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Changes of {{ $labels.etcd_cluster }} are not archived
          runbook: >-
            Snapshots are taken all the same. What changes between them would be lost. `etcdr
            status` says why: look at the member and the store.
      - alert: EtcdBackupConfigRefused
        expr: >-
          etcdr_config_refused
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Agent {{ $labels.instance }} of {{ $labels.etcd_cluster }} refused its changed
            configuration
          runbook: >-
            The old configuration stays in use until the agent is restarted. Then the agent would
            not start. `etcdr config check` names the wrong keys.
      - alert: EtcdBackupClockSkew
        expr: >-
          abs(etcdr_clock_skew_seconds)
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} of {{ $labels.etcd_cluster }} is off
          runbook: >-
            Ids of snapshots and the times of schedules use this clock. Check NTP on that machine.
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
            Resume it with `etcdr agent resume` when the reason for the pause is over.
      - alert: EtcdBackupNameTwice
        expr: >-
          sum by (etcd_cluster) (increase(etcdr_name_conflicts_total[15m])
          * on (job, instance) group_left (etcd_cluster) etcdr_cluster_info) > 0
        labels: {severity: warning}
        annotations:
          summary: Two agents of {{ $labels.etcd_cluster }} have the same name
          runbook: >-
            Give each agent its own agent.name. Their claims are not mixed up, but people cannot
            tell which machine a log line or a warning is about.
