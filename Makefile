# Thin on purpose: a recipe of more than a few lines lives in scripts/ or in a test.
export ETCD_BIN_DIR

help:
	@echo "make demo           undo a deletion in a real etcd, then destroy and restore it"
	@echo "make test           unit tests, and every command end to end on the newest etcd"
	@echo "make check          lints and both test tiers; run it before you submit"
	@echo
	@echo "For maintainers (see tests/README.md):"
	@echo "make check-stalled  the same, with the tests suspended for 3 s every 30 s"
	@echo "make test-stale     the oldest rows of tests/last-passed.txt, for 30 minutes"
	@echo "make test-all       both tiers, always with packaging and host scenarios"
	@echo "make test-extended  only what test-all adds to test"
	@echo "make check-extended the same and the lints, as CI runs them after test"
	@echo "make test-versions  the tests whose behavior depends on the etcd version"
	@echo "make test-patches   the same on every release, including etcd 3.4 and an older 3.5"
	@echo "make test-long      the tests that take the most CPU time"
	@echo "make test-sweep     every fault on every file that a restore or a recovery opens"
	@echo "make test-kube      every scenario on real Kubernetes hosts"
	@echo "make test-systemd   every scenario on hosts with real systemd"
	@echo "make test-azure     storage tests against Azurite; needs npm"
	@echo "make test-ceph      storage tests against Ceph RGW, with and without versioning"
	@echo "make test-garage    three agents, a killed writer, a prune and restores on Garage"
	@echo "make test-seaweedfs the same on SeaweedFS"
	@echo "make test-nfs       two agents, a prune and a restore on real NFS"
	@echo "make test-arm64     a backup cycle with the binary in ETCDR_TEST_ARM64"
	@echo "make test-soak      three agents under random faults for 30 minutes"
	@echo "make bench          speed and memory, side by side with the official tools"
	@echo "make lint           formatting and lints, as CI runs them"
	@echo "make dist           packages, archive and container image of a release, in dist/"
	@echo "make audit          known vulnerabilities in dependencies"
	@echo "make setup          only download what test-all needs"

demo:
	CARGO_INCREMENTAL=0 cargo build --package etcdr
	ETCD_BIN_DIR="$$(scripts/etcd-install)" "$$(scripts/built-binary)" demo

test: setup-quick
	scripts/test quick

check check-extended: setup
	scripts/test $@

check-stalled: setup
	ETCDR_TEST_STALL_EVERY=30 scripts/test check

test-extended test-all test-stale test-kube test-systemd: setup
	scripts/test $(@:test-%=%)

test-versions test-long: setup-quick
	scripts/test $(@:test-%=%)

test-patches: setup-quick
	ETCDR_TEST_EVERY_PATCH=1 scripts/test versions
	ETCDR_TEST_EVERY_PATCH=1 scripts/test all ::older_etcd snapshot_from_any_version_

test-sweep: setup-quick
	scripts/test long sweep::whole

test-azure test-ceph test-nfs test-arm64: setup-quick
	scripts/$@

test-garage test-seaweedfs: setup-quick
	scripts/test-store $(@:test-%=%)

test-soak: setup-quick
	ETCDR_TEST_SOAK_MINUTES=30 RUST_TEST_NOCAPTURE=1 scripts/test extended dependencies::soak_

# `--workspace` selects the same crate features as the tests do, so that both share one build.
binary:
	cargo build --profile test --workspace --bin etcdr

bench:
	scripts/etcd-install >/dev/null
	scripts/bench

# Only the repository crate has code that depends on features.
lint:
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --features etcdr-tests/bench --locked -- -D warnings
	cargo clippy --package etcdr-repository --package etcdr-test-features --no-default-features \
		--locked -- -D warnings
	scripts/lint-tools
	scripts/lint-scripts
	scripts/lint-go
	scripts/check-advisories

audit:
	scripts/check-advisories

dist:
	scripts/dist

# The dependency checks run cargo offline for every target platform, so they need more crates than
# a build downloads.
setup-quick:
	scripts/etcd-versions
	cargo fetch --locked

setup: setup-quick
	scripts/test-tools
	scripts/debian-systems & scripts/kube-packages && wait $$!
	scripts/lint-tools || echo "the test of the script linters will be skipped" >&2

.PHONY: help demo test test-extended test-all check check-extended check-stalled test-stale test-versions test-patches test-long test-sweep test-kube test-systemd test-azure test-ceph test-garage test-seaweedfs test-nfs test-arm64 test-soak binary bench lint audit dist setup-quick setup
