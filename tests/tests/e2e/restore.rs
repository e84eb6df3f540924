//! `etcdr restore`: sources, targets, and the clusters that start from them.

mod data_dir_layouts;
mod from_files;
pub(crate) mod malformed_snapshots;
mod moving_names;
mod preflight;
mod rebuild;
mod refusals;
mod round_trip;
mod suspect_snapshots;
mod untested_versions;
