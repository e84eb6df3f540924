{{- if include "etcdr.enabled" . }}
{{- range $isPrune := ternary (list false true) (list false) .Values.prune.enabled }}
{{- $account := include "etcdr.account" (dict "root" $ "prune" $isPrune) | fromJson }}
{{- if $account.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote $account.name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- merge (include "etcdr.labels" $ | fromYaml) ($account.labels | default dict)
      | include "etcdr.stringMap" | nindent 4 }}
  {{- with $account.annotations }}
  annotations: {{- include "etcdr.stringMap" . | nindent 4 }}
  {{- end }}
# etcdr does not call the Kubernetes API. The cloud providers' webhooks inject their own tokens.
automountServiceAccountToken: false
{{- end }}
{{- end }}
{{- end }}
