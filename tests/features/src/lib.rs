//! Gives the tests of every crate the same features in their dependencies.
//!
//! Cargo enables only the features that the selected packages need, and compiles a dependency again
//! for each set of features. Every crate therefore has this one as a development dependency, so
//! that `cargo test -p CRATE` reuses the build of `make test`. A release never includes it.
//!
//! If the `tidy` test reports a difference, add the dependency that enables the feature to this
//! crate's manifest.

// Cargo would otherwise report these as unused.
use age as _;
use cargo_metadata as _;
use clap as _;
use comfy_table as _;
use encoding_rs as _;
use flate2 as _;
use jsonschema as _;
use k8s_openapi as _;
use kube as _;
use minisign as _;
use object_store as _;
use proptest as _;
use protox as _;
use rcgen as _;
use s3s_fs as _;
use serde_saphyr as _;
use tonic_health as _;
use tonic_prost_build as _;
use trycmd as _;
use zip as _;
