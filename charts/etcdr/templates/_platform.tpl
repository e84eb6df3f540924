{{/*
Where etcd is. kubeadm keeps a client certificate for its own health checks. k3s and RKE2 write theirs
below the folder of the server, and label the nodes that run etcd. On Talos, only user 60 can read the
certificates, and they are mounted one by one, because the key of etcd's CA is next to them.
*/}}
{{- define "etcdr.etcd" -}}
{{- if eq .Values.platform "custom" }}
{{- toYaml .Values.etcd }}
{{- else if eq .Values.platform "kubeadm" -}}
endpoint: https://127.0.0.1:2379
certificates: /etc/kubernetes/pki/etcd
cacert: ca.crt
cert: healthcheck-client.crt
key: healthcheck-client.key
nodeLabel: node-role.kubernetes.io/control-plane
{{- else if eq .Values.platform "talos" -}}
endpoint: https://127.0.0.1:2379
certificates: /system/secrets/etcd
cacert: ca.crt
cert: admin.crt
key: admin.key
nodeLabel: node-role.kubernetes.io/control-plane
{{- else if eq .Values.platform "k0s" -}}
endpoint: https://127.0.0.1:2379
certificates: /var/lib/k0s/pki
cacert: etcd/ca.crt
cert: apiserver-etcd-client.crt
key: apiserver-etcd-client.key
nodeLabel: node-role.kubernetes.io/control-plane
{{- else -}}
endpoint: https://127.0.0.1:2379
certificates: /var/lib/rancher/{{ .Values.platform }}/server/tls/etcd
cacert: server-ca.crt
cert: client.crt
key: client.key
nodeLabel: node-role.kubernetes.io/etcd
{{- end }}
{{- end }}

{{/*
The user of all pods, unless that is root. Such a user cannot write to the directories that the kubelet
creates on the host, so the pods write only to emptyDir and extra volumes.
*/}}
{{- define "etcdr.user" -}}
{{- if eq .Values.platform "talos" }}60{{ end }}
{{- end }}

{{- define "etcdr.hasHostTools" -}}
{{- if and .Values.hostTools.enabled (not (include "etcdr.user" .)) }}true{{ end }}
{{- end }}

{{/*
What a new machine needs besides etcd's data: `paths` are saved, and `mounts` (with their types) let the
agent see them. The kubelet's whole directory is mounted because instance-config.yaml may be absent: mounting
that file alone would either fail or create it on the host.
*/}}
{{- define "etcdr.hostFiles" -}}
{{- $paths := list }}
{{- $mounts := dict }}
{{- if .Values.files.enabled }}
{{- if eq .Values.platform "kubeadm" }}
{{- $mounts = dict "/etc/kubernetes" "Directory" "/var/lib/kubelet" "Directory" }}
{{- range list "config.yaml" "instance-config.yaml" "kubeadm-flags.env" "pki" }}
{{- $paths = append $paths (print "/var/lib/kubelet/" .) }}
{{- end }}
{{- range list "pki" "manifests" "admin.conf" "super-admin.conf" "controller-manager.conf" "kubelet.conf" "scheduler.conf" }}
{{- $paths = append $paths (print "/etc/kubernetes/" .) }}
{{- end }}
{{- else if eq .Values.platform "k0s" }}
{{- $mounts = dict "/etc/k0s" "DirectoryOrCreate" }}
{{- range list "ca.crt" "ca.key" "sa.key" "sa.pub" "front-proxy-ca.crt" "front-proxy-ca.key" "etcd/ca.crt" "etcd/ca.key" }}
{{- $paths = append $paths (print "/var/lib/k0s/pki/" .) }}
{{- end }}
{{- $paths = append $paths "/etc/k0s" }}
{{- else if has .Values.platform (list "k3s" "rke2") }}
{{- $server := printf "/var/lib/rancher/%s/server" .Values.platform }}
{{- $mounts = dict $server "Directory" "/etc/rancher" "Directory" }}
{{- range list "token" "tls" "cred" "db/etcd/name" "db/etcd/config" }}
{{- $paths = append $paths (print $server "/" .) }}
{{- end }}
{{- $paths = concat $paths (list (print "/etc/rancher/" .Values.platform) "/etc/rancher/node/password") }}
{{- if eq .Values.platform "k3s" }}
{{- $_ := set $mounts "/etc/systemd/system" "DirectoryOrCreate" }}
{{- $paths = append $paths "/etc/systemd/system/k3s.service" }}
{{- end }}
{{- end }}
{{- range .Values.files.folders }}
{{- $_ := set $mounts . "Directory" }}
{{- $paths = append $paths . }}
{{- end }}
{{- end }}
{{- $_ := unset $mounts (include "etcdr.etcd" . | fromYaml).certificates }}
{{- dict "paths" $paths "mounts" $mounts | toYaml }}
{{- end }}
