//! Tests of the output of the `etcdr` binary that need no etcd.
#![allow(clippy::unwrap_used, reason = "a test, its helpers too")]

mod default_output;
mod goldens;
mod notice_output;
