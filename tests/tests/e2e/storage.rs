//! Storage backends that fail, hang, fill up or lack features.

mod azure;
mod capabilities;
mod error_responses;
mod failures;
mod full_disk;
mod identities;
mod local_directories;
mod network;
mod s3_servers;
mod system_certificates;
mod timeouts;
