# Values for pods. ../chart.rs describes the targets under `expect` and how they are matched.

- name: pod values, with agents
  values:
    prune: {enabled: true}
    drill: {enabled: true, identity: identity, etcdImage: etcd}
    podLabels: {azure.workload.identity/use: true}
    podAnnotations: {team: 1000000}
    tolerations: [{key: dedicated, operator: Exists}]
    extraEnv:
      - {name: AWS_SKIP_SIGNATURE, value: false}
      - {name: AWS_REGION, valueFrom: {configMapKeyRef: {name: aws, key: region}}}
    extraVolumes: [{name: ca, configMap: {name: ca}}]
    extraVolumeMounts: [{name: ca, mountPath: /ca}]
    image: {digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"}
  expect:
    every pod: &pod
      metadata:
        labels: {azure.workload.identity/use: "true", app.kubernetes.io/name: etcdr}
        annotations: {team: "1000000"}
      spec:
        tolerations: [{key: dedicated}]
        volumes: [{name: ca, configMap: {name: ca}}]
        containers:
          - env: [{name: AWS_SKIP_SIGNATURE, value: "false"}, {name: AWS_REGION, value: null}]
            volumeMounts: [{name: ca, mountPath: /ca}]
    pod/release:
      spec:
        tolerations: [{key: null, operator: Exists}]
        containers:
          - name: agent
            image: &image ghcr.io/etcdr/etcdr@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
          - {name: host-tools, image: *image}
    pod/release-audit: {spec: {containers: [{image: *image}]}}
    pod/release-prune: {spec: {containers: [{image: *image}]}}
    pod/release-drill: {spec: {containers: [{image: etcd}], initContainers: [{image: *image}]}}
    pod/release-test:
      metadata: {annotations: {helm.sh/hook: test}}
      spec: {containers: [{image: *image}], initContainers: [{image: *image}]}

- name: pod values, with watchOnly
  values:
    watchOnly: true
    shards: 2
    serviceAccount: {name: reader}
    podLabels: {azure.workload.identity/use: "true"}
    podAnnotations: {team: "1000000"}
    tolerations: [{key: dedicated, operator: Exists}]
    extraEnv: [{name: AWS_SKIP_SIGNATURE, value: "false"}, {name: AWS_REGION}]
    extraVolumes: [{name: ca, configMap: {name: ca}}]
    extraVolumeMounts: [{name: ca, mountPath: /ca}]
  expect:
    every pod: *pod
    pod/release: {spec: {serviceAccountName: reader}}
    pod/release-audit: {spec: {serviceAccountName: reader}}

- name: IRSA, with another role for prune
  values:
    serviceAccount: {annotations: {eks.amazonaws.com/role-arn: writer}}
    prune: {enabled: true, serviceAccount: {annotations: {eks.amazonaws.com/role-arn: deleter}}}
  expect:
    ServiceAccount/release: {metadata: {annotations: {eks.amazonaws.com/role-arn: writer}}}
    ServiceAccount/release-prune: {metadata: {annotations: {eks.amazonaws.com/role-arn: deleter}}}
    pod/release: {spec: {serviceAccountName: release}}
    pod/release-test: {spec: {serviceAccountName: release, hostNetwork: null}}
    pod/release-audit: {spec: {serviceAccountName: release}}
    pod/release-prune:
      spec:
        serviceAccountName: release-prune
        hostNetwork: null
        affinity: &anywhere {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: null}}

- name: Pod Identity, which prune does not inherit
  values: {serviceAccount: {create: true, name: backup}, prune: {enabled: true}}
  expect:
    ServiceAccount/backup: {automountServiceAccountToken: false}
    ServiceAccount/release-prune: null
    pod/release-audit: {spec: {serviceAccountName: backup, hostNetwork: null, affinity: *anywhere}}
    pod/release-prune: {spec: {serviceAccountName: null, hostNetwork: true}}

- name: an existing account
  values: {serviceAccount: {name: existing}}
  expect:
    ServiceAccount/existing: null
    every pod: {spec: {serviceAccountName: existing}}

- name: the instance role
  values: {platform: k3s, prune: {enabled: true}, drill: {enabled: true, identity: i, etcdImage: e}}
  expect:
    every pod:
      spec:
        hostNetwork: true
        tolerations: [{key: null, operator: Exists}]
        affinity:
          nodeAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
              nodeSelectorTerms: [{matchExpressions: [{key: node-role.kubernetes.io/etcd}]}]

- name: host files of kubeadm
  values: {}
  expect:
    release/agent.yaml:
      files: [/var/lib/kubelet/instance-config.yaml, /etc/kubernetes/super-admin.conf, /etc/kubernetes/pki]
    pod/release:
      spec:
        containers:
          - volumeMounts: [{mountPath: /var/lib/kubelet, readOnly: true, mountPropagation: HostToContainer}]
        volumes: {not: [{hostPath: {path: /var/lib/kubelet/instance-config.yaml}}]}

- name: host files of k3s
  values: {platform: k3s}
  expect:
    release/agent.yaml: {files: [/var/lib/rancher/k3s/server/cred, /var/lib/rancher/k3s/server/db/etcd/name, /etc/systemd/system/k3s.service]}
    pod/release: {spec: {containers: [{volumeMounts: [{mountPath: /etc/systemd/system, readOnly: true}]}]}}

- name: host files of RKE2
  values: {platform: rke2}
  expect:
    release/agent.yaml: {files: [/var/lib/rancher/rke2/server/token, /etc/rancher/rke2, /etc/rancher/node/password]}
    pod/release: {spec: {containers: [{volumeMounts: [{mountPath: /etc/rancher, readOnly: true}]}]}}

- name: Talos
  values: {platform: talos, prune: {enabled: true}}
  expect:
    every pod:
      spec:
        securityContext: {runAsUser: 60, runAsGroup: 60, fsGroup: 60}
        containers: [{securityContext: {capabilities: {drop: [ALL], add: null}}}]
        volumes: {not: [{hostPath: {type: DirectoryOrCreate}}]}
    release/agent.yaml: {files: [], etcd: {key: /system/secrets/etcd/admin.key}}
    pod/release-test: {spec: {initContainers: null}}
    pod/release:
      spec:
        containers: {not: [{name: host-tools}]}
        volumes:
          - hostPath: {path: /system/secrets/etcd/ca.crt, type: null}
          - hostPath: {path: /system/secrets/etcd/admin.crt, type: null}
          - hostPath: {path: /system/secrets/etcd/admin.key, type: null}
          - {name: run, emptyDir: {}, hostPath: null}
          - {name: state, emptyDir: {}, hostPath: null}

- name: k0s
  values: {platform: k0s}
  expect:
    release/agent.yaml:
      etcd: {cacert: /var/lib/k0s/pki/etcd/ca.crt}
      files: [/var/lib/k0s/pki/sa.key, /etc/k0s]
    pod/release: {spec: {volumes: [{hostPath: {path: /var/lib/k0s/pki}}, {hostPath: {path: /etc/k0s}}]}}

- name: credentials
  values: {repository: {credentials: store}, prune: {enabled: true, credentials: deleter}}
  expect:
    pod/release-audit: {spec: {hostNetwork: null, affinity: *anywhere}}
    pod/release-prune: {spec: {hostNetwork: null, affinity: *anywhere}}

- name: the instance role for a second repository only
  values: {repository: {credentials: store}, config: {repositories: [{name: us, url: "s3://us"}]}}
  expect:
    pod/release-audit: {spec: {hostNetwork: true}}

- name: no agents, whose instance role could apply
  values: {watchOnly: true, shards: 1}
  expect:
    every pod: {spec: {hostNetwork: null, affinity: *anywhere}}

- name: an upgrade that reuses the values of an older chart
  values:
    enabled: null
    fullnameOverride: null
    serviceAccount: null
    prune: {enabled: true, serviceAccount: null}
    image: {digest: null}
    podLabels: null
    podAnnotations: null
    tolerations: null
    extraEnv: null
    extraVolumes: null
    extraVolumeMounts: null
  expect:
    DaemonSet/release:
      spec:
        selector: {matchLabels: {app.kubernetes.io/name: etcdr, app.kubernetes.io/instance: release}}
    CronJob/release-prune: {kind: CronJob}

- name: another name
  values: {fullnameOverride: backup, monitoring: {podMonitor: true}}
  expect:
    PodMonitor/backup: {kind: PodMonitor}
    pod/backup-audit: {spec: {volumes: [{projected: {sources: [{configMap: {name: backup}}]}}]}}
    backup/agent.yaml: {cluster: default}

- name: disabled
  values: {enabled: false, recipients: null, monitoring: {prometheusRule: true}}
  expect: {ConfigMap/release: null, DaemonSet/release: null, CronJob/release-audit: null,
    PrometheusRule/release: null, Pod/release-test: null}

- name: a subchart, twice
  dependencies:
    - {name: etcdr, version: "*", condition: etcdr.enabled}
    - {name: etcdr, version: "*", alias: watch}
  values:
    global: {environment: prod}
    etcdr: {enabled: true, monitoring: {prometheusRule: true}}
    watch: {watchOnly: true, repository: {url: "s3://all"}}
  expect:
    ConfigMap/release: null
    PrometheusRule/release-etcdr: {spec: {groups: [{rules: [{alert: EtcdQuotaSoon}]}]}}
    DaemonSet/release-etcdr: {spec: {selector: {matchLabels: {app.kubernetes.io/name: etcdr}}}}
    Deployment/release-watch: {spec: {selector: {matchLabels: {app.kubernetes.io/name: watch}}}}
    pod/release-etcdr:
      spec:
        containers:
          - readinessProbe: {exec: {command: [kubectl -n default exec ds/release-etcdr --]}}
