cluster: playground
etcd:
  endpoint: http://node1:2379
repository:
  url: file:///repository
  signing_key: /keys/signing.key
  public_key: /keys/signing.pub
agent:
  name: node1
  http: 0.0.0.0:2383
  admin:
    listen: ""
node:
  on_data_loss: join
  state_dir: /state/node1
  flags:
    name: node1
    data-dir: /data/etcd
    listen-client-urls: http://0.0.0.0:2379
    advertise-client-urls: http://node1:2379
    listen-peer-urls: http://0.0.0.0:2380
    initial-advertise-peer-urls: http://node1:2380
    initial-cluster: node1=http://node1:2380,node2=http://node2:2380,node3=http://node3:2380
