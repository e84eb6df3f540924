# An etcd StatefulSet (not a control plane's etcd) whose pods run `etcdr node`: etcd and its agent in
# one container. Build the image with examples/docker/drill.Dockerfile. See docs/node.md.
# Create the Secret etcdr-store as in docs/how-to/back-up-statefulset.md#install.
apiVersion: v1
kind: ConfigMap
metadata:
  name: etcdr-node
  namespace: etcd
data:
  # An init container replaces POD with the name of each pod.
  etcdr.yaml: |
    cluster: orders
    etcd:
      endpoint: http://127.0.0.1:2379
    repository:
      url: s3://backups/etcd
      credentials_file: /etc/etcdr-secret/store.env
      signing_key: /etc/etcdr-secret/signing.key
      public_key: /etc/etcdr-secret/signing.pub
    agent:
      http: 0.0.0.0:2383
      state_dir: /state/agent
      admin:
        listen: ""
    node:
      on_data_loss: join
      state_dir: /state/node
      flags:
        name: POD
        data-dir: /data/etcd
        listen-client-urls: http://0.0.0.0:2379
        advertise-client-urls: http://POD.etcd.etcd:2379
        listen-peer-urls: http://0.0.0.0:2380
        initial-advertise-peer-urls: http://POD.etcd.etcd:2380
        initial-cluster: etcd-0=http://etcd-0.etcd.etcd:2380,etcd-1=http://etcd-1.etcd.etcd:2380,etcd-2=http://etcd-2.etcd.etcd:2380
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
  namespace: etcd
spec:
  serviceName: etcd
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: etcd
  template:
    metadata:
      labels:
        app: etcd
    spec:
      automountServiceAccountToken: false
      # The sum of agent.grace and node.grace, plus a margin.
      terminationGracePeriodSeconds: 70
      securityContext:
        runAsUser: 65532
        runAsGroup: 65532
        runAsNonRoot: true
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: names
          image: registry.example/busybox:1
          env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          command: ["sh", "-c", 'sed "s/POD/$POD/" /template/etcdr.yaml > /config/etcdr.yaml']
          volumeMounts:
            - name: template
              mountPath: /template
              readOnly: true
            - name: config
              mountPath: /config
      containers:
        - name: node
          image: registry.example/etcdr-with-etcd:0.2.0
          args: ["node", "--config", "/etc/etcdr/etcdr.yaml"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          ports:
            - name: client
              containerPort: 2379
            - name: peer
              containerPort: 2380
            - name: etcdr
              containerPort: 2383
          # Checks only etcd: an object storage outage must not take the pod out of service.
          readinessProbe:
            httpGet:
              port: etcdr
              path: /etcd/readyz
            periodSeconds: 5
          volumeMounts:
            - name: data
              mountPath: /data
            - name: state
              mountPath: /state
            - name: config
              mountPath: /etc/etcdr
              readOnly: true
            - name: secret
              mountPath: /etc/etcdr-secret
              readOnly: true
      volumes:
        - name: template
          configMap:
            name: etcdr-node
        - name: config
          emptyDir: {}
        - name: secret
          secret:
            secretName: etcdr-store
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 10Gi
    # The supervisor's local state. Keep it on a different disk from etcd's data.
    - metadata:
        name: state
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 100Mi
