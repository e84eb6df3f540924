{{/*
`config` for a restore on the host, where the pod's volumes do not exist. Returns
  config   the keys of `config`, with paths of the host
  sources  the projected volume sources from which host-tools copies files to those paths
  keys     the keys that hostTools.credentials needs for further repositories
  missing  the paths that the chart cannot provide on the host
*/}}
{{- define "etcdr.host" -}}
{{- $tools := .Values.hostTools }}
{{- $config := .Values.config | default dict | deepCopy }}
{{- $_ := unset ($config.repository | default dict) "credentials_file" }}
{{- $sources := list }}
{{- $keys := list }}
{{- $missing := list }}

{{- $search := dict "config" $config }}
{{- include "etcdr.findFiles" $search }}
{{- range $search.references }}
  {{- $extra := include "etcdr.extraMountOf" (list $ .path) | fromJson }}
  {{- $isProjected := eq (dir .path) "/etc/etcdr" }}
  {{- $path := .path }}
  {{- if $extra.hostPath }}
    {{- $path = $extra.hostPath }}
  {{- else if not (or $extra $isProjected) }}
    {{- /* The chart mounts directories of the host at their own paths. */}}
  {{- else if eq .onHost "drop" }}
    {{- $path = "" }}
  {{- else if eq .onHost "credentials" }}
    {{- $key := ternary (base .path) (printf "%s.env" .holder.name) $isProjected }}
    {{- $keys = append $keys $key }}
    {{- $path = printf "%s/%s" $tools.folder $key }}
  {{- else if $isProjected }}
    {{- $path = printf "%s/%s" $tools.folder (base .path) }}
  {{- else }}
    {{- $name := printf "%s-%s" (dir .path | sha256sum | trunc 8) (base .path) }}
    {{- $path = printf "%s/%s" $tools.folder $name }}
    {{- with include "etcdr.projection" (list $extra $name) | fromJson }}
      {{- $sources = append $sources . }}
    {{- else }}
      {{- $missing = append $missing $path }}
    {{- end }}
  {{- end }}

  {{- $value := get .holder .field }}
  {{- if eq $path .path }}
  {{- else if kindIs "slice" $value }}
    {{- $_ := set .holder .field (append (without $value .path) $path | compact) }}
  {{- else if $path }}
    {{- $_ := set .holder .field $path }}
  {{- else }}
    {{- $_ := unset .holder .field }}
  {{- end }}
{{- end }}

{{- $_ := set $config "repository" ($config.repository | default dict) }}
{{- $holders := prepend ($config.repositories | default list) $config.repository }}
{{- range $at, $repository := include "etcdr.repositories" . | fromJsonArray }}
  {{- $extra := include "etcdr.extraMountOf" (list $ ($repository.folder | default "")) | fromJson }}
  {{- if $extra.hostPath }}
    {{- $_ := set (index $holders $at) "url" (print (regexFind "^files\\+" $repository.url) $extra.hostPath) }}
  {{- else if $extra }}
    {{- $missing = append $missing $repository.folder }}
  {{- end }}
{{- end }}

{{- $keys = uniq $keys }}
{{- range ternary (without $keys "store.env") list (not (empty $tools.credentials)) }}
  {{- $secret := dict "name" $tools.credentials "optional" true "items" (list (dict "key" . "path" .)) }}
  {{- $sources = append $sources (dict "secret" $secret) }}
{{- end }}
{{- dict "config" $config "sources" (uniq $sources) "keys" $keys "missing" (uniq $missing) | toJson }}
{{- end }}

{{/*
The projected volume source for a file in an extra Secret or ConfigMap volume, or {} for any other volume:
(list RESULT-OF-etcdr.extraMountOf NEW-NAME)
*/}}
{{- define "etcdr.projection" -}}
{{- $extra := first . }}
{{- $projection := dict }}
{{- range $kind, $source := pick $extra.volume "secret" "configMap" }}
  {{- $key := $extra.pathInVolume }}
  {{- range $source.items }}{{ if eq .path $extra.pathInVolume }}{{ $key = .key }}{{ end }}{{ end }}
  {{- $_ := set $projection $kind (merge (pick $source "optional") (dict
    "name" ($source.secretName | default $source.name) "items" (list (dict "key" $key "path" (last $))))) }}
{{- end }}
{{- toJson $projection }}
{{- end }}
