# Three containers that each run an etcd member and its agent under `etcdr node`, and a repository on
# a volume. In this directory, run:
#   docker compose -f nodes.yaml up --build
# `docker compose -f nodes.yaml exec node1 etcdr node status` lists the members. If you delete a
# member's data volume and run `up` again, it rejoins as a new member. Keep the state volume, which
# proves that it was a member.
x-node: &node
  build:
    context: ../..
    dockerfile: examples/docker/Dockerfile
    target: playground
  image: etcdr:playground
  restart: unless-stopped
  tmpfs: ["/run/etcdr:mode=1777"]
  command: ["node", "--config", "/etc/etcdr/etcdr.yaml"]
  # The sum of agent.grace and node.grace, plus a margin.
  stop_grace_period: 70s
  depends_on:
    init:
      condition: service_completed_successfully

services:
  init:
    build:
      context: ../..
      dockerfile: examples/docker/Dockerfile
      target: playground
    image: etcdr:playground
    user: "0"
    entrypoint: ["/bin/sh", "-c"]
    command:
      - |
        test -f /keys/signing.key || etcdr keygen --dir /keys
        test -f /repository/etcdr.json ||
          etcdr init --repository file:///repository --no-encryption --signing-key /keys/signing.key
        chown -R 65532:65532 /repository /keys /data1 /data2 /data3 /state
    volumes: ["repository:/repository", "keys:/keys", "data1:/data1", "data2:/data2", "data3:/data3", "state:/state"]

  node1:
    <<: *node
    volumes:
      - repository:/repository
      - keys:/keys:ro
      - data1:/data
      - state:/state
      - ./node1.yaml:/etc/etcdr/etcdr.yaml:ro
  node2:
    <<: *node
    volumes:
      - repository:/repository
      - keys:/keys:ro
      - data2:/data
      - state:/state
      - ./node2.yaml:/etc/etcdr/etcdr.yaml:ro
  node3:
    <<: *node
    volumes:
      - repository:/repository
      - keys:/keys:ro
      - data3:/data
      - state:/state
      - ./node3.yaml:/etc/etcdr/etcdr.yaml:ro

volumes:
  repository: {}
  keys: {}
  data1: {}
  data2: {}
  data3: {}
  state: {}
