//! Local file system access: random-access reads, file metadata, durable writes and scratch files.

mod cipher;
pub mod durable;
pub mod local;
pub mod outfile;
pub(crate) mod pipe;
pub(crate) mod scratch;
pub mod temporary;
