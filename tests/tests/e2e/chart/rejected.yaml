# Values that `helm install` rejects, with the key that its error names.

# User 60 cannot write to a directory that the kubelet creates.
- {names: repository.url, values: {platform: talos, repository: {url: "file:///var/backups"}}}

# Files that no volume provides.
- {names: config.etcd.cacert, values: {config: {etcd: {cacert: /x/y}}}}
- {names: config.etcd.cert, values: {config: {etcd: {cert: /x/y}}}}
- {names: config.etcd.key, values: {config: {etcd: {key: /x/y}}}}
- {names: config.etcd.password_file, values: {config: {etcd: {password_file: /x/y}}}}
- {names: config.repository.credentials_file, values: {config: {repository: {credentials_file: /x/y}}}}
- {names: config.repository.cacert, values: {config: {repository: {cacert: /x/y}}}}
- {names: config.repository.signing_key, values: {config: {repository: {signing_key: /x/y}}}}
- {names: config.repository.public_key, values: {config: {repository: {public_key: /x/y}}}}
- {names: config.repository.operator_key, values: {config: {repository: {operator_key: /x/y}}}}
- {names: config.drills.signing_key, values: {config: {drills: {signing_key: /x/y}}}}
- {names: config.notify.url_file, values: {config: {notify: {url_file: /x/y}}}}
- {names: config.watch.heartbeat_url_file, values: {config: {watch: {heartbeat_url_file: /x/y}}}}
- {names: config.agent.admin.cacert, values: {config: {agent: {admin: {cacert: /x/y}}}}}
- {names: config.agent.admin.cert, values: {config: {agent: {admin: {cert: /x/y}}}}}
- {names: config.agent.admin.key, values: {config: {agent: {admin: {key: /x/y}}}}}
- {names: config.files, values: {config: {files: [/x/y]}}}
- {names: config.repository.recipients, values: {config: {repository: {recipients: [/x/y]}}}}
- {names: config.restore.identities, values: {config: {restore: {identities: [/x/y]}}}}
- {names: config.drills.public_keys, values: {config: {drills: {public_keys: [/x/y]}}}}
- {names: config.etcd.endpoint, values: {config: {etcd: {endpoint: "unix:///x/y"}}}}
- names: config.repository.trust.public_key
  values: {config: {repository: {trust: [{public_key: /x/y, until: "2030-01-01T00:00:00Z"}]}}}
- names: config.repositories.credentials_file
  values: {config: {repositories: [{name: us, url: "s3://us", credentials_file: /x/y}]}}
- names: config.repositories.credentials_file
  values: {config: {repositories: [{name: us, url: "s3://us", credentials_file: /etc/etcdr/us.env}]}}
- names: config.repositories.cacert
  values: {config: {repositories: [{name: us, url: "s3://us", cacert: /etc/etcdr/ca.crt}]}}
- names: config.repositories.public_key
  values: {config: {repositories: [{name: us, url: "s3://us", public_key: us.pub}]}}
- names: config.repository.operator_key
  values: {config: {repository: {operator_key: /etc/kubernetes/operator.pub}}}
- {names: config.etcd.key, values: {config: {etcd: {key: /etc/kubernetes/../key}}}}

# Addresses and directories.
- {names: config.agent.http, values: {config: {agent: {http: "10.0.0.1:2383"}}}}
- {names: config.agent.http, values: {config: {agent: {http: "127.0.0.1:0"}}}}
- {names: config.agent.http, values: {config: {agent: {http: localhost}}}}
- names: config.agent.http
  values: {monitoring: {podMonitor: true}, config: {agent: {http: "127.0.0.1:2383"}}}
- {names: config.agent.http, values: {watchOnly: true, config: {agent: {http: ""}}}}
- {names: config.agent.admin.listen, values: {config: {agent: {admin: {listen: ""}}}}}
- {names: config.agent.admin.listen, values: {config: {agent: {admin: {listen: "127.0.0.1:2384"}}}}}
- {names: config.agent.state_dir, values: {config: {agent: {state_dir: state}}}}
- {names: config.capture.spool.directory, values: {config: {capture: {spool: {directory: spool}}}}}
- {names: "config.repositories[0].url", values: {config: {repositories: [{name: us, url: ./us}]}}}

# Keys that the agents cannot honor.
- {names: config.etcd, values: {config: {etcd: none}}}
- {names: config.agent.name, values: {config: {agent: {name: one}}}}
- {names: config.drills.cron, values: {config: {drills: {cron: "@daily"}}}}
- {names: config.watch.verify, values: {config: {watch: {verify: content}}}}
- {names: config.node, values: {config: {node: {on_data_loss: join}}}}
- names: config.repositories[0].retention
  values:
    repository: {credentials: writer}
    prune: {enabled: true}
    config:
      repositories: [{name: us, url: "s3://us", credentials_file: /etc/etcdr/us.env, retention: {keep_last: 1}}]

# Keys without an effect with watchOnly.
- {names: config.etcd, values: {watchOnly: true, config: {etcd: {endpoint: "a:1"}}}}
- {names: config.prune.cron, values: {watchOnly: true, config: {prune: {cron: "@daily"}}}}
- names: config.watch.heartbeat_url
  values: {watchOnly: true, config: {watch: {heartbeat_url: "http://a"}}}
- {names: config.stream, values: {watchOnly: true, config: {stream: {enabled: true}}}}
- {names: prune.enabled, values: {watchOnly: true, prune: {enabled: true}}}
- {names: drill.enabled, values: {watchOnly: true, drill: {enabled: true, identity: i, etcdImage: e}}}

# Values for pods.
- {names: app.kubernetes.io/component, values: {podLabels: {app.kubernetes.io/component: x}}}
- {names: ETCDR_CLUSTER, values: {extraEnv: [{name: ETCDR_CLUSTER, value: x}]}}
- {names: digest, values: {image: {digest: latest}}}
- {names: create=true, values: {serviceAccount: {create: false, annotations: {a: b}}}}
- names: prune.serviceAccount.name
  values: {serviceAccount: {create: true}, prune: {serviceAccount: {create: true, name: release}}}
- {names: volume x, values: {extraVolumeMounts: [{name: x, mountPath: /x}]}}
- {names: volume state, values: {extraVolumes: [{name: state, emptyDir: {}}]}}
- names: /etc/etcdr/x
  values: {extraVolumes: [{name: x, emptyDir: {}}], extraVolumeMounts: [{name: x, mountPath: /etc/etcdr/x}]}
- names: repository.url
  values:
    repository: {url: "file:///x/etcd"}
    extraVolumes: [{name: x, emptyDir: {}}]
    extraVolumeMounts: [{name: x, mountPath: /x, readOnly: true}]
