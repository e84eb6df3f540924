//! The gRPC client and server of the admin API.
//!
//! `tests/generated.rs` generates this code from `schemas/proto/admin.proto`, and the result is
//! committed. The message types are in [`etcdr_schemas::pb::admin`], which must not depend on
//! tonic.

include!("api/generated.rs");
