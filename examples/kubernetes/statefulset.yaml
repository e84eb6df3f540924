# An etcd StatefulSet (not a control plane's etcd) with an agent sidecar for each member.
# See docs/how-to/back-up-statefulset.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: etcdr
  namespace: etcd
data:
  etcdr.yaml: |
    cluster: orders
    etcd:
      endpoint: http://127.0.0.1:2379
    repository:
      url: s3://backups/etcd
      credentials_file: /etc/etcdr-secret/store.env
      signing_key: /etc/etcdr-secret/signing.key
      public_key: /etc/etcdr-secret/signing.pub
    schedules:
      - name: hourly
        cron: "@hourly"
        jitter: 2m
    watch:
      target_age: 90m
    agent:
      # Lets Prometheus scrape from other nodes. The NetworkPolicy in rbac-and-network.yaml restricts
      # access.
      http: 0.0.0.0:2383
      # Local state (a few KB), which lets etcdr detect unexpected changes to the repository.
      state_dir: /var/lib/etcdr
---
apiVersion: v1
kind: Service
metadata:
  name: etcd
  namespace: etcd
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: etcd
  ports:
    - name: client
      port: 2379
    - name: peer
      port: 2380
    - name: etcdr
      port: 2383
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
      serviceAccountName: etcdr
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsUser: 65532
        runAsGroup: 65532
        runAsNonRoot: true
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: etcd
          image: registry.example/etcd:3.6
          env:
            - name: NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          # This ConfigMap exists only while a member that lost its volume rejoins.
          envFrom:
            - configMapRef:
                name: etcd-join
                optional: true
          command: ["etcd"]
          args:
            - --name=$(NAME)
            - --data-dir=/data/etcd
            - --listen-client-urls=http://0.0.0.0:2379
            - --advertise-client-urls=http://$(NAME).etcd.etcd:2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --initial-advertise-peer-urls=http://$(NAME).etcd.etcd:2380
            - --initial-cluster=etcd-0=http://etcd-0.etcd.etcd:2380,etcd-1=http://etcd-1.etcd.etcd:2380,etcd-2=http://etcd-2.etcd.etcd:2380
          volumeMounts:
            - name: data
              mountPath: /data
        - name: etcdr
          image: registry.example/etcdr:0.2.0
          args: ["agent", "--config", "/etc/etcdr/etcdr.yaml"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
            limits:
              memory: 256Mi
          ports:
            - name: etcdr
              containerPort: 2383
          livenessProbe:
            httpGet:
              port: etcdr
              path: /livez
            periodSeconds: 15
            failureThreshold: 4
          # No readinessProbe: /readyz fails when object storage or etcd is unreachable, and a backup
          # failure must not take etcd's pod out of service. Alert on it instead.
          volumeMounts:
            - name: config
              mountPath: /etc/etcdr
              readOnly: true
            - name: secret
              mountPath: /etc/etcdr-secret
              readOnly: true
            - name: run
              mountPath: /run/etcdr
            - name: data
              mountPath: /var/lib/etcdr
              subPath: etcdr
      volumes:
        - name: config
          configMap:
            name: etcdr
        - name: secret
          secret:
            secretName: etcdr-store
        - name: run
          emptyDir:
            medium: Memory
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 10Gi
