# Backups without an agent. The first CronJob saves a snapshot from a healthy member every hour. The
# second prunes once a day, using separate credentials with delete permission.
#
# A Job treats any non-zero exit code as a failure and retries up to backoffLimit times. With
# --warnings-ok, a save that succeeds with warnings exits with code 0 instead of 3; the warnings are
# still logged. podFailurePolicy fails the Job immediately on errors that a retry cannot fix. It
# requires restartPolicy: Never and Kubernetes 1.26 or later.
# See docs/how-to/back-up-without-an-agent.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: etcdr-jobs
  namespace: etcd
data:
  etcdr.yaml: |
    cluster: orders
    repository:
      url: s3://backups/etcd
      # Replace with the public key that you passed to `etcdr init`. Saves fail until you do.
      recipients:
        - age1-replace-with-your-recipient
    retention:
      keep_hourly: 48
      keep_daily: 14
      keep_weekly: 8
      keep_monthly: 12
    agent:
      # Local state (a few KB), which lets etcdr detect unexpected changes to the repository.
      state_dir: /var/lib/etcdr
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: etcdr-jobs
  namespace: etcd
spec:
  accessModes: ["ReadWriteOnce"]
  resources:
    requests:
      storage: 16Mi
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: etcdr-save
  namespace: etcd
spec:
  schedule: "0 * * * *"
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 1800
  jobTemplate:
    spec:
      backoffLimit: 2
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes:
              containerName: save
              operator: In
              # Permanent errors: invalid arguments, no repository, wrong key, invalid configuration.
              values: [2, 10, 12, 64]
          - action: Ignore
            onPodConditions:
              - type: DisruptionTarget
      activeDeadlineSeconds: 3000
      template:
        metadata:
          labels:
            app: etcdr-save
        spec:
          restartPolicy: Never
          serviceAccountName: etcdr
          automountServiceAccountToken: false
          securityContext:
            runAsUser: 65532
            runAsGroup: 65532
            runAsNonRoot: true
            fsGroup: 65532
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: save
              image: registry.example/etcdr:0.2.0
              args:
                - snapshot
                - save
                - --config=/etc/etcdr/etcdr.yaml
                - --endpoints=http://etcd-0.etcd.etcd:2379,http://etcd-1.etcd.etcd:2379,http://etcd-2.etcd.etcd:2379
                - --warnings-ok
              envFrom:
                - secretRef:
                    name: etcdr-store-env
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
              resources:
                limits:
                  memory: 256Mi
              volumeMounts:
                - name: config
                  mountPath: /etc/etcdr
                  readOnly: true
                - name: state
                  mountPath: /var/lib/etcdr
          volumes:
            - name: config
              configMap:
                name: etcdr-jobs
            - name: state
              persistentVolumeClaim:
                claimName: etcdr-jobs
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: etcdr-prune
  namespace: etcd
spec:
  schedule: "30 4 * * *"
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 1800
  jobTemplate:
    spec:
      backoffLimit: 2
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes:
              containerName: prune
              operator: In
              # Permanent errors: invalid arguments, no repository, wrong key, invalid configuration.
              values: [2, 10, 12, 64]
          - action: Ignore
            onPodConditions:
              - type: DisruptionTarget
      activeDeadlineSeconds: 3000
      template:
        metadata:
          labels:
            app: etcdr-prune
        spec:
          restartPolicy: Never
          serviceAccountName: etcdr
          automountServiceAccountToken: false
          securityContext:
            runAsUser: 65532
            runAsGroup: 65532
            runAsNonRoot: true
            fsGroup: 65532
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: prune
              image: registry.example/etcdr:0.2.0
              args:
                - prune
                - --config=/etc/etcdr/etcdr.yaml
                - --warnings-ok
              envFrom:
                - secretRef:
                    name: etcdr-prune-env
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
              volumeMounts:
                - name: config
                  mountPath: /etc/etcdr
                  readOnly: true
                - name: state
                  mountPath: /var/lib/etcdr
          volumes:
            - name: config
              configMap:
                name: etcdr-jobs
            - name: state
              persistentVolumeClaim:
                claimName: etcdr-jobs
