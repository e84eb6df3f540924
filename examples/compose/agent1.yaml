cluster: playground
etcd:
  endpoint: http://etcd1:2379
repository:
  url: file:///repository
  signing_key: /keys/signing.key
  public_key: /keys/signing.pub
schedules:
  - name: often
    cron: "@every 30s"
retention:
  keep_last: 20
  keep_hourly: 24
prune:
  cron: "*/10 * * * *"
watch:
  target_age: 2m
agent:
  name: agent1
  http: 0.0.0.0:2383
  takeover: 10s
