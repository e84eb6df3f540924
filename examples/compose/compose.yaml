# A playground: three etcd members, one agent per member, and a repository on a volume. In this
# directory, run:
#   docker compose up --build
# Then open the first agent's status page at http://127.0.0.1:23831/.
x-etcd: &etcd
  image: etcd:playground
  build:
    # Debian's etcd. Any image with `etcd` in its PATH works too.
    dockerfile_inline: |
      FROM debian:trixie-slim
      RUN apt-get update && apt-get install --no-install-recommends -y etcd-server && rm -rf /var/lib/apt/lists/*
      WORKDIR /data
  restart: unless-stopped
x-agent: &agent
  build:
    context: ../..
    dockerfile: examples/docker/Dockerfile
  image: etcdr:local
  restart: unless-stopped
  read_only: true
  cap_drop: ["ALL"]
  security_opt: ["no-new-privileges:true"]
  command: ["agent", "--config", "/etc/etcdr/etcdr.yaml"]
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
        chown -R 65532:65532 /repository /keys
    volumes: ["repository:/repository", "keys:/keys"]

  etcd1:
    <<: *etcd
    command: [etcd, --name=etcd1, "--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://etcd1:2379", "--listen-peer-urls=http://0.0.0.0:2380", "--initial-advertise-peer-urls=http://etcd1:2380", "--initial-cluster=etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380"]
  etcd2:
    <<: *etcd
    command: [etcd, --name=etcd2, "--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://etcd2:2379", "--listen-peer-urls=http://0.0.0.0:2380", "--initial-advertise-peer-urls=http://etcd2:2380", "--initial-cluster=etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380"]
  etcd3:
    <<: *etcd
    command: [etcd, --name=etcd3, "--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://etcd3:2379", "--listen-peer-urls=http://0.0.0.0:2380", "--initial-advertise-peer-urls=http://etcd3:2380", "--initial-cluster=etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380"]

  agent1:
    <<: *agent
    ports: ["127.0.0.1:23831:2383"]
    volumes: ["repository:/repository", "keys:/keys:ro", "./agent1.yaml:/etc/etcdr/etcdr.yaml:ro"]
    tmpfs: ["/run/etcdr:mode=1777"]
  agent2:
    <<: *agent
    ports: ["127.0.0.1:23832:2383"]
    volumes: ["repository:/repository", "keys:/keys:ro", "./agent2.yaml:/etc/etcdr/etcdr.yaml:ro"]
    tmpfs: ["/run/etcdr:mode=1777"]
  agent3:
    <<: *agent
    ports: ["127.0.0.1:23833:2383"]
    volumes: ["repository:/repository", "keys:/keys:ro", "./agent3.yaml:/etc/etcdr/etcdr.yaml:ro"]
    tmpfs: ["/run/etcdr:mode=1777"]

volumes:
  repository: {}
  keys: {}
