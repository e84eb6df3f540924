{{/* The parts that all pods share. */}}

{{/* Labels and annotations: (dict "root" $ "component" "agent" "annotations" (dict)) */}}
{{- define "etcdr.podMetadata" -}}
{{- $labels := set (include "etcdr.labels" .root | fromYaml) "app.kubernetes.io/component" .component -}}
labels:
  {{- merge $labels (.root.Values.podLabels | default dict) | include "etcdr.stringMap" | nindent 2 }}
{{- with merge (.annotations | default dict) (.root.Values.podAnnotations | default dict) }}
annotations:
  {{- include "etcdr.stringMap" . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The metadata of an agent's pod. The checksum restarts it, because some keys are read only at startup. */}}
{{- define "etcdr.agentMetadata" -}}
{{- include "etcdr.podMetadata" (dict "root" . "component" "agent" "annotations" (dict
  "kubectl.kubernetes.io/default-container" "agent"
  "checksum/config" (include "etcdr.configData" . | sha256sum))) }}
{{- end }}

{{/*
The identity, placement and security of a pod. `credentials` is the name of its Secret:
(dict "root" $ "workload" "job" "role" "prune" "credentials" "" "besideEtcd" false)
*/}}
{{- define "etcdr.podSpec" -}}
{{- $values := .root.Values }}
{{- $account := include "etcdr.account" (dict "root" .root "prune" (eq .role "prune")) | fromJson }}

{{- $usesHostPath := false }}
{{- $lacksCredentials := false }}
{{- range .repositories | default (include "etcdr.repositories" .root | fromJsonArray) }}
  {{- if .folder }}
    {{- $extra := include "etcdr.extraMountOf" (list $.root .folder) | fromJson }}
    {{- if or (not $extra) $extra.hostPath }}{{ $usesHostPath = true }}{{ end }}
  {{- else if .name }}
    {{- if not .credentials_file }}{{ $lacksCredentials = true }}{{ end }}
  {{- else if not (or $.credentials (and .credentials_file (ne $.role "prune"))) }}
    {{- $lacksCredentials = true }}
  {{- end }}
{{- end }}
{{- range $values.extraVolumes }}
  {{- if and .hostPath (not $values.watchOnly) }}{{ $usesHostPath = true }}{{ end }}
{{- end }}

{{- /* The instance role is that of the agents' nodes, and IMDSv2 with a hop limit of 1 does not reach the
pod network. */}}
{{- $usesInstanceRole := and $lacksCredentials (not $account.name) (not $values.watchOnly) }}
{{- $toleration := dict "operator" "Exists" -}}

automountServiceAccountToken: false
{{- with $account.name }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- /* An agent needs the host network because etcd listens on the loopback address. */}}
{{- if or $usesInstanceRole (eq .workload "agent") }}
hostNetwork: true
{{- end }}
affinity:
  nodeAffinity:
    {{- if or .besideEtcd $usesHostPath $usesInstanceRole }}
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions:
            - {key: {{ (include "etcdr.etcd" .root | fromYaml).nodeLabel }}, operator: Exists}
    {{- else }}
    {{- $_ := set $toleration "key" "node-role.kubernetes.io/control-plane" }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        preference:
          matchExpressions:
            - {key: node-role.kubernetes.io/control-plane, operator: DoesNotExist}
    {{- end }}
tolerations: {{- prepend ($values.tolerations | default list) $toleration | uniq | toYaml | nindent 2 }}
{{- with $values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
securityContext: {{- include "etcdr.podSecurity" .root | nindent 2 }}
volumes: {{- include "etcdr.volumes" . | nindent 2 }}
{{- end }}

{{/* The environment and mounts of the container that accesses the repository. Arguments: etcdr.podSpec's. */}}
{{- define "etcdr.mainContainer" -}}
{{- $env := list (dict "name" "ETCDR_INSTALLER" "value" "helm") }}
{{- $needsTmpdir := has .workload (list "watch" "drill") }}
{{- range .root.Values.extraEnv | default list | deepCopy }}
  {{- if hasKey . "value" }}{{ $_ := set . "value" (include "etcdr.string" .value) }}{{ end }}
  {{- if eq .name "TMPDIR" }}{{ $needsTmpdir = false }}{{ end }}
  {{- $env = append $env . }}
{{- end }}
{{- if $needsTmpdir }}
  {{- $env = prepend $env (dict "name" "TMPDIR" "value" (include "etcdr.settings" .root | fromJson).sandbox) }}
{{- end -}}
securityContext: {{- include "etcdr.security" . | nindent 2 }}
terminationMessagePolicy: FallbackToLogsOnError
env: {{- toYaml $env | nindent 2 }}
volumeMounts: {{- include "etcdr.volumeMounts" . | nindent 2 }}
{{- end }}

{{/* Copies etcdr to /tools, because drills run in an etcd image. */}}
{{- define "etcdr.toolsContainer" -}}
- name: etcdr
  image: {{ include "etcdr.image" . }}
  args: [agent, host-tools, /tools, --once]
  securityContext: {{- include "etcdr.security" . | nindent 4 }}
  volumeMounts:
    - {name: tools, mountPath: /tools}
{{- end }}

{{/*
Root without any capability reads what belongs to root, such as kubeadm's keys, and nothing else that
others cannot. On hosts with SELinux, only this type may read files of the host.
*/}}
{{- define "etcdr.podSecurity" -}}
{{- $user := include "etcdr.user" . -}}
runAsUser: {{ $user | default 0 }}
runAsGroup: {{ $user | default 0 }}
{{- with $user }}
fsGroup: {{ . }}
{{- end }}
seccompProfile: {type: RuntimeDefault}
seLinuxOptions: {type: spc_t}
{{- end }}

{{- define "etcdr.security" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}
