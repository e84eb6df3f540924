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
      image: rust:1.95-bookworm
      options: --privileged
    timeout-minutes: 120
    env:
      ETCDR_TEST_REQUIRE_KUBE: "1"
    steps:
      - uses: actions/checkout@v6
        with:
          # scripts/check-api needs the history.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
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
      image: rust:1.95-bookworm
      options: --privileged
    # Its rows in tests/last-passed.txt add up to five hours.
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v6
      - run: git config --global --add safe.directory "$PWD"
      # scripts/kube-packages gets MinIO with it.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
          post-cleanup: none
      - run: scripts/test-tools && scripts/kube-packages
      - run: make test-long
  # Kubernetes 1.34 and later ship these versions, which Debian does not package.
  etcd-release:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        version: [3.6.14, 3.7.1]
    env:
      VERSION: ${{ matrix.version }}
      ETCDR_TEST_ETCD: /opt/etcd
    steps:
      - uses: actions/checkout@v6
      - run: git config --global --add safe.directory "$PWD"
      - name: Download and verify the release archive
        shell: bash
        run: |
          mkdir "$ETCDR_TEST_ETCD" && cd "$ETCDR_TEST_ETCD"
          archive=etcd-v$VERSION-linux-amd64.tar.gz
          for file in "$archive" SHA256SUMS; do
            curl --fail --silent --show-error --location --retry 3 --remote-name \
              "https://github.com/etcd-io/etcd/releases/download/v$VERSION/$file"
          done
          grep -F "$archive" SHA256SUMS | sha256sum --check --strict
          tar --extract --file "$archive" --strip-components=1 --no-same-owner
          ./etcd --version | grep -Fx "etcd Version: $VERSION"
      - run: scripts/test-tools
      - run: make test-versions
