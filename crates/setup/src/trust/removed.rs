//! Detects that a recipient in this host's configuration has been removed from the repository.
//!
//! The configuration takes precedence, so the host keeps encrypting to a key that may have leaked.
//! A recipient that `etcdr.json` never listed is deliberate, so the host records those it has seen.

use std::collections::BTreeSet;
use std::path::PathBuf;

use etcdr_schemas::{Notice, NoticeKind};
use serde::{Deserialize, Serialize};

use super::recipients::{ListedRecipients, PinState};
use crate::state::{self, StateFolder};

/// The configured recipients that this host has seen in one repository's `etcdr.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    repository_id: String,
    recipients: BTreeSet<String>,
}

/// The configured recipients, compared with the repository's current and earlier lists.
#[derive(Debug, Default)]
pub(super) struct SeenRecipients {
    /// The record to store, if it has changed.
    update: Option<(PathBuf, Record)>,
    removed: Vec<String>,
}

impl SeenRecipients {
    pub(super) fn load(
        folder: &StateFolder,
        configured: &[String],
        listed: &ListedRecipients,
        pin: &PinState,
    ) -> Self {
        let file = folder.path_of("configured-recipients.json");
        let stored: Record = state::read_json(&file).ok().flatten().unwrap_or_default();

        let mut seen: BTreeSet<&String> = listed.recipients.iter().collect();
        if stored.repository_id == listed.repository_id {
            seen.extend(&stored.recipients);
        }
        if let PinState::Pin(pin) = pin
            && pin.repository_id == listed.repository_id
        {
            seen.extend(pin.earlier.iter().flatten().chain(&pin.recipients));
        }

        let recipients: BTreeSet<_> =
            configured.iter().filter(|key| seen.contains(key)).cloned().collect();
        let removed = recipients.iter().filter(|key| !listed.recipients.contains(key));
        let removed = removed.cloned().collect();
        let record = Record { repository_id: listed.repository_id.clone(), recipients };
        Self { update: (record != stored).then_some((file, record)), removed }
    }

    /// Stores the record. A failure is only logged, because the recipients do not depend on it.
    pub(super) fn store(&self) {
        if let Some((file, record)) = &self.update
            && let Err(error) = state::write_json(file, record)
        {
            tracing::debug!(%error, "cannot record the configured recipients");
        }
    }

    pub(super) fn warning(&self) -> Option<Notice> {
        (!self.removed.is_empty()).then(|| {
            NoticeKind::RepositoryRecipientRemoved.with(format!(
                "new snapshots are still encrypted to {}, which was removed from the repository. \
                 If that key was retired, remove it from repository.recipients on this host. \
                 Otherwise, check who has write access to the repository",
                self.removed.join(", ")
            ))
        })
    }
}
