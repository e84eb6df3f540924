//! Encoding and decoding of etcd's files. Each module handles one format and contains no policy.

pub mod bolt;
pub mod buckets;
pub mod facts;
pub(crate) mod fields;
pub mod membership;
pub mod mvcc;
pub(crate) mod request;
pub mod schema;
pub mod segment;
pub mod snap;
pub mod wal;
