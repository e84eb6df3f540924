{{/*
Where etcd is. kubeadm keeps a client certificate for its own health checks. k3s and RKE2 write theirs
below the folder of the server, and label the nodes that run etcd.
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
What a new machine needs besides etcd's data: `paths` are saved, and `mounts` (with their types) let the
agent see them. Not all of /var/lib/kubelet: the volumes of every pod are there.
*/}}
{{- define "etcdr.hostFiles" -}}
{{- $paths := list }}
{{- $mounts := dict }}
{{- if .Values.files.enabled }}
{{- if eq .Values.platform "kubeadm" }}
{{- $mounts = dict "/var/lib/kubelet/config.yaml" "File" "/var/lib/kubelet/kubeadm-flags.env" "File" "/var/lib/kubelet/pki" "Directory" }}
{{- $paths = keys $mounts | sortAlpha }}
{{- $_ := set $mounts "/etc/kubernetes" "Directory" }}
{{- range list "pki" "manifests" "admin.conf" "controller-manager.conf" "kubelet.conf" "scheduler.conf" }}
{{- $paths = append $paths (print "/etc/kubernetes/" .) }}
{{- end }}
{{- else if ne .Values.platform "custom" }}
{{- $server := printf "/var/lib/rancher/%s/server" .Values.platform }}
{{- $mounts = dict $server "Directory" }}
{{- $paths = list (print $server "/token") }}
{{- end }}
{{- range .Values.files.folders }}
{{- $_ := set $mounts . "Directory" }}
{{- $paths = append $paths . }}
{{- end }}
{{- end }}
{{- $_ := unset $mounts (include "etcdr.etcd" . | fromYaml).certificates }}
{{- dict "paths" $paths "mounts" $mounts | toYaml }}
{{- end }}
