# Thin on purpose: a recipe of more than a few lines lives in scripts/ or in a test.
export ETCD_BIN_DIR

help:
	@echo "make demo    save, destroy, restore and prove, on a real etcd"
	@echo "make test    every test, on every etcd version that can be had here"
	@echo "make test-kube  the Helm chart, bad input, upgrades and losses on a real Kubernetes node"
	@echo "make bench   speed and memory, side by side with the official tools"
	@echo "make lint    formatting and lints, as the gate runs them"
	@echo "make dist    packages, archive and container image of a release, in dist/"
	@echo "make audit   known weaknesses of the dependencies"
	@echo "make setup   only fetch what demo and test need"

demo:
	CARGO_INCREMENTAL=0 cargo build --package etcdr
	ETCD_BIN_DIR="$$(scripts/etcd-install)" "$$(scripts/built-binary)" demo

# Four tests at once also on two cores: most of them wait for etcd.
test: setup binary
	cargo test --workspace --no-run
	ETCDR_BIN="$${ETCDR_BIN:-$$(scripts/built-binary)}" RUST_TEST_THREADS="$${RUST_TEST_THREADS:-4}" scripts/test
	ETCDR="$${ETCDR_BIN:-$$(scripts/built-binary)}" tests/kube/run recovery

test-kube: setup binary
	ETCDR="$${ETCDR_BIN:-$$(scripts/built-binary)}" tests/kube/run

# `--workspace` and the feature select the same crate features as the tests do, so that both
# share one build of the dependencies.
binary:
	cargo build --profile test --workspace --bin etcdr --features etcdr-tests/shared-build

bench:
	scripts/etcd-install >/dev/null
	scripts/bench

lint:
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked -- -D warnings
	cargo clippy --workspace --no-default-features --features etcdr-tests/shared-build --locked \
		-- -D warnings
	scripts/check-arm64
	scripts/check-advisories

audit:
	scripts/check-advisories

dist:
	scripts/dist

setup:
	scripts/etcd-versions
	scripts/debian-systems
	scripts/kube-packages

.PHONY: help demo test test-kube binary bench lint audit dist setup
