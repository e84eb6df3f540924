//! The previous names of renamed public items, kept for compatibility.

use std::path::Path;
use std::process::ExitStatus;

use bytes::Bytes;
use etcdr_schemas::{MemberId, Revision};

use crate::{
    ConnectOptions, DataDirHolder, DetachedMember, Error, GuardedChange, HelperProcess, Membership,
    Writer,
};

// Modules, enums and tuple structs keep all their uses only through a re-export, which Rust cannot
// mark as deprecated.
pub use crate::DataDirHolder as Holder;
pub use crate::WatchEvent as Watched;
pub use crate::client_cert_verifier as trust_of_clients;

/// Renamed to [`crate::SpawnOptions`].
#[deprecated(note = "renamed to `SpawnOptions`")]
pub type Surroundings = crate::SpawnOptions;

/// Renamed to [`crate::HelperProcess`].
#[deprecated(note = "renamed to `HelperProcess`")]
pub type OwnProgram = HelperProcess;

/// Renamed to [`crate::DetachedMember`].
#[deprecated(note = "renamed to `DetachedMember`")]
pub type LastingMember = DetachedMember;

/// Renamed to [`crate::DetachedMemberSpec`].
#[deprecated(note = "renamed to `DetachedMemberSpec`")]
pub type LastingStart<'a> = crate::DetachedMemberSpec<'a>;

impl ConnectOptions {
    /// Renamed to [`Self::with_endpoint`].
    #[deprecated(note = "renamed to `with_endpoint`")]
    pub fn at(&self, endpoint: impl Into<String>) -> Self {
        self.with_endpoint(endpoint)
    }
}

impl DataDirHolder {
    /// Renamed to [`Self::find`].
    #[deprecated(note = "renamed to `find`")]
    pub fn of(data_dir: &Path) -> Result<Self, Error> {
        Self::find(data_dir)
    }
}

impl DetachedMember {
    /// Renamed to [`Self::wait_for_exit`].
    #[deprecated(note = "renamed to `wait_for_exit`")]
    pub async fn ended(&mut self) -> String {
        self.wait_for_exit().await
    }
}

impl Error {
    /// Renamed to [`Self::is_auth_error`].
    #[deprecated(note = "renamed to `is_auth_error`")]
    pub const fn is_about_identity(&self) -> bool {
        self.is_auth_error()
    }
}

impl HelperProcess {
    /// Renamed to [`Self::wait_for_exit`].
    #[deprecated(note = "renamed to `wait_for_exit`")]
    pub async fn ended(&mut self) -> Result<ExitStatus, Error> {
        self.wait_for_exit().await
    }
}

impl<'c> Membership<'c> {
    /// Renamed to [`Self::update_peer_urls`].
    #[deprecated(note = "renamed to `update_peer_urls`")]
    pub async fn move_to(&self, member: MemberId, peer_urls: Vec<String>) -> Result<(), Error> {
        self.update_peer_urls(member, peer_urls).await
    }
}

impl<'c> Writer<'c> {
    /// Renamed to [`Self::put_if_unchanged`].
    #[deprecated(note = "renamed to `put_if_unchanged`")]
    pub async fn put_unchanged(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        mod_revision: i64,
    ) -> Result<bool, Error> {
        self.put_if_unchanged(key, value, mod_revision).await
    }

    /// Renamed to [`Self::commit_if_unchanged`].
    #[deprecated(note = "renamed to `commit_if_unchanged`")]
    pub async fn commit_unchanged(
        &self,
        changes: impl IntoIterator<Item = GuardedChange>,
    ) -> Result<Option<Revision>, Error> {
        self.commit_if_unchanged(changes).await
    }
}
