# A nightly drill: restores the latest snapshot and any changes archived since inside the pod, starts
# etcd on the data, and compares the result with what was saved. Preferably run it in a different
# cluster, and never on the control plane nodes of the cluster that is backed up.
# See docs/how-to/drill-every-night.md. The image must include etcd: ../docker/drill.Dockerfile.
#
# Exit codes: 0 passed, 3 passed with warnings, 20 the backup is bad. Any other code means that the
# drill could not run, and is not a verdict on the backup. Only those failures are retried, unless they
# are permanent.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: etcdr-drill
  namespace: etcd-drills
spec:
  schedule: "15 4 * * *"
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 7200
  jobTemplate:
    spec:
      backoffLimit: 1
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes:
              containerName: drill
              operator: In
              # Verdicts, and permanent errors: invalid arguments, no repository, wrong key,
              # invalid configuration.
              values: [2, 3, 10, 12, 20, 64]
          - action: Ignore
            onPodConditions:
              - type: DisruptionTarget
      # Longer than drills.max_time.
      activeDeadlineSeconds: 3600
      template:
        metadata:
          labels:
            app: etcdr-drill
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          # Time to remove the sandbox.
          terminationGracePeriodSeconds: 30
          securityContext:
            runAsUser: 65532
            runAsNonRoot: true
            fsGroup: 65532
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: drill
              image: registry.example/etcdr-drill:0.2.0
              args:
                - drill
                - now
                - --config=/etc/etcdr/etcdr.yaml
              volumeMounts:
                # etcdr.yaml (../config/drill.yaml), store.env, keys/ and pki/.
                - name: config
                  mountPath: /etc/etcdr
                  readOnly: true
                - name: sandbox
                  mountPath: /var/cache/etcdr
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
              resources:
                requests:
                  memory: 2Gi
                limits:
                  memory: 4Gi
          volumes:
            - name: config
              projected:
                defaultMode: 0440
                sources:
                  - secret:
                      name: etcdr-drill
                  - secret:
                      name: etcdr-drill-keys
                      items:
                        - key: identity.txt
                          path: keys/identity.txt
                        - key: signing.pub
                          path: keys/signing.pub
                        - key: drill.key
                          path: keys/drill.key
                        - key: drill.pub
                          path: keys/drill.pub
            # Size this for three members plus one more copy of the largest database.
            - name: sandbox
              emptyDir:
                sizeLimit: 40Gi
