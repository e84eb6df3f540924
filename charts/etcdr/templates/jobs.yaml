{{- define "etcdr.job" }}
{{- $values := .root.Values }}
{{- $shards := ternary 0 (int $values.shards) (eq .name "prune") }}
{{- $args := .args }}
{{- if $shards }}
{{- $args = concat $args (list "--all-clusters" (printf "--shard=%d" $shards) (printf "--repeat-after=%s" $values.repeatAfter)) }}
{{- end }}
{{- if or $shards (not $values.watchOnly) }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ list (include "etcdr.fullname" .root) .name .suffix | compact | join "-" | include "etcdr.objectName" }}
  namespace: {{ .root.Release.Namespace }}
  labels: {{- include "etcdr.labels" .root | nindent 4 }}
spec:
  schedule: {{ .schedule | quote }}
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 7200
  jobTemplate:
    spec:
      {{- if $shards }}
      completionMode: Indexed
      completions: {{ $shards }}
      parallelism: {{ $shards }}
      # Corruption found by one shard must not stop the others.
      backoffLimitPerIndex: 2
      {{- else }}
      backoffLimit: 2
      {{- end }}
      podFailurePolicy:
        rules:
          - action: {{ if $shards }}FailIndex{{ else }}FailJob{{ end }}
            onExitCodes:
              containerName: {{ .name }}
              operator: In
              # Warnings, corruption and permanent errors: a retry would not help.
              values: [2, 3, 10, 12, 20, 64]
          - action: Ignore
            onPodConditions:
              - type: DisruptionTarget
      template:
        metadata: {{- include "etcdr.podMetadata" (dict "root" .root "component" .name) | nindent 10 }}
        spec:
          restartPolicy: Never
          {{- include "etcdr.podSpec" . | nindent 10 }}
          {{- if .etcdImage }}
          initContainers: {{- include "etcdr.toolsContainer" .root | nindent 12 }}
          {{- end }}
          containers:
            - name: {{ .name }}
              image: {{ .etcdImage | default (include "etcdr.image" .root) }}
              command: [{{ if .etcdImage }}/tools/etcdr{{ else }}/usr/local/bin/etcdr{{ end }}]
              args: {{- toYaml $args | nindent 16 }}
              {{- include "etcdr.mainContainer" . | nindent 14 }}
{{- end }}
{{- end }}

{{- if include "etcdr.enabled" . }}
{{- $values := .Values }}
{{- $check := dict "role" "check" "credentials" $values.repository.credentials "signs" true }}
{{- if $values.prune.enabled }}
{{- range $at, $repository := include "etcdr.repositories" . | fromJsonArray }}
{{- if or (eq $at 0) .retention }}
{{- $args := list "prune" "--warnings-ok" }}
{{- if $at }}{{ $args = append $args (print "--repository=" .name) }}{{ end }}
{{- include "etcdr.job" (dict "root" $ "name" "prune" "suffix" .name "workload" "job" "role" "prune"
  "schedule" $values.prune.schedule "args" $args "repositories" (list $repository)
  "credentials" $values.prune.credentials "signs" true) }}
{{- end }}
{{- end }}
{{- end }}
{{- with $values.audit }}
{{- if .enabled }}
{{- include "etcdr.job" (merge (dict "root" $ "name" "audit" "workload" "job" "schedule" .schedule
  "args" (list "audit" "--order=oldest-verified" (printf "--max-bytes=%s" .maxBytes) "--reverify=30d")) $check) }}
{{- end }}
{{- end }}
{{- with $values.drill }}
{{- if .enabled }}
{{- include "etcdr.job" (merge (dict "root" $ "name" "drill" "workload" "drill" "schedule" .schedule
  "args" (list "drill" "now" "--identity=/etc/etcdr/identity.txt") "etcdImage" .etcdImage
  "identity" .identity) $check) }}
{{- end }}
{{- end }}
{{- end }}
