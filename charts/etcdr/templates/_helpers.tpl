{{/*
Names, labels and small parsers. Templates that return data print JSON.
`helm upgrade --reuse-values` omits the defaults of newer values, so templates tolerate their absence.
*/}}

{{/* Non-empty unless `enabled` is false. Rejects values that cannot work. */}}
{{- define "etcdr.enabled" -}}
{{- if ne (toString .Values.enabled) "false" }}{{ include "etcdr.check" . }}true{{ end }}
{{- end }}

{{/* A subchart's objects get its name as a suffix, so that they do not collide with the parent's. */}}
{{- define "etcdr.fullname" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride }}
{{- else if contains "/charts/" .Template.BasePath }}
{{- include "etcdr.objectName" (printf "%s-%s" .Release.Name .Chart.Name) }}
{{- else }}
{{- .Release.Name }}
{{- end }}
{{- end }}

{{/* Makes a string a valid and unique name for any object. A CronJob's has at most 52 characters. */}}
{{- define "etcdr.objectName" -}}
{{- if and (le (len .) 52) (regexMatch "^[a-z0-9.-]*[a-z0-9]$" .) }}
{{- . }}
{{- else }}
{{- printf "%s-%s" (lower . | replace "_" "-" | trunc 43 | trimAll "-.") (sha256sum . | trunc 8) }}
{{- end }}
{{- end }}

{{- define "etcdr.labels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "etcdr.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: agent
{{- end }}

{{- define "etcdr.image" -}}
{{- $image := .Values.image }}
{{- $tag := $image.tag | default (ternary .Chart.AppVersion "" (not $image.digest)) }}
{{- $image.repository }}{{ with $tag }}:{{ . }}{{ end }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- end }}

{{/* The prefix that runs a command in an agent. */}}
{{- define "etcdr.exec" -}}
kubectl -n {{ .Release.Namespace }} exec ds/{{ include "etcdr.fullname" . }} --
{{- end }}

{{/* A scalar as a string. `--set` makes `true` a boolean, which a label or a variable cannot be. */}}
{{- define "etcdr.string" -}}
{{- if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end }}
{{- end }}

{{/* A map as YAML with string values. */}}
{{- define "etcdr.stringMap" -}}
{{- $strings := dict }}
{{- range $key, $value := . }}{{ $_ := set $strings $key (include "etcdr.string" $value) }}{{ end }}
{{- toYaml $strings }}
{{- end }}

{{/* Non-empty if a path is a directory or lies below it: (list PATH DIRECTORY) */}}
{{- define "etcdr.isWithin" -}}
{{- $directory := print (last . | clean | trimSuffix "/") "/" }}
{{- if hasPrefix $directory (print (first . | clean) "/") }}true{{ end }}
{{- end }}

{{/* A duration of etcdr.yaml, such as 1m30s, in whole seconds. */}}
{{- define "etcdr.seconds" -}}
{{- $units := dict "ms" 0.001 "" 1 "s" 1 "m" 60 "min" 60 "h" 3600 "d" 86400 "w" 604800 "y" 31536000 }}
{{- $seconds := 0 }}
{{- range regexFindAll "[0-9.]+[a-z]*" (include "etcdr.string" .) -1 }}
{{- $seconds = addf $seconds (mulf (regexFind "[0-9.]+" .) (get $units (regexFind "[a-z]+" .))) }}
{{- end }}
{{- ceil $seconds | int }}
{{- end }}

{{/*
The service account of the agents, or with "prune" that of prune, as {name, create, …}. The name is empty
if there is none: (dict "root" $ "prune" false)
*/}}
{{- define "etcdr.account" -}}
{{- $values := .root.Values }}
{{- $account := (ternary $values $values.prune (empty .prune)).serviceAccount | default dict | deepCopy }}
{{- if not (kindIs "bool" $account.create) }}
{{- $_ := set $account "create" (not (empty $account.annotations)) }}
{{- end }}
{{- if and $account.create (not $account.name) }}
{{- $_ := set $account "name" (print (include "etcdr.fullname" .root) (ternary "" "-prune" (empty .prune))) }}
{{- end }}
{{- toJson $account }}
{{- end }}
