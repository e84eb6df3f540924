# Thin on purpose: a recipe of more than a few lines lives in scripts/ or in a test.
export ETCD_BIN_DIR

help:
	@echo "make demo           back up, destroy, restore and verify a real etcd"
	@echo "make test           unit tests, and every command end to end on one etcd version"
	@echo "make test-all       also other etcd versions, slow tests, packaging and Kubernetes"
	@echo "make test-extended  only what test-all adds to test"
	@echo "make test-e2e       only the end-to-end tests of test, on the newest etcd"
	@echo "make test-again     only those that test skipped or that depend on the version"
	@echo "make test-versions  the tests whose behavior depends on the etcd version"
	@echo "make test-long      the tests that take the most CPU time"
	@echo "make test-kube      every scenario on real Kubernetes hosts"
	@echo "make test-systemd   every scenario on hosts with real systemd"
	@echo "make test-azure     storage tests against Azurite; needs npm"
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

test-extended: setup
	scripts/test extended

test-all: setup
	scripts/test all

test-e2e: setup
	scripts/test e2e

test-again: setup
	scripts/test again

test-versions: setup-quick
	scripts/etcd-versions
	scripts/test versions

test-long: setup-quick
	scripts/etcd-versions
	scripts/test long

test-kube: setup binary
	ETCDR="$${ETCDR_BIN:-$$(scripts/built-binary)}" tests/kube/run

test-systemd: setup binary
	ETCDR="$${ETCDR_BIN:-$$(scripts/built-binary)}" tests/systemd/run

test-azure: setup-quick
	scripts/test-azure

test-soak: setup-quick
	ETCDR_TEST_SOAK_MINUTES=30 RUST_TEST_NOCAPTURE=1 scripts/test extended dependencies::soak_

# `--workspace` and the feature select the same crate features as the tests do, so that both
# share one build of the dependencies.
binary:
	cargo build --profile test --workspace --bin etcdr --features etcdr-tests/shared-build

bench:
	scripts/etcd-install >/dev/null
	scripts/bench

lint:
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --features etcdr-tests/bench --locked -- -D warnings
	cargo clippy --workspace --bin etcdr --no-default-features --locked \
		--features etcdr-tests/shared-build -- -D warnings
	scripts/check-api
	scripts/lint-tools
	scripts/lint-scripts
	scripts/check-arm64
	scripts/check-advisories

audit:
	scripts/check-advisories

dist:
	scripts/dist

# The dependency checks run cargo offline for every target platform, so they need more crates than
# a build downloads.
setup-quick:
	scripts/etcd-install >/dev/null
	cargo fetch --locked

setup: setup-quick
	scripts/etcd-versions
	scripts/debian-systems
	scripts/kube-packages
	command -v jq >/dev/null && command -v rclone >/dev/null || scripts/apt-install jq rclone \
		|| echo "the tests on MinIO will be skipped" >&2
	scripts/lint-tools || echo "the test of the script linters will be skipped" >&2

.PHONY: help demo test test-extended test-all test-e2e test-again test-versions test-long test-kube test-systemd test-azure test-soak binary bench lint audit dist setup-quick setup
