{{/* Rejects invalid values with an explanation. */}}
{{- define "etcdr.check" -}}
{{- $values := .Values -}}
{{- $config := $values.config | default dict }}
{{- $url := dig "repository" "url" "" $config | default $values.repository.url -}}
{{- $files := hasPrefix "files+" $url }}
{{- if and $files (not $values.watchOnly) }}
{{- fail "\n\nrepository.url points to external snapshots (files+), which are read-only. Pass --set watchOnly=true to monitor them\n" }}
{{- end }}
{{- if and $values.shards (or $files (not $url)) }}
{{- fail "\n\nshards requires an etcdr repository in repository.url, where the Jobs store their reports\n" }}
{{- end }}
{{- range $config.repositories }}{{ $files = or $files .files (hasPrefix "files+" (.url | default "")) }}{{ end }}
{{- if and $files $values.watchOnly (not $values.drill.etcdImage) }}
{{- fail "\n\nwatchOnly requires drill.etcdImage to drill external snapshots. Set it to an image with the etcd version that your clusters run\n" }}
{{- end }}
{{- if not (or $url (and $values.watchOnly $config.repositories)) }}
{{- fail "\n\nrepository.url is required. Set it to the backup location, for example --set repository.url=s3://bucket/etcd\n" }}
{{- end }}
{{- if and $url (not (regexMatch "^(s3|gs|az)://[^/]+|^file:///." (trimPrefix "files+" $url))) }}
{{- fail (printf "\n\ninvalid repository.url %q: it must start with s3://bucket, gs://bucket, az://container or file:///directory\n" $url) }}
{{- end }}
{{- if not (or $values.recipients $values.watchOnly) }}
{{- fail "\n\nrecipients is required: snapshots contain every secret in the cluster and must be encrypted. Run `etcdr keygen --dir keys`, then pass the public key from keys/recipient.txt with --set recipients={age1…}\n" }}
{{- end }}
{{- range $values.recipients }}
{{- if contains "SECRET" . }}
{{- fail "\n\nrecipients contains a decryption key (age identity). Use the public key, which starts with age1, and keep the decryption key outside the cluster\n" }}
{{- end }}
{{- if not (regexMatch "^(age1|ssh-)" .) }}
{{- fail (printf "\n\ninvalid entry %q in recipients: a recipient must start with age1 or ssh-\n" .) }}
{{- end }}
{{- end }}
{{- if contains "SECRET-KEY" (toYaml $values.config) }}
{{- fail "\n\nconfig contains a decryption key (age identity), which would let anyone who can read ConfigMaps decrypt all backups. Keep it outside the cluster. For drills, put it in a Secret and set drill.identity\n" }}
{{- end }}
{{- $custom := eq $values.platform "custom" }}
{{- if and $custom (not (and $values.etcd.endpoint $values.etcd.certificates)) }}
{{- fail "\n\nplatform=custom requires etcd.endpoint (such as https://127.0.0.1:2379) and etcd.certificates (the host directory with etcd's certificates)\n" }}
{{- end }}
{{- if and (not $custom) (or $values.etcd.endpoint $values.etcd.certificates) }}
{{- fail (printf "\n\netcd.endpoint and etcd.certificates apply only to platform=custom, but platform is %s\n" $values.platform) }}
{{- end }}
{{- if and $values.drill.enabled (not $values.drill.identity) }}
{{- fail "\n\ndrill.enabled requires drill.identity, the name of a Secret with the decryption key. Create it with: kubectl create secret generic etcdr-identity --from-file=identity.txt\n" }}
{{- end }}
{{- if and $values.drill.enabled (not $values.drill.etcdImage) }}
{{- fail "\n\ndrill.enabled requires drill.etcdImage, an image with the etcd version that your cluster runs, such as registry.k8s.io/etcd:3.6.5-0\n" }}
{{- end }}
{{- if $config.node }}
{{- include "etcdr.reject" (list "config.node" "the chart runs `etcdr agent`, which does not start etcd. Remove this section") }}
{{- end }}
{{- include "etcdr.checkRepositories" . }}
{{- include "etcdr.checkPods" . }}
{{- include (ternary "etcdr.checkWatch" "etcdr.checkAgents" $values.watchOnly) . }}
{{- include "etcdr.checkListeners" . }}
{{- include "etcdr.checkFiles" . }}
{{- end }}

{{/* Fails with a message: (list KEY REASON) */}}
{{- define "etcdr.reject" -}}
{{- fail (printf "\n\ncannot use %s: %s\n" (first .) (last .)) }}
{{- end }}

{{- define "etcdr.checkRepositories" -}}
{{- $prune := .Values.prune }}
{{- range $at, $repository := include "etcdr.repositories" . | fromJsonArray }}
  {{- $isRemote := regexMatch "^(s3a?|gs|az|azure)://[^/]+" (trimPrefix "files+" .url) }}
  {{- if and (or $at .url) (not $isRemote) (eq (.folder | default "/") "/") }}
    {{- include "etcdr.reject" (list .key "the URL must start with s3://bucket, gs://bucket, az://container or file:///directory") }}
  {{- end }}
  {{- if and $at (not .name) }}
    {{- include "etcdr.reject" (list .key "the repository has no name. Add `name` to its entry") }}
  {{- end }}
  {{- if and $prune.enabled .retention (eq (dir (.credentials_file | default "")) "/etc/etcdr") (not $prune.credentials) }}
    {{- include "etcdr.reject" (list (replace ".url" ".retention" .key)
      (printf "the prune Job has no credentials for this repository. Set prune.credentials to a Secret with the key %s" (base .credentials_file))) }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "etcdr.checkPods" -}}
{{- $values := .Values }}
{{- range list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" }}
  {{- if hasKey ($values.podLabels | default dict) . }}
    {{- include "etcdr.reject" (list "podLabels" (printf "the label %s is reserved for the chart's pod selectors" .)) }}
  {{- end }}
{{- end }}

{{- range $values.extraEnv }}
  {{- if regexMatch "^ETCDR_(CONFIG|REPOSITORY|CLUSTER|IDENTITY|RECIPIENT|SIGNING_KEY|PUBLIC_KEY|STORE_CACERT)$" .name }}
    {{- include "etcdr.reject" (list (print .name " in extraEnv") "the agents and Jobs would use different settings. Set the corresponding chart value or config setting instead") }}
  {{- end }}
{{- end }}

{{- $volumes := list }}
{{- range $values.extraVolumes }}{{ $volumes = append $volumes .name }}{{ end }}
{{- range $values.extraVolumeMounts }}
  {{- if not (has .name $volumes) }}
    {{- include "etcdr.reject" (list "extraVolumeMounts" (printf "volume %s is not defined in extraVolumes" .name)) }}
  {{- end }}
{{- end }}

{{- $agents := include "etcdr.account" (dict "root" .) | fromJson }}
{{- $prune := include "etcdr.account" (dict "root" . "prune" true) | fromJson }}
{{- range $key, $account := dict "serviceAccount" $agents "prune.serviceAccount" $prune }}
  {{- if and (or .annotations .labels) (not .create) }}
    {{- include "etcdr.reject" (list $key "annotations and labels apply only to an account that the chart creates. Set create=true") }}
  {{- end }}
{{- end }}
{{- if and $agents.create $prune.create (eq (toString $agents.name) (toString $prune.name)) }}
  {{- include "etcdr.reject" (list "prune.serviceAccount.name" "the agents' service account has the same name. Choose a different name") }}
{{- end }}
{{- end }}

{{/* Settings that the agents of the DaemonSet cannot honour. */}}
{{- define "etcdr.checkAgents" -}}
{{- $config := .Values.config | default dict }}
{{- $etcd := $config.etcd | default dict }}
{{- if or (kindIs "string" $etcd) (eq (toString $etcd.endpoint) "none") }}
  {{- include "etcdr.reject" (list "config.etcd" "the DaemonSet requires an etcd endpoint. For monitor-only mode, set watchOnly=true") }}
{{- end }}
{{- if dig "agent" "name" "" $config }}
  {{- include "etcdr.reject" (list "config.agent.name" "each agent needs a unique name. Remove this setting to use the node's host name") }}
{{- end }}
{{- if dig "drills" "cron" "" $config }}
  {{- include "etcdr.reject" (list "config.drills.cron" "the agent image does not include etcd. Set drill.enabled and drill.schedule instead") }}
{{- end }}
{{- $needsIdentity := not (has (dig "watch" "verify" "object" $config) (list "manifest" "object")) }}
{{- if and $needsIdentity (not (dig "restore" "identities" list $config)) }}
  {{- include "etcdr.reject" (list "config.watch.verify" "this verification level requires a decryption key. Set config.restore.identities, or use drill.enabled") }}
{{- end }}
{{- if not (regexMatch "^unix:///[^/]+/.+" (include "etcdr.settings" . | fromJson).admin) }}
  {{- include "etcdr.reject" (list "config.agent.admin.listen" "the readiness probe requires a Unix socket, such as unix:///run/etcdr/agent.sock") }}
{{- end }}
{{- end }}

{{/* Settings that have no effect with watchOnly. */}}
{{- define "etcdr.checkWatch" -}}
{{- $values := .Values }}
{{- $config := $values.config | default dict }}
{{- $unused := dict
  "prune.enabled" $values.prune.enabled
  "config.etcd" (ternary "" $config.etcd (eq (toString $config.etcd) "none"))
  "config.prune.cron" (dig "prune" "cron" "" $config)
  "config.agent.admin" (dig "agent" "admin" "" $config)
  "config.watch.heartbeat_url" (dig "watch" "heartbeat_url" "" $config)
  "config.watch.heartbeat_url_file" (dig "watch" "heartbeat_url_file" "" $config) }}
{{- range list "files" "capture" "agreement" "schedules" "stream" "maintenance" }}
  {{- $_ := set $unused (print "config." .) (get $config .) }}
{{- end }}
{{- range $key, $value := $unused }}
  {{- if $value }}{{ include "etcdr.reject" (list $key "this setting has no effect with watchOnly=true. Remove it") }}{{ end }}
{{- end }}

{{- $hasFiles := false }}
{{- range include "etcdr.repositories" . | fromJsonArray }}{{ $hasFiles = or $hasFiles .files }}{{ end }}
{{- if and $values.drill.enabled (not $values.shards) (not $hasFiles) }}
  {{- include "etcdr.reject" (list "drill.enabled" "with watchOnly=true, only sharded Jobs drill etcdr repositories. Set shards=1") }}
{{- end }}
{{- end }}

{{/* The kubelet and Prometheus must reach agent.http. */}}
{{- define "etcdr.checkListeners" -}}
{{- $settings := include "etcdr.settings" . | fromJson }}
{{- $port := int $settings.port }}
{{- if and $settings.http (or (lt $port 1) (gt $port 65535)) }}
  {{- include "etcdr.reject" (list "config.agent.http" "the address must include a fixed port, as in 127.0.0.1:2383") }}
{{- else if $settings.isWildcard }}
{{- else if or .Values.watchOnly .Values.monitoring.podMonitor }}
  {{- include "etcdr.reject" (list "config.agent.http" "watchOnly and monitoring.podMonitor require a wildcard address, such as :2383") }}
{{- else if and $settings.http (not (regexMatch "^(127\\.[0-9.]+|::1|localhost)$" $settings.probeHost)) }}
  {{- include "etcdr.reject" (list "config.agent.http" "the address must exist on every node. Use 127.0.0.1:PORT or :PORT") }}
{{- end }}
{{- end }}

{{/* Every path in `config` must exist in the pods that use it. */}}
{{- define "etcdr.checkFiles" -}}
{{- $values := .Values }}
{{- $config := $values.config | default dict }}
{{- $settings := include "etcdr.settings" . | fromJson }}
{{- range $key, $path := dict "config.agent.state_dir" $settings.stateDir "config.drills.sandbox" $settings.sandbox
  "config.capture.spool.directory" $settings.spool }}
  {{- if and $path (or (not (isAbs $path)) (eq (clean $path) "/")) }}
    {{- include "etcdr.reject" (list $key "the path must be absolute and must not be /") }}
  {{- end }}
{{- end }}

{{- $search := dict "config" $config }}
{{- include "etcdr.findFiles" $search }}
{{- $references := $search.references }}
{{- if not $values.watchOnly }}
  {{- $override := dig "etcd" "endpoint" "" $config }}
  {{- $endpoint := $override | default (include "etcdr.etcd" . | fromYaml).endpoint }}
  {{- if regexMatch "^unixs?:" $endpoint }}
    {{- $references = append $references (dict "section" "etcd" "path" (regexReplaceAll "^unixs?:(//)?" $endpoint "")
      "key" (ternary "etcd.endpoint" "config.etcd.endpoint" (empty $override))) }}
  {{- end }}
{{- end }}

{{- $provided := dict "etcdr.yaml" false "store.env" $values.repository.credentials "ca.crt" $values.repository.cacert
  "signing.pub" $values.signing "signing.key" (and (not $values.watchOnly) $values.signing)
  "identity.txt" (and $values.watchOnly $values.drill.identity) }}
{{- range $references }}
  {{- $path := .path }}
  {{- $exists := not (empty (include "etcdr.extraMountOf" (list $ $path) | fromJson)) }}
  {{- $advice := "Mount it with extraVolumes and extraVolumeMounts, outside /etc/etcdr" }}
  {{- if include "etcdr.isWithin" (list $path "/etc/etcdr") }}
    {{- $name := trimPrefix "/etc/etcdr/" $path }}
    {{- $exists = get $provided $name }}
    {{- $isSecretKey := and (regexMatch "^[-._a-zA-Z0-9]+$" $name) (not (hasKey $provided $name)) }}
    {{- if and $isSecretKey (eq (toString .field) "credentials_file") }}
      {{- $exists = $values.repository.credentials }}
      {{- $advice = printf "Set repository.credentials to a Secret with the keys store.env and %s, or use extraVolumes" $name }}
    {{- end }}
  {{- else if and (not $values.watchOnly) (has .section (list "" "etcd" "watch" "agent.admin")) }}
    {{- /* Only the agents read these, and they have directories of the host. */}}
    {{- range include "etcdr.directories" (dict "root" $ "workload" "agent") | fromJsonArray }}
      {{- if include "etcdr.isWithin" (list $path .path) }}{{ $exists = true }}{{ end }}
    {{- end }}
    {{- if not .section }}{{ $advice = "Add its directory to files.folders" }}{{ end }}
  {{- end }}
  {{- if not $exists }}
    {{- include "etcdr.reject" (list .key (printf "%s is not mounted in the pods. %s" $path $advice)) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* A DaemonSet without nodes is no error of its own. `helm template` has no nodes to check. */}}
{{- define "etcdr.checkNodes" -}}
{{- $values := .Values }}
{{- $label := (include "etcdr.etcd" . | fromYaml).nodeLabel }}
{{- $isBesideEtcd := true }}
{{- if $values.watchOnly }}
{{- $pod := include "etcdr.podSpec" (dict "root" . "workload" "watch" "role" "watch") | fromYaml }}
{{- $isBesideEtcd = $pod.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution }}
{{- end }}
{{- if $isBesideEtcd }}
{{- $nodes := (lookup "v1" "Node" "" "").items }}
{{- $found := false }}
{{- range $nodes }}{{ if hasKey (.metadata.labels | default dict) $label }}{{ $found = true }}{{ end }}{{ end }}
{{- if and $nodes (not $found) }}
{{- fail (printf "\n\nno node has the label %s, so no agent would run. Check that platform=%s is correct. k3s runs etcd only if it was started with --cluster-init\n" $label $values.platform) }}
{{- end }}
{{- end }}
{{- end }}
