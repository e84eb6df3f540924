//! Local file system access: random-access reads, file metadata, durable writes and scratch files.

mod cipher;
pub mod durable;
pub(crate) mod flocks;
pub mod local;
pub mod outfile;
pub(crate) mod pipe;
pub(crate) mod scratch;
pub(crate) mod space;
pub mod temporary;
