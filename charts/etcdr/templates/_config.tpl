{{/* The etcdr.yaml of each workload, and the settings in it that the pods must follow. */}}

{{/* Settings of the agents that pods depend on: the chart's defaults, or those of `config`. */}}
{{- define "etcdr.settings" -}}
{{- $config := .Values.config | default dict }}
{{- $isScraped := or .Values.watchOnly .Values.monitoring.podMonitor }}
{{- $http := dig "agent" "http" (ternary ":2383" "127.0.0.1:2383" $isScraped) $config }}
{{- $host := regexReplaceAll ":[0-9]+$" $http "" | trimAll "[]" }}
{{- $isWildcard := and (ne $http "") (has $host (list "" "0.0.0.0" "::")) }}
{{- dict
  "http" $http
  "port" (regexFind ":[0-9]+$" $http | trimPrefix ":" | atoi)
  "isWildcard" $isWildcard
  "probeHost" (ternary "127.0.0.1" $host $isWildcard)
  "admin" (dig "agent" "admin" "listen" "unix:///run/etcdr/agent.sock" $config)
  "grace" (dig "agent" "grace" "25s" $config | include "etcdr.seconds")
  "stateDir" (dig "agent" "state_dir" "" $config | default "/var/lib/etcdr")
  "sandbox" (dig "drills" "sandbox" "" $config | default "/var/cache/etcdr")
  "spool" (get (dig "capture" "spool" dict $config | default dict) "directory")
  | toJson }}
{{- end }}

{{/*
All repositories, the primary one first. To the keys of each are added `key` (where its URL is set), `files`
(whether it holds other programs' files) and `folder` (its directory, if it is local).
*/}}
{{- define "etcdr.repositories" -}}
{{- $config := .Values.config | default dict | deepCopy }}
{{- $primary := $config.repository | default dict }}
{{- $_ := set $primary "key" (ternary "repository.url" "config.repository.url" (empty $primary.url)) }}
{{- $_ := set $primary "url" ($primary.url | default .Values.repository.url) }}
{{- $all := list $primary }}
{{- range $at, $one := $config.repositories }}
{{- $all = append $all (set $one "key" (printf "config.repositories[%d].url" $at)) }}
{{- end }}
{{- range $all }}
{{- $_ := set . "url" (.url | default "") }}
{{- $_ := set . "files" (or (hasPrefix "files+" .url) (not (empty .files))) }}
{{- $url := trimPrefix "files+" .url }}
{{- if hasPrefix "file:///" $url }}
{{- $_ := set . "folder" (clean (urlParse $url).path) }}
{{- else if regexMatch "^(file:)?/[^/]" $url }}
{{- $_ := set . "folder" (clean (trimPrefix "file:" $url)) }}
{{- end }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/*
The keys that name files, by section, and what the configuration on the host does with each file: `copy` it
there, `drop` the key because a restore does not need the secret, or use the host's own `credentials`.
*/}}
{{- define "etcdr.fileKeys" -}}
"": {files: drop}
etcd: {cacert: copy, cert: copy, key: copy, password_file: copy}
repository: {credentials_file: credentials, cacert: copy, recipients: copy, signing_key: drop,
  public_key: copy, operator_key: copy}
repository.trust: {public_key: copy}
repositories: {credentials_file: credentials, cacert: copy, public_key: copy}
restore: {identities: drop}
drills: {signing_key: drop, public_keys: copy}
notify: {url_file: drop}
watch: {heartbeat_url_file: drop}
agent.admin: {cacert: drop, cert: drop, key: drop}
{{- end }}

{{/*
Sets `references` in its argument to the files that a configuration names. Each has the map that holds its
key, so that the caller can change the configuration: (dict "config" $config)
*/}}
{{- define "etcdr.findFiles" -}}
{{- $references := list }}
{{- range $section, $fields := include "etcdr.fileKeys" . | fromYaml }}
  {{- $node := $.config }}
  {{- range splitList "." $section | compact }}
    {{- $node = ternary $node dict (kindIs "map" $node) }}
    {{- $node = get $node . }}
  {{- end }}
  {{- range $holder := ternary $node (list $node) (kindIs "slice" $node) }}
    {{- range $field, $onHost := ternary $fields dict (kindIs "map" $holder) }}
      {{- $value := get $holder $field }}
      {{- range ternary $value (list $value) (kindIs "slice" $value) | compact }}
        {{- if not (and (eq $field "recipients") (regexMatch "^(age1|ssh-)" .)) }}
          {{- $references = append $references (dict "section" $section "field" $field "holder" $holder
            "path" . "onHost" $onHost "key" (list "config" $section $field | compact | join ".")) }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $_ := set . "references" $references }}
{{- end }}

{{/*
The configuration of a role (agent, host, watch, prune or check), with the keys of `config` over the chart's:
(dict "root" $ "role" "agent")
*/}}
{{- define "etcdr.config" -}}
{{- $overrides := .root.Values.config | default dict | deepCopy }}
{{- if eq .role "host" }}
{{- $overrides = (include "etcdr.host" .root | fromJson).config }}
{{- else if has .role (list "prune" "check") }}
{{- /* Jobs have neither the agent's state nor, except for a drill, the identity. */}}
{{- $_ := unset $overrides "agent" }}
{{- with dig "restore" "identities" list $overrides }}
{{- $_ := set $overrides.restore "identities" (without . "/etc/etcdr/identity.txt") }}
{{- end }}
{{- end }}
{{- if eq .role "prune" }}
{{- $_ := unset ($overrides.repository | default dict) "credentials_file" }}
{{- end }}
{{- mustMergeOverwrite (include "etcdr.baseConfig" . | fromYaml) $overrides | toYaml }}
{{- end }}

{{- define "etcdr.baseConfig" -}}
{{- $values := .root.Values }}
{{- $settings := include "etcdr.settings" .root | fromJson }}
{{- $folder := ternary $values.hostTools.folder "/etc/etcdr" (eq .role "host") }}
{{- $owner := get (dict "host" $values.hostTools "prune" $values.prune) .role | default $values.repository -}}
cluster: {{ $values.cluster | quote }}
repository:
  url: {{ $values.repository.url | quote }}
  recipients: {{ toJson $values.recipients }}
  {{- if $owner.credentials }}
  credentials_file: {{ $folder }}/store.env
  {{- end }}
  {{- if $values.repository.cacert }}
  cacert: {{ $folder }}/ca.crt
  {{- end }}
  {{- if $values.signing }}
  public_key: {{ $folder }}/signing.pub
  {{- if has .role (list "agent" "prune" "check") }}
  signing_key: {{ $folder }}/signing.key
  {{- end }}
  {{- end }}
{{- if has .role (list "agent" "host") }}
{{- $etcd := include "etcdr.etcd" .root | fromYaml }}
etcd:
  endpoint: {{ $etcd.endpoint }}
  cacert: {{ $etcd.certificates }}/{{ $etcd.cacert }}
  cert: {{ $etcd.certificates }}/{{ $etcd.cert }}
  key: {{ $etcd.certificates }}/{{ $etcd.key }}
files: {{ (include "etcdr.hostFiles" .root | fromYaml).paths | toJson }}
agent:
  state_dir: {{ $settings.stateDir | quote }}
  {{- if $values.monitoring.podMonitor }}
  http: {{ $settings.http | quote }}
  {{- end }}
stream:
  enabled: true
{{- else }}
drills:
  sandbox: {{ $settings.sandbox | quote }}
{{- if eq .role "watch" }}
  cron: {{ $values.drill.schedule | quote }}
agent:
  state_dir: {{ $settings.stateDir | quote }}
  http: {{ $settings.http | quote }}
{{- if $values.drill.identity }}
restore:
  identities: [{{ $folder }}/identity.txt]
{{- end }}
{{- end }}
{{- if $values.watchOnly }}
etcd: none
{{- end }}
{{- end }}
{{- end }}
