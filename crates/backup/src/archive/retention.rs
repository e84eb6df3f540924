//! Decides which archived changes and base snapshots are kept, and deletes expired changes.

pub(super) mod dependencies;
pub(super) mod expiration;
pub(super) mod holds;
pub(super) mod merged;
pub(super) mod passes;
pub(super) mod snapshots;
