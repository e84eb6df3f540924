# Pushing the tag vVERSION publishes what `make dist` makes. Without a tag, everything is built and
# tested, and nothing is published: so a tag finds no surprise.
name: release
on:
  push:
    tags: ["v*"]
  schedule:
    - cron: "17 3 * * 6"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  # The runner is that of `publish`, so that its tools are checked too.
  prerequisites:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
      - run: sudo apt-get update && sudo apt-get install -y minisign
      # Without a tag, a missing prerequisite is reported and the build goes on.
      - run: scripts/check-release "$TAG"
        continue-on-error: ${{ github.ref_type != 'tag' }}
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
          MINISIGN_KEY: ${{ secrets.MINISIGN_KEY }}
  dist:
    needs: prerequisites
    strategy:
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    container: rust:1.100-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y python3-venv rpm
      - run: cargo install --locked cargo-auditable
      - run: make dist
        env:
          ETCDR_DIST_ARCH: ${{ matrix.arch }}
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.arch }}
          path: dist/etcdr*
  # The gate once more, with the program that is published instead of one that it builds.
  test:
    needs: dist
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      options: --privileged
    timeout-minutes: 120
    env:
      ETCDR_TEST_REQUIRE_KUBE: "1"
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v7
        with:
          name: x86_64
          path: dist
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
      - run: chmod +x dist/etcdr-x86_64-linux
      - run: ETCDR_BIN="$PWD/dist/etcdr-x86_64-linux" .ci/run
  test-arm64:
    needs: dist
    runs-on: ubuntu-24.04-arm
    container:
      image: rust:1.100-bookworm
      options: --privileged
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v7
        with:
          path: dist
          merge-multiple: true
      - run: chmod +x dist/etcdr-*-linux
      - run: ETCDR_BIN="$PWD/dist/etcdr-x86_64-linux" make test-arm64
        env:
          ETCDR_TEST_ARM64: dist/etcdr-aarch64-linux
  publish:
    needs: [dist, test, test-arm64]
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v7
        with:
          path: dist
          merge-multiple: true
      - run: sudo apt-get update && sudo apt-get install -y minisign
      - run: cargo install --locked cargo-cyclonedx
      # A minisign key without password. Its public half is RELEASE.pub.
      - run: |
          printf '%s\n' "$KEY" >"$RUNNER_TEMP/key"
          ETCDR_DIST_KEY="$RUNNER_TEMP/key" scripts/dist-finish dist "${GITHUB_REF_NAME#v}"
          minisign -V -p RELEASE.pub -m dist/SHA256SUMS
        env:
          KEY: ${{ secrets.MINISIGN_KEY }}
      - run: |
          echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          skopeo copy --all "oci-archive:dist/etcdr-${GITHUB_REF_NAME#v}-image.tar" \
            "docker://ghcr.io/etcdr/etcdr:${GITHUB_REF_NAME#v}"
          helm push "dist/etcdr-${GITHUB_REF_NAME#v}.tgz" oci://ghcr.io/etcdr/charts
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes dist/*
