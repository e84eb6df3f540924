# The agent as a static pod on kubeadm, without Helm. Set the image, and copy this file to
# /etc/kubernetes/manifests/etcdr.yaml on each control plane node. etcd's manifest stays as it is.
# Requires /etc/etcdr/etcdr.yaml. See docs/how-to/back-up-kubeadm.md#without-helm.
apiVersion: v1
kind: Pod
metadata:
  name: etcdr
  namespace: kube-system
  labels:
    app.kubernetes.io/name: etcdr
spec:
  # etcd listens on the loopback address of its host.
  hostNetwork: true
  priorityClassName: system-node-critical
  # Longer than agent.grace (25s), so that a running snapshot can finish or abort cleanly.
  terminationGracePeriodSeconds: 40
  containers:
    - name: agent
      image: ghcr.io/etcdr/etcdr:0.2.0
      args: ["agent"]
      securityContext:
        # Only root can read kubeadm's keys. No capabilities are needed for that.
        runAsUser: 0
        runAsGroup: 0
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: ["ALL"]
        seccompProfile:
          type: RuntimeDefault
      resources:
        requests:
          cpu: 50m
          memory: 96Mi
        limits:
          # The memory use of a snapshot barely depends on the size of the database.
          memory: 512Mi
      livenessProbe:
        httpGet:
          host: 127.0.0.1
          port: 2383
          path: /livez
        initialDelaySeconds: 10
        periodSeconds: 15
        failureThreshold: 4
      # `kubectl describe pod` shows the probe's output.
      readinessProbe:
        exec:
          command: ["etcdr", "agent", "ready"]
        timeoutSeconds: 10
        failureThreshold: 1
      volumeMounts:
        - name: config
          mountPath: /etc/etcdr
          readOnly: true
        - name: kubernetes
          mountPath: /etc/kubernetes
          readOnly: true
        - name: kubelet
          mountPath: /var/lib/kubelet
          readOnly: true
          # Otherwise this pod would keep the volumes of other pods mounted.
          mountPropagation: HostToContainer
        - name: run
          mountPath: /run/etcdr
        - name: state
          mountPath: /var/lib/etcdr
  volumes:
    - name: config
      hostPath:
        path: /etc/etcdr
        type: Directory
    - name: kubernetes
      hostPath:
        path: /etc/kubernetes
        type: Directory
    # The kubelet's configuration and certificates, for `files`.
    - name: kubelet
      hostPath:
        path: /var/lib/kubelet
        type: Directory
    # The agent's socket, for `etcdr status` on the host.
    - name: run
      hostPath:
        path: /run/etcdr
        type: DirectoryOrCreate
    # Local state, and changes that have not been uploaded yet.
    - name: state
      hostPath:
        path: /var/lib/etcdr
        type: DirectoryOrCreate
