{{/* The volumes of each workload. */}}

{{/*
The innermost entry of extraVolumeMounts that contains a path, or {}: (list $ PATH). It gets `volume`,
`pathInVolume` and, for a hostPath volume, the `hostPath` that corresponds to the path.
*/}}
{{- define "etcdr.extraMountOf" -}}
{{- $values := (first .).Values }}
{{- $path := last . }}
{{- $found := dict }}
{{- range $values.extraVolumeMounts }}
  {{- $isInner := gt (len .mountPath) (len ($found.mountPath | default "")) }}
  {{- if and $isInner (include "etcdr.isWithin" (list $path .mountPath)) }}{{ $found = deepCopy . }}{{ end }}
{{- end }}
{{- range $values.extraVolumes }}
  {{- if eq .name ($found.name | default "") }}
    {{- $below := trimPrefix (clean $found.mountPath) (clean $path) }}
    {{- $inVolume := print "/" ($found.subPath | default "") $below | clean }}
    {{- $_ := set $found "volume" . }}
    {{- $_ := set $found "pathInVolume" (trimPrefix "/" $inVolume) }}
    {{- with .hostPath }}{{ $_ := set $found "hostPath" (print .path $inVolume | clean) }}{{ end }}
  {{- end }}
{{- end }}
{{- toJson $found }}
{{- end }}

{{/*
The directories that a workload (agent, watch, job or drill) needs, as a list of {name, path, readOnly,
source}: (dict "root" $ "workload" "agent"). One with a `key` is left out if an extra volume provides it.
*/}}
{{- define "etcdr.directories" -}}
{{- $root := .root }}
{{- $settings := include "etcdr.settings" $root | fromJson }}
{{- $wanted := list }}

{{- if eq .workload "agent" }}
  {{- $etcd := include "etcdr.etcd" $root | fromYaml }}
  {{- $ownVolume := ternary dict (dict "emptyDir" dict) (empty (include "etcdr.user" $root)) }}
  {{- if eq $root.Values.platform "talos" }}
    {{- /* The kubelet would check a type in its own container, which has no /system. */}}
    {{- range list "cacert" "cert" "key" }}
      {{- $path := print $etcd.certificates "/" (get $etcd .) }}
      {{- $wanted = append $wanted (dict "name" (print "etcd-" .) "path" $path "readOnly" true "type" "") }}
    {{- end }}
  {{- else }}
    {{- $wanted = append $wanted (dict "name" "certificates" "path" $etcd.certificates "readOnly" true "type" "Directory") }}
  {{- end }}
  {{- range $path, $type := (include "etcdr.hostFiles" $root | fromYaml).mounts }}
    {{- $name := print "files-" (sha256sum $path | trunc 8) }}
    {{- $wanted = append $wanted (dict "name" $name "path" $path "readOnly" true "type" $type) }}
  {{- end }}
  {{- /* Commands on the host reach the agent through this socket, even without an API server. */}}
  {{- $wanted = append $wanted (merge (dict "name" "run" "path" (trimPrefix "unix://" $settings.admin | dir)) $ownVolume) }}
  {{- $wanted = append $wanted (merge (dict "name" "state" "path" $settings.stateDir "key" "config.agent.state_dir") $ownVolume) }}
  {{- with $settings.spool }}
    {{- $wanted = append $wanted (merge (dict "name" "spool" "path" . "key" "config.capture.spool.directory") $ownVolume) }}
  {{- end }}
{{- end }}

{{- if has .workload (list "watch" "drill") }}
  {{- $wanted = append $wanted (dict "name" "tools" "path" "/tools" "readOnly" true "emptyDir" dict) }}
  {{- $wanted = append $wanted (dict "name" "sandbox" "path" $settings.sandbox "key" "config.drills.sandbox"
    "emptyDir" (dict "sizeLimit" $root.Values.drill.sandbox)) }}
{{- end }}
{{- if eq .workload "watch" }}
  {{- /* It holds the drill reports. A new pod has none, and drills at once. */}}
  {{- $wanted = append $wanted (dict "name" "state" "path" $settings.stateDir "key" "config.agent.state_dir"
    "emptyDir" dict) }}
{{- end }}

{{- range $at, $repository := include "etcdr.repositories" $root | fromJsonArray }}
  {{- if .folder }}
    {{- $wanted = append $wanted (dict "name" (ternary "repository" (print "repository-" $at) (eq $at 0))
      "path" .folder "key" .key "readOnly" (or .files (eq $.workload "watch"))
      "type" (get (dict "agent" "DirectoryOrCreate" "watch" "Directory") $.workload)) }}
  {{- end }}
{{- end }}

{{- $directories := list }}
{{- $seen := list }}
{{- range $wanted }}
  {{- $path := clean .path }}
  {{- $extra := ternary dict (include "etcdr.extraMountOf" (list $root $path) | fromJson) (empty .key) }}
  {{- $hostPath := dict "path" $path }}
  {{- with dig "type" "DirectoryOrCreate" . }}{{ $_ := set $hostPath "type" . }}{{ end }}
  {{- $source := pick . "emptyDir" | default (dict "hostPath" $hostPath) }}
  {{- $identity := list $path $source (empty .readOnly) }}
  {{- if and $extra.readOnly (not .readOnly) }}
    {{- fail (printf "\n\ncannot write to %s (%s): its entry in extraVolumeMounts is read-only\n" $path .key) }}
  {{- else if and (include "etcdr.user" $root) $source.hostPath (not (or $extra .readOnly)) }}
    {{- fail (printf "\n\ncannot write to %s (%s): platform=%s writes to no directory of the host. Use object storage, or a volume in extraVolumes\n" $path .key $root.Values.platform) }}
  {{- else if not (or $extra (has $identity $seen)) }}
    {{- $seen = append $seen $identity }}
    {{- $directories = append $directories (dict "name" .name "path" $path "readOnly" .readOnly "source" $source) }}
  {{- end }}
{{- end }}
{{- toJson $directories }}
{{- end }}

{{/* The volumeMounts of the container that accesses the repository: (dict "root" $ "workload" "agent") */}}
{{- define "etcdr.volumeMounts" -}}
{{- $mounts := list (dict "name" "config" "mountPath" "/etc/etcdr" "readOnly" true) }}
{{- range include "etcdr.directories" . | fromJsonArray }}
  {{- $mount := dict "name" .name "mountPath" .path }}
  {{- if .readOnly }}{{ $_ := set $mount "readOnly" true }}{{ end }}
  {{- /* Otherwise this pod would keep the volumes of other pods mounted after the kubelet unmounts them. */}}
  {{- if eq .path "/var/lib/kubelet" }}{{ $_ := set $mount "mountPropagation" "HostToContainer" }}{{ end }}
  {{- $mounts = append $mounts $mount }}
{{- end }}
{{- $mounts = concat $mounts (.root.Values.extraVolumeMounts | default list) }}

{{- $paths := list }}
{{- range $mounts }}
  {{- $path := clean .mountPath }}
  {{- if or (has $path $paths) (hasPrefix "/etc/etcdr/" $path) }}
    {{- fail (printf "\n\ncannot mount volume %s at %s: the path conflicts with another volume of the pod. Choose another path in extraVolumeMounts or config\n" .name $path) }}
  {{- end }}
  {{- $paths = append $paths $path }}
{{- end }}
{{- toYaml $mounts }}
{{- end }}

{{/* The volumes of a pod. Arguments: those of etcdr.directories and etcdr.configVolume, and more `volumes`. */}}
{{- define "etcdr.volumes" -}}
{{- $volumes := list (include "etcdr.configVolume" . | fromYaml) }}
{{- range include "etcdr.directories" . | fromJsonArray }}
  {{- $volumes = append $volumes (set .source "name" .name) }}
{{- end }}
{{- $volumes = concat $volumes (.volumes | default list) (.root.Values.extraVolumes | default list) }}

{{- $names := list }}
{{- range $volumes }}
  {{- if has .name $names }}
    {{- fail (printf "\n\ncannot add volume %s: the name is already in use. Choose another name in extraVolumes\n" .name) }}
  {{- end }}
  {{- $names = append $names .name }}
{{- end }}
{{- toYaml $volumes }}
{{- end }}

{{/*
A role's configuration and the files beside it, as a volume. `credentials` and `identity` are names of Secrets,
and `repositories` are those that the pod accesses, all by default:
(dict "root" $ "role" "agent" "credentials" "" "signs" true "identity" "" "repositories" (list))
*/}}
{{- define "etcdr.configVolume" -}}
{{- $values := .root.Values }}
{{- $isHost := eq .role "host" }}
{{- $keys := list "store.env" }}
{{- range ternary list (.repositories | default (include "etcdr.repositories" .root | fromJsonArray)) $isHost }}
  {{- $file := .credentials_file | default "" }}
  {{- if eq (dir $file) "/etc/etcdr" }}{{ $keys = append $keys (base $file) }}{{ end }}
{{- end -}}
name: {{ ternary "host-config" "config" $isHost }}
projected:
  defaultMode: 0400
  sources:
    - configMap:
        name: {{ include "etcdr.fullname" .root | quote }}
        items:
          - {key: {{ .role }}.yaml, path: etcdr.yaml}
          {{- if $values.repository.cacert }}
          - {key: ca.crt, path: ca.crt}
          {{- end }}
    {{- with .credentials }}
    - secret:
        name: {{ quote . }}
        items:
          {{- range uniq $keys }}
          - {key: {{ quote . }}, path: {{ quote . }}}
          {{- end }}
    {{- end }}
    {{- if $values.signing }}
    - secret:
        name: {{ quote $values.signing }}
        items:
          - {key: signing.pub, path: signing.pub}
          {{- if .signs }}
          - {key: signing.key, path: signing.key}
          {{- end }}
    {{- end }}
    {{- with .identity }}
    - secret:
        name: {{ quote . }}
        items: [{key: identity.txt, path: identity.txt}]
    {{- end }}
    {{- if $isHost }}
    {{- range (include "etcdr.host" .root | fromJson).sources }}
    - {{ toJson . }}
    {{- end }}
    {{- end }}
{{- end }}
