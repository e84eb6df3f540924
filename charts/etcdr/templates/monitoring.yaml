{{- if include "etcdr.enabled" . }}
{{- if .Values.monitoring.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "etcdr.fullname" . | quote }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "etcdr.labels" . | nindent 4 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "etcdr.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
{{- end }}
{{- if .Values.monitoring.prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "etcdr.fullname" . | quote }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "etcdr.labels" . | nindent 4 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- .Files.Get (ternary "watch-alerts.yaml" "alerts.yaml" .Values.watchOnly) | nindent 2 }}
{{- end }}
{{- end }}
