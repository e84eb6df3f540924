# Keys of `config` that the pods follow. ../chart.rs describes how `expect` is matched.

- name: another port, socket, state directory, spool, sandbox and grace period
  values:
    drill: {enabled: true, identity: identity, etcdImage: etcd}
    config:
      agent:
        http: 127.0.0.1:12383
        admin: {listen: "unix:///run/backup/admin.sock"}
        state_dir: /srv/state
        grace: 1m30.5s
      capture: {spool: {directory: /srv/spool}}
      drills: {sandbox: /sandbox}
      stream: {enabled: false}
  expect:
    pod/release:
      spec:
        terminationGracePeriodSeconds: 106
        containers:
          - livenessProbe: {httpGet: {host: 127.0.0.1, port: 12383}}
            volumeMounts:
              - {name: run, mountPath: /run/backup}
              - {name: state, mountPath: /srv/state, readOnly: null}
              - {name: spool, mountPath: /srv/spool, readOnly: null}
        volumes: [{name: state, hostPath: {path: /srv/state}}, {name: spool, hostPath: {path: /srv/spool}}]
    pod/release-test:
      spec:
        initContainers: [{args: ["unix:///run/backup/admin.sock"], volumeMounts: [{mountPath: /run/backup}]}]
    pod/release-drill: {spec: {containers: [{volumeMounts: [{name: sandbox, mountPath: /sandbox}]}]}}
    release/agent.yaml: {stream: {enabled: false}}
    release/check.yaml: {agent: null}

- name: another port for Prometheus
  values: {monitoring: {podMonitor: true}, config: {agent: {http: "[::]:9000", grace: 60}}}
  expect:
    pod/release:
      spec:
        terminationGracePeriodSeconds: 75
        containers: [{ports: [{containerPort: 9000}], livenessProbe: {httpGet: {port: 9000}}}]

- name: no pages
  values: {config: {agent: {http: ""}}}
  expect:
    pod/release: {spec: {containers: [{name: agent, livenessProbe: null}]}}
    release/agent.yaml: {agent: {http: ""}}

- name: another port and directories with watchOnly
  values:
    watchOnly: true
    drill: {etcdImage: etcd}
    repository: {credentials: reader}
    config:
      agent: {http: ":9000", state_dir: /state, name: watch}
      drills: {sandbox: /sandbox, cron: "0 1 * * *"}
      repositories:
        - {name: k3s, url: "files+s3://k3s", credentials_file: /etc/etcdr/store.env}
        - {name: cron, url: files+/mnt/cron}
  expect:
    pod/release:
      spec:
        containers:
          - ports: [{containerPort: 9000}]
            env: [{name: TMPDIR, value: /sandbox}, {name: ETCDR_INSTALLER, value: helm}]
            volumeMounts: [{mountPath: /state}, {mountPath: /sandbox}, {mountPath: /mnt/cron, readOnly: true}]

- name: local repositories
  values:
    repository: {credentials: store}
    config:
      repository: {url: "file:///mnt/first%20one"}
      repositories: [{name: nfs, url: "file:///mnt/nfs/etcd/"}]
  expect:
    every pod:
      spec:
        affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: null}}
        containers: [{volumeMounts: [{mountPath: /mnt/first one}, {mountPath: /mnt/nfs/etcd, readOnly: null}]}]
        volumes: [{hostPath: {path: /mnt/first one}}, {hostPath: {path: /mnt/nfs/etcd}}]

- name: repositories on extra volumes
  values:
    repository: {url: "file:///claim/etcd"}
    config: {repositories: [{name: disk, url: "file:///disk/etcd"}]}
    extraVolumes:
      - {name: claim, persistentVolumeClaim: {claimName: backups}}
      - {name: disk, hostPath: {path: /mnt/disk}}
    extraVolumeMounts: [{name: claim, mountPath: /claim}, {name: disk, mountPath: /disk, subPath: a}]
  expect:
    every pod: {spec: {volumes: {not: [{name: repository}]}}}
    release/host.yaml: {repositories: [{url: /mnt/disk/a/etcd}]}

- name: a second repository's credentials and retention
  values:
    repository: {credentials: writer}
    hostTools: {credentials: reader}
    prune: {enabled: true, credentials: deleter}
    config:
      repositories:
        - {name: us, url: "s3://us", credentials_file: /etc/etcdr/us.env, retention: {keep_daily: 7}}
        - {name: eu, url: "s3://eu"}
  expect:
    pod/release:
      spec:
        volumes:
          - &writer {projected: {sources: [{secret: {name: writer, items: [{path: store.env}, {path: us.env}]}}]}}
          - {projected: {sources: [{secret: {name: reader, optional: true, items: [{path: us.env}]}}]}}
    pod/release-audit: {spec: {volumes: [*writer]}}
    pod/release-test: {spec: {volumes: [*writer]}}
    pod/release-prune:
      spec: {volumes: [{projected: {sources: [{secret: {name: deleter, items: {not: [{path: us.env}]}}}]}}]}
    pod/release-prune-us:
      spec:
        containers: [{args: [prune, --repository=us]}]
        volumes: [{projected: {sources: [{secret: {name: deleter, items: [{path: us.env}]}}]}}]
    pod/release-prune-eu: null
    release/host.yaml: {repositories: [{name: us, credentials_file: /opt/etcdr/us.env}]}

- name: files from extra volumes, of which the host gets those that a restore needs
  values:
    prune: {enabled: true, credentials: deleter}
    extraVolumes:
      - {name: keys, secret: {secretName: keys, items: [{key: pem, path: ca.crt}]}}
      - {name: pki, hostPath: {path: /srv/pki}}
    extraVolumeMounts: [{name: keys, mountPath: /keys}, {name: pki, mountPath: /pki}]
    config:
      repository: {credentials_file: /keys/store.env, cacert: /keys/ca.crt, operator_key: /pki/operator.pub}
      repositories: [{name: us, url: "s3://us", credentials_file: /keys/store.env}]
      restore: {identities: [/keys/identity.txt]}
      watch: {verify: semantic, heartbeat_url_file: /keys/heartbeat}
      files: [/etc/kubernetes/pki]
      etcd: {cert: /etc/kubernetes/pki/apiserver-etcd-client.crt}
  expect:
    release/agent.yaml: {repository: {credentials_file: /keys/store.env, cacert: /keys/ca.crt}}
    release/prune.yaml: {repository: {credentials_file: /etc/etcdr/store.env}}
    release/host.yaml:
      repository: {credentials_file: null, cacert: /opt/etcdr/df59a83e-ca.crt, operator_key: /srv/pki/operator.pub}
      repositories: [{credentials_file: /opt/etcdr/us.env}]
      restore: {identities: []}
      watch: {heartbeat_url_file: null}
      etcd: {cert: /etc/kubernetes/pki/apiserver-etcd-client.crt}
    pod/release:
      spec:
        volumes:
          - name: host-config
            projected: {sources: [{secret: {name: keys, items: [{key: pem, path: df59a83e-ca.crt}]}}]}
