# Two values must be set: repository.url and recipients. docs/how-to/back-up-kubeadm.md has the steps.

# `false` installs nothing. A parent chart can name this value in its dependency's `condition`.
enabled: true

# Name of the chart's objects. By default it is the release's, or RELEASE-etcdr in a subchart.
fullnameOverride: ""

# Where snapshots go.
repository:
  # s3://bucket/prefix, gs://bucket/prefix, az://container/prefix, or file:///folder on the hosts: a
  # disk that they share and that survives them.
  url: ""
  # Name of a Secret whose key `store.env` has lines such as AWS_ACCESS_KEY_ID=…. These credentials
  # write and never need to delete. Without it, `serviceAccount` applies, or else the instance role of
  # the control-plane nodes. The Jobs then run on those nodes too, in the host network.
  credentials: ""
  # CA certificates (PEM text) of a store whose certificate the system does not know.
  cacert: ""

# Service account of all pods except prune's, for IRSA, EKS Pod Identity, or Azure or GKE workload
# identity. It needs no Kubernetes role.
serviceAccount:
  # Whether the chart creates the account. If unset, it does when there are annotations.
  create: null
  # Name of an existing account, or of the one to create (by default that of the chart's objects).
  name: ""
  annotations: {}
  labels: {}

# Whom snapshots are encrypted to: the public keys (age1…) that `etcdr keygen` prints. Keep the
# identity outside of the cluster: without it nothing can be restored.
recipients: []

# Name of a Secret with `signing.key` and `signing.pub`: snapshots are signed.
signing: ""

# Name of this cluster in the repository. Each cluster needs its own.
cluster: default

# Where etcd and its certificates are: kubeadm, k3s, rke2, or custom with the values of `etcd`.
platform: kubeadm
etcd:
  endpoint: ""
  # Folder on the hosts, and names of files in it.
  certificates: ""
  cacert: ca.crt
  cert: client.crt
  key: client.key
  # Label of the nodes that run etcd.
  nodeLabel: node-role.kubernetes.io/control-plane

# Saves what a new machine needs with each snapshot, encrypted: kubeadm's authorities, keys, manifests
# and encryption configuration, or the token and configuration of k3s and RKE2. Who holds the identity then
# holds the cluster. On kubeadm, the agent mounts /etc/kubernetes and /var/lib/kubelet for this.
files:
  enabled: true
  # Further folders of the hosts, such as that of an encryption configuration outside of /etc/kubernetes.
  folders: []

# Other keys of etcdr.yaml (docs/config.md), such as schedules or watch. The pods follow them, and a key
# that cannot work in a pod is rejected. Files that they name come from extraVolumes.
config:
  # What `prune` keeps.
  retention: {keep_hourly: 48, keep_daily: 14, keep_weekly: 8, keep_monthly: 12}

# Keeps etcdr and its configuration on each control-plane node. When the cluster is dead, no container
# starts, and `/opt/etcdr/etcdr restore` is there.
hostTools:
  enabled: true
  folder: /opt/etcdr
  # Name of a Secret as that of repository.credentials, which can only read.
  credentials: ""

# Deletes what config.retention does not keep. Without it, snapshots stay forever. Each entry of
# config.repositories that has a `retention` gets a CronJob of its own.
prune:
  enabled: false
  schedule: "30 4 * * *"
  # Name of a Secret as that of repository.credentials, which may delete. The agents never get it.
  credentials: ""
  # As `serviceAccount`, for an identity that may delete. Prune never uses the agents' account.
  serviceAccount:
    create: null
    name: ""
    annotations: {}
    labels: {}

# Reads stored snapshots again, those first that have waited longest, and needs no identity.
audit:
  enabled: true
  schedule: "45 3 * * *"
  maxBytes: 20GiB

# Restores the newest snapshot every night, and starts etcd on it. It needs the identity, so it is
# better done in another cluster.
drill:
  enabled: false
  schedule: "15 5 * * *"
  # Name of a Secret with `identity.txt`.
  identity: ""
  # An image with the etcd that your cluster runs, such as registry.k8s.io/etcd:3.5.24-0.
  etcdImage: ""
  # Room for the restored members.
  sandbox: 20Gi

# With 1 or more, audit and drill cover all clusters of the repository, each as an Indexed Job of so many
# pods. A cluster that was done in the last `repeatAfter` is skipped: keep it below their schedules.
shards: 0
repeatAfter: 12h

# Saves nothing, and needs no recipients: one pod shows how all clusters of repository.url and
# config.repositories are. Of other programs' files (files+s3://bucket/prefix) it drills the newest at
# drill.schedule, in drill.etcdImage. There are no jobs but those of `shards`.
watchOnly: false

monitoring:
  # For the Prometheus Operator. The agents then show their pages, which have no password and change
  # nothing, on port 2383 of every address of their nodes.
  podMonitor: false
  prometheusRule: false
  labels: {}

image:
  repository: ghcr.io/etcdr/etcdr
  # The version of the chart, if empty.
  tag: ""
  # sha256:…, which pins the image whatever the tag is.
  digest: ""
  pullSecrets: []

# For every pod of the chart. The tolerations are added to the chart's own.
podLabels: {}
podAnnotations: {}
tolerations: []

# For every pod of the chart, in the container that accesses the repository. An extra volume replaces the
# hostPath or emptyDir volume of a file:// repository, spool, sandbox or state directory that it contains.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

resources:
  requests: {cpu: 50m, memory: 96Mi}
  limits: {memory: 512Mi}
