{{- if and (include "etcdr.enabled" .) (not .Values.watchOnly) }}
{{- $values := .Values }}
{{- $settings := include "etcdr.settings" . | fromJson }}
{{- $pod := dict "root" $ "workload" "agent" "role" "agent" "besideEtcd" true
  "credentials" $values.repository.credentials "signs" true }}
{{- if include "etcdr.hasHostTools" . }}
{{- $_ := set $pod "volumes" (list
  (include "etcdr.configVolume" (dict "root" $ "role" "host" "credentials" $values.hostTools.credentials) | fromYaml)
  (dict "name" "host-tools" "hostPath" (dict "path" $values.hostTools.folder "type" "DirectoryOrCreate"))) }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "etcdr.fullname" . | quote }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "etcdr.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "etcdr.selector" . | nindent 6 }}
  template:
    metadata: {{- include "etcdr.agentMetadata" . | nindent 6 }}
    spec:
      {{- include "etcdr.podSpec" $pod | nindent 6 }}
      priorityClassName: system-node-critical
      # Longer than agent.grace, so that a running snapshot can finish or abort cleanly.
      terminationGracePeriodSeconds: {{ add $settings.grace 15 }}
      containers:
        - name: agent
          image: {{ include "etcdr.image" . }}
          args: [agent]
          {{- include "etcdr.mainContainer" $pod | nindent 10 }}
          resources: {{- toYaml $values.resources | nindent 12 }}
          {{- if $values.monitoring.podMonitor }}
          ports:
            - {name: metrics, containerPort: {{ $settings.port }}}
          {{- end }}
          {{- if $settings.http }}
          livenessProbe:
            httpGet: {host: {{ quote $settings.probeHost }}, port: {{ $settings.port }}, path: /livez}
            initialDelaySeconds: 10
            periodSeconds: 15
            failureThreshold: 4
          {{- end }}
          # `kubectl describe pod` shows the probe's output. The pod is not behind a Service, so a failing
          # probe affects no traffic.
          readinessProbe:
            exec:
              command: [etcdr, agent, ready, --through, {{ include "etcdr.exec" . | quote }}]
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 1
        {{- if include "etcdr.hasHostTools" . }}
        - name: host-tools
          image: {{ include "etcdr.image" . }}
          args: [agent, host-tools, {{ $values.hostTools.folder }}, --from, /etc/etcdr]
          securityContext: {{- include "etcdr.security" . | nindent 12 }}
          resources:
            requests: {cpu: 5m, memory: 16Mi}
            limits: {memory: 64Mi}
          readinessProbe:
            exec:
              command: [etcdr, agent, host-tools, {{ $values.hostTools.folder }}, --from, /etc/etcdr, --once]
            periodSeconds: 15
            timeoutSeconds: 10
            failureThreshold: 1
          volumeMounts:
            - {name: host-config, mountPath: /etc/etcdr, readOnly: true}
            - {name: host-tools, mountPath: {{ $values.hostTools.folder }}}
        {{- end }}
{{- end }}
