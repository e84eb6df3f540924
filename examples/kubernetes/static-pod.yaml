# An agent beside the etcd of kubeadm, without Helm: copy this file as it is to
# /etc/kubernetes/manifests/etcdr.yaml on each control-plane node. etcd's own manifest is not touched.
# It needs /etc/etcdr/etcdr.yaml. The steps: docs/how-to/back-up-kubeadm.md#without-helm.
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
  # Longer than agent.grace (25s), so that a capture can finish or be given up cleanly.
  terminationGracePeriodSeconds: 40
  containers:
    - name: agent
      image: ghcr.io/etcdr/etcdr:0.1.0
      args: ["agent"]
      securityContext:
        # Root without any capability can read kubeadm's keys, and nothing else that others cannot.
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
          # A capture needs little more memory for a large database than for a small one.
          memory: 512Mi
      livenessProbe:
        httpGet:
          host: 127.0.0.1
          port: 2383
          path: /livez
        initialDelaySeconds: 10
        periodSeconds: 15
        failureThreshold: 4
      # `kubectl describe pod` shows what this prints.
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
    # `etcdr status` on the host reaches the agent there.
    - name: run
      hostPath:
        path: /run/etcdr
        type: DirectoryOrCreate
    # What this machine has seen of the repository, and changes that wait for the store.
    - name: state
      hostPath:
        path: /var/lib/etcdr
        type: DirectoryOrCreate
