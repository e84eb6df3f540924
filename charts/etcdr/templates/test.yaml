{{- if and (include "etcdr.enabled" .) (not .Values.watchOnly) }}
{{- $admin := (include "etcdr.settings" . | fromJson).admin }}
{{- $run := trimPrefix "unix://" $admin | dir }}
{{- $pod := dict "root" $ "workload" "job" "role" "check" "besideEtcd" true
  "credentials" .Values.repository.credentials }}
{{- $reachesAgent := not (include "etcdr.user" .) }}
{{- if $reachesAgent }}
{{- $_ := set $pod "volumes" (list (dict "name" "run" "hostPath" (dict "path" $run))) }}
{{- end }}
# `helm test` takes a snapshot through an agent whose socket is on the host, and verifies the stored data.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "etcdr.fullname" . }}-test
  namespace: {{ .Release.Namespace }}
  {{- include "etcdr.podMetadata" (dict "root" $ "component" "test" "annotations"
    (dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation")) | nindent 2 }}
spec:
  restartPolicy: Never
  {{- include "etcdr.podSpec" $pod | nindent 2 }}
  {{- if $reachesAgent }}
  initContainers:
    - name: save
      image: {{ include "etcdr.image" . }}
      args: [snapshot, save, --warnings-ok, --agent, {{ quote $admin }}]
      securityContext: {{- include "etcdr.security" . | nindent 8 }}
      volumeMounts:
        - {name: run, mountPath: {{ quote $run }}}
  {{- end }}
  containers:
    - name: verify
      image: {{ include "etcdr.image" . }}
      args: [verify, latest, --level, object]
      {{- include "etcdr.mainContainer" $pod | nindent 6 }}
{{- end }}
