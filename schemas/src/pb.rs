//! Protobuf messages of etcd and of the agent's admin API.
//!
//! `tests/generated.rs` generates the code from `proto/*.proto`. The code is committed, so a build
//! does not need protoc. `bytes` fields have the type [`bytes::Bytes`].

/// Messages of etcd's gRPC API.
#[allow(missing_docs, clippy::all, unreachable_pub)]
pub mod etcd {
    include!("pb/etcd.rs");
}

/// Messages that etcd writes to disk.
#[allow(missing_docs, clippy::all, unreachable_pub)]
pub mod disk {
    include!("pb/disk.rs");
}

/// Messages of the agent's admin API.
#[allow(missing_docs, clippy::all, unreachable_pub)]
pub mod admin {
    include!("pb/admin.rs");
}

/// The encoded `FileDescriptorSet` of the admin API, which gRPC reflection serves.
pub const ADMIN_DESCRIPTOR: &[u8] = include_bytes!("pb/admin.bin");
