# A new volume for one member of statefulset.yaml, and a Job that restores the member onto it.
# docs/how-to/back-up-statefulset.md replaces __MEMBER__, __POINT__ and __TOKEN__.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  # The name that the StatefulSet expects. Keep the spec equal to its volumeClaimTemplates.
  name: data-__MEMBER__
  namespace: etcd
  labels:
    app: etcd
spec:
  accessModes: ["ReadWriteOnce"]
  resources:
    requests:
      storage: 10Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  name: restore-__MEMBER__
  namespace: etcd
  labels:
    app: etcdr-restore
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        app: etcdr-restore
    spec:
      restartPolicy: Never
      serviceAccountName: etcdr
      automountServiceAccountToken: false
      # The user and group of etcd, which must own the files.
      securityContext:
        runAsUser: 65532
        runAsGroup: 65532
        runAsNonRoot: true
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: restore
          image: registry.example/etcdr:0.2.0
          # The members form one cluster only if all arguments except --name are identical.
          args:
            - restore
            - --config=/etc/etcdr/etcdr.yaml
            - --identity=/etc/etcdr-identity/identity.txt
            - --data-dir=/data/etcd
            - --name=__MEMBER__
            - --initial-cluster=etcd-0=http://etcd-0.etcd.etcd:2380,etcd-1=http://etcd-1.etcd.etcd:2380,etcd-2=http://etcd-2.etcd.etcd:2380
            - --initial-cluster-token=__TOKEN__
            - --bump-revision=1000000000
            - --mark-compacted
            - --warnings-ok
            - "__POINT__"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: data
              mountPath: /data
            - name: config
              mountPath: /etc/etcdr
              readOnly: true
            - name: secret
              mountPath: /etc/etcdr-secret
              readOnly: true
            - name: identity
              mountPath: /etc/etcdr-identity
              readOnly: true
            - name: scratch
              mountPath: /tmp
            - name: scratch
              mountPath: /var/lib/etcdr
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-__MEMBER__
        - name: config
          configMap:
            name: etcdr
        - name: secret
          secret:
            secretName: etcdr-store
        - name: identity
          secret:
            secretName: etcdr-identity
        - name: scratch
          emptyDir: {}
