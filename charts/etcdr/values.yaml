# Required values: repository.url and recipients. See docs/how-to/back-up-kubeadm.md.

# Set to false to install nothing. A parent chart can use this as its dependency's `condition`.
enabled: true

# Name of the chart's resources. Defaults to the release name, or to RELEASE-etcdr in a subchart.
fullnameOverride: ""

# The repository that stores the backups.
repository:
  # s3://bucket/prefix, gs://bucket/prefix, az://container/prefix, or a directory on the host, such as
  # file:///var/backups/etcd. The chart creates and mounts the directory, which needs no credentials. With
  # several etcd nodes, it must be on storage that they all share. Backups on a node's own disk are lost with
  # that node.
  url: ""
  # Name of a Secret whose `store.env` key has lines such as AWS_ACCESS_KEY_ID=…. The credentials need
  # read and write permission, but not delete permission. If empty, the pods use `serviceAccount`, or else
  # the instance role of the control plane nodes. With the instance role, the Jobs also run on those nodes,
  # in the host network.
  credentials: ""
  # Additional CA certificates (PEM) to trust for the storage backend.
  cacert: ""

# Service account for all pods except the prune Jobs. Use it for IRSA, EKS Pod Identity, or Azure or GKE
# workload identity. It needs no Kubernetes RBAC permissions.
#
# - EKS Pod Identity: `serviceAccount.create=true` and `prune.serviceAccount.create=true`. Associate
#   the IAM roles with the service accounts `etcdr` and `etcdr-prune`.
# - Azure workload identity: The annotation `azure.workload.identity/client-id` on each service
#   account, `azure.workload.identity/use: "true"` in `podLabels`, and `AZURE_STORAGE_ACCOUNT_NAME`
#   in `extraEnv`.
# - An existing service account: `serviceAccount.name`, `prune.serviceAccount.name`.
# - The nodes' instance role: No values are needed. Jobs, including drills, then run on the etcd
#   nodes, so they use the disk and memory of those nodes.
#
# If you also need access keys, use two separate Secrets: `repository.credentials` for the agents
# and `prune.credentials` for the prune job. Do not put access keys in `extraEnv`, because every pod
# would receive them.
serviceAccount:
  # Whether to create the account. If unset, it is created when `annotations` is not empty.
  create: null
  # Name of an existing account, or of the account to create (default: the name of the chart's resources).
  name: ""
  annotations: {}
  labels: {}

# The age public keys (age1…) to encrypt backups to. `etcdr keygen` generates one. Keep the decryption key
# (identity.txt) outside the cluster: you cannot restore without it.
recipients: []

# Name of a Secret with the keys `signing.key` and `signing.pub`. If set, backups are signed. Otherwise,
# anyone who can write to the repository can forge one.
signing: ""

# Name of this cluster in the repository. Clusters that share a repository need different names.
cluster: default

# kubeadm, k3s, rke2, talos, k0s or custom. Determines etcd's endpoint and certificate paths. With custom,
# set them under `etcd`. With talos, the pods run as user 60, without host tools or host files.
platform: kubeadm
etcd:
  endpoint: ""
  # Host directory that contains etcd's certificates, followed by the file names in it.
  certificates: ""
  cacert: ca.crt
  cert: client.crt
  key: client.key
  # Label of the nodes that run etcd.
  nodeLabel: node-role.kubernetes.io/control-plane

# Saves the host files needed to rebuild a node with each snapshot, encrypted. On kubeadm, these are the
# CAs, keys, static pod manifests and encryption configuration, and the agent mounts /etc/kubernetes and
# /var/lib/kubelet to read them. On k3s and RKE2, they are the server token, CAs, keys and settings.
# When this is enabled, the decryption key and a backup give full control of the cluster.
files:
  enabled: true
  # Additional host directories to save, for example for an encryption configuration outside /etc/kubernetes.
  folders: []

# Additional etcdr.yaml settings (see docs/config.md), such as `schedules` or `watch`. The chart adapts the
# pods to them, and rejects settings that cannot work in a pod. Mount the files that they refer to with
# extraVolumes and extraVolumeMounts.
#
# The following settings also affect the Kubernetes resources that the chart creates:
# - `agent.http`: Sets the liveness probe and the metrics port.
# - `agent.admin.listen`: Must be a Unix socket. Its directory is mounted from the host.
# - `agent.grace`: Sets the termination grace period to this value plus 15 s.
# - `agent.state_dir`, `capture.spool.directory`, a `file://` URL in `repositories`: The directory
#   is mounted from the host, unless it is on an extra volume.
# - `drills.sandbox`: An `emptyDir` volume is mounted there, unless the path is on an extra volume.
# - `repositories[].credentials_file`: `/etc/etcdr/NAME` refers to the key `NAME` in the Secrets
#   `repository.credentials`, `prune.credentials` and `hostTools.credentials`.
# - `repositories[].retention`: With `prune.enabled`, adds a CronJob that prunes that repository.
# - Any other file path: Rejected unless `extraVolumeMounts` provides the file. Paths under `etcd`
#   and `files` may also be inside `files.folders`.
config:
  # Retention policy that the prune Job applies.
  retention: {keep_hourly: 48, keep_daily: 14, keep_weekly: 8, keep_monthly: 12}

# Installs the etcdr binary and its configuration on each control plane node, so that you can restore from
# the host when the cluster is down and cannot start containers.
#
# If you mount certificates, public keys or etcd client credentials from an extra Secret or
# ConfigMap volume, the chart also copies those files to `/opt/etcdr` on each control-plane node.
#
# The chart does not copy decryption keys, signing keys or the agents' storage credentials. The
# output of `helm install` lists any files that you must place on the nodes yourself.
hostTools:
  enabled: true
  folder: /opt/etcdr
  # Name of a Secret with read-only credentials, in the same format as repository.credentials.
  credentials: ""

# CronJob that applies config.retention. If disabled, snapshots are kept forever. Each entry of
# config.repositories with a `retention` gets its own CronJob.
prune:
  enabled: false
  schedule: "30 4 * * *"
  # Name of a Secret with credentials that have delete permission, in the same format as
  # repository.credentials. It is never mounted in the agents.
  credentials: ""
  # Like `serviceAccount`, for a cloud identity with delete permission. Prune never uses the agents' account.
  serviceAccount:
    create: null
    name: ""
    annotations: {}
    labels: {}

# CronJob that checks the integrity of stored snapshots, least recently verified first, and of archived
# changes. They share maxBytes. Data that has passed is read again once in 30 days.
# The job does not need the decryption key.
audit:
  enabled: true
  schedule: "45 3 * * *"
  maxBytes: 20GiB

# CronJob that restores the latest snapshot with any changes archived since (`now`), and starts etcd on the
# result. It needs the decryption key, so prefer to run it in another cluster.
drill:
  enabled: false
  schedule: "15 5 * * *"
  # Name of a Secret with the key `identity.txt` (the decryption key).
  identity: ""
  # Container image with the etcd version that your cluster runs, such as registry.k8s.io/etcd:3.6.5-0.
  etcdImage: ""
  # Disk space limit for the restored members.
  sandbox: 20Gi

# If 1 or more, audit and drill cover every cluster in the repository, each as an Indexed Job with this many
# pods. They skip clusters checked within `repeatAfter`, so keep that shorter than the interval between runs.
shards: 0
repeatAfter: 12h

# Monitor-only mode: takes no backups and needs no recipients. One pod reports the backup health of every
# cluster in repository.url and config.repositories. For external snapshots (files+s3://bucket/prefix), it
# also drills the latest one on drill.schedule, using drill.etcdImage. Jobs run only if `shards` is set.
watchOnly: false

monitoring:
  # Resources for the Prometheus Operator. With podMonitor, the agents serve their metrics and status pages
  # on port 2383 of all node addresses. The pages are read-only and have no authentication.
  podMonitor: false
  prometheusRule: false
  labels: {}

image:
  repository: ghcr.io/etcdr/etcdr
  # Defaults to the chart's appVersion.
  tag: ""
  # Image digest (sha256:…). Takes precedence over the tag.
  digest: ""
  pullSecrets: []

# Applied to every pod. The tolerations are added to the chart's own.
podLabels: {}
podAnnotations: {}
tolerations: []

# Applied to the container that accesses the repository, in every pod. If an extra volume contains a file://
# repository or the spool, sandbox or state directory, it replaces the chart's hostPath or emptyDir volume.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

resources:
  requests: {cpu: 50m, memory: 96Mi}
  limits: {memory: 512Mi}
