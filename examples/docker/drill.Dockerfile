# An image with etcdr and etcd, for drills. Build the etcdr image first (see Dockerfile). Then, in the
# repository root, run:
#   docker build -f examples/docker/drill.Dockerfile --build-arg ETCD=YOUR-ETCD-IMAGE -t etcdr-drill .
# Use the etcd version that your cluster runs.
ARG ETCD=registry.example/etcd:3.6
ARG ETCDR=etcdr
FROM ${ETCD} AS etcd

FROM ${ETCDR}
COPY --from=etcd /usr/local/bin/etcd /usr/local/bin/etcdctl /usr/local/bin/
# The sandbox needs disk space for the restored members: mount a volume at /var/cache/etcdr.
ENV TMPDIR=/var/cache/etcdr
USER 65532:65532
CMD ["drill", "now"]
