# The configuration of etcdr-prune.service. For a bucket, use a host that runs no agent, so that an
# attacker who compromises an etcd host cannot delete the backups.
# See docs/how-to/drill-every-night.md for the steps and docs/config.md for all settings.
cluster: prod
repository:
  url: s3://backups/etcd
  # These credentials need the permissions in ../s3/prune-policy.json.
  credentials_file: /etc/etcdr/prune.env
  # The signing key signs the deletion log.
  signing_key: /etc/etcdr/keys/signing.key
  public_key: /etc/etcdr/keys/signing.pub
retention:
  keep_hourly: 48
  keep_daily: 14
  keep_weekly: 8
  keep_monthly: 12
  time_zone: Europe/Berlin
agent:
  # Local state, used to detect unexpected changes to the repository.
  state_dir: /var/lib/etcdr
