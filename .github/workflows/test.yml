name: test
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true
jobs:
  gate:
    runs-on: ubuntu-24.04
    # Debian packages several versions of etcd, and the gate takes them from there.
    # Some tests mount file systems of their own, which a container may not do without a word.
    container:
      image: rust:1.100-bookworm
      options: --privileged
    timeout-minutes: 120
    env:
      ETCDR_TEST_REQUIRE_KUBE: "1"
    steps:
      - uses: actions/checkout@v6
      - run: git config --global --add safe.directory "$PWD"
      # The tests build etcd 3.6 and 3.7 with it.
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: tests/**/go.sum
      # scripts/kube-packages gets Kubernetes and Helm with it.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
          post-cleanup: none
      # make test as a new user, then make setup, and make lint beside the remaining tests
      - run: .ci/run
  long:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      options: --privileged
    # Its rows in tests/last-passed.txt add up to five hours.
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v6
      - run: git config --global --add safe.directory "$PWD"
      # The tests build etcd 3.6 and 3.7 with it.
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: tests/**/go.sum
      # scripts/kube-packages gets MinIO with it.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
          post-cleanup: none
      - run: scripts/test-tools && scripts/kube-packages
      - run: make test-long
  # Elsewhere, these scenarios run a stand-in.
  k3s-release:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      options: --privileged
    timeout-minutes: 90
    env:
      VERSION: v1.34.4+k3s1
      ETCD_VERSION: v3.6.18
      ETCDR_TEST_K3S: /opt/k3s/k3s
      ETCDR_TEST_ETCD: /opt/k3s
      ETCDR_TEST_REQUIRE_KUBE: "1"
    steps:
      - uses: actions/checkout@v6
      - run: git config --global --add safe.directory "$PWD"
      # The tests build etcd 3.6 and 3.7 with it.
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: tests/**/go.sum
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
          post-cleanup: none
      - name: Download and verify k3s, and the etcd for its drills
        shell: bash
        run: |
          mkdir /opt/k3s && cd /opt/k3s
          archive=etcd-$ETCD_VERSION-linux-amd64.tar.gz
          curl --fail --silent --show-error --location --retry 3 --remote-name-all \
            "https://github.com/k3s-io/k3s/releases/download/$VERSION/"{k3s,sha256sum-amd64.txt} \
            "https://github.com/etcd-io/etcd/releases/download/$ETCD_VERSION/"{"$archive",SHA256SUMS}
          sha256sum --check --ignore-missing sha256sum-amd64.txt SHA256SUMS
          tar --extract --file "$archive" --strip-components=1 --no-same-owner
          chmod +x k3s
      - run: make setup binary
      - run: tests/systemd/run --list | grep ^k3s- | ETCDR=target/debug/etcdr xargs tests/systemd/run
