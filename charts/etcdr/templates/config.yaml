{{- define "etcdr.configData" }}
{{- /* `host` is for a restore on a host, `check` for audits, drills and `helm test`. */}}
{{- range ternary (list "watch" "prune" "check") (list "agent" "host" "prune" "check") .Values.watchOnly }}
  {{ . }}.yaml: |
    {{- include "etcdr.config" (dict "root" $ "role" .) | nindent 4 }}
{{- end }}
{{- with .Values.repository.cacert }}
  ca.crt: |
    {{- . | nindent 4 }}
{{- end }}
{{- end }}

{{- if include "etcdr.enabled" . }}
{{- include "etcdr.checkNodes" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "etcdr.fullname" . | quote }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "etcdr.labels" . | nindent 4 }}
data: {{- include "etcdr.configData" . }}
{{- end }}
