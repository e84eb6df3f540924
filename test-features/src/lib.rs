//! Gives the tests of every crate the same features in their dependencies.
//!
//! Cargo enables only the features that the selected packages need, and compiles a dependency again
//! for each set of features. Every crate therefore has this one as a development dependency, so
//! that `cargo test -p CRATE` reuses the build of `make test`. A release never includes it.
//!
//! If the `tidy` test reports a difference, add the dependency that enables the feature to this
//! crate's manifest.
