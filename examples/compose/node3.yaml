cluster: playground
etcd:
  endpoint: http://node3:2379
repository:
  url: file:///repository
  signing_key: /keys/signing.key
  public_key: /keys/signing.pub
agent:
  name: node3
  http: 0.0.0.0:2383
  admin:
    listen: ""
node:
  on_data_loss: join
  state_dir: /state/node3
  flags:
    name: node3
    data-dir: /data/etcd
    listen-client-urls: http://0.0.0.0:2379
    advertise-client-urls: http://node3:2379
    listen-peer-urls: http://0.0.0.0:2380
    initial-advertise-peer-urls: http://node3:2380
    initial-cluster: node1=http://node1:2380,node2=http://node2:2380,node3=http://node3:2380
