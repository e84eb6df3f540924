# A minimal agent configuration. All other settings have defaults; see `etcdr config example`.
# This agent must run as root, because only root can read the client certificate's private key.
cluster: prod
etcd:
  endpoint: https://127.0.0.1:2379
  cacert: /etc/kubernetes/pki/etcd/ca.crt
  cert: /etc/kubernetes/pki/etcd/healthcheck-client.crt
  key: /etc/kubernetes/pki/etcd/healthcheck-client.key
repository:
  url: s3://backups/etcd
  # From `etcdr keygen`.
  signing_key: /etc/etcdr/keys/signing.key
  public_key: /etc/etcdr/keys/signing.pub
  # If the host has no IAM role with write access to the bucket, create a file with mode 0600 and
  # lines such as AWS_ACCESS_KEY_ID=…, then uncomment this setting.
  # credentials_file: /etc/etcdr/store.env
