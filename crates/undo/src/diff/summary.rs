//! Reduces a version of a key to what decides whether its difference is listed or counted.

use std::sync::{Mutex, PoisonError};

use etcdr_restore_engine::kubernetes::{KeptVersion, KeyState, ObjectKey};

use super::content::{Content, Digest};
use super::routine;
use super::rules::DiffRules;
use super::undecrypted::UndecryptedValues;

/// A version of a key without its value.
pub(super) struct Summary {
    pub(super) key: Vec<u8>,
    /// The digest of the status and the metadata.
    bookkeeping_digest: Digest,
    /// The digest without the status and the bookkeeping.
    pub(super) digest: Digest,
    pub(super) is_routine: bool,
    /// Whether it may have the selected labels.
    pub(super) is_selected: bool,
    /// Whether it cannot be decrypted.
    pub(super) is_encrypted: bool,
    /// Whether it has the key of a Kubernetes object, and a plaintext that cannot be decoded.
    pub(super) is_undecoded: bool,
}

impl Summary {
    pub(super) fn has_same_content(&self, other: &Self) -> bool {
        self.digest == other.digest && self.bookkeeping_digest == other.bookkeeping_digest
    }
}

/// Summarizes versions, and keeps one value for each encryption key that the rules lack.
pub(super) struct Summarizer<'a> {
    pub(super) rules: &'a DiffRules,
    undecrypted: Mutex<UndecryptedValues>,
}

impl<'a> Summarizer<'a> {
    pub(super) fn new(rules: &'a DiffRules) -> Self {
        Self { rules, undecrypted: Mutex::default() }
    }

    pub(super) fn summarize(&self, state: &KeyState) -> Summary {
        let object = self.rules.object(state);
        let content = self.rules.content_of_state(state, &object);
        let summary = Summary {
            key: state.key.clone(),
            bookkeeping_digest: content.bookkeeping_digest(),
            is_routine: routine::is_routine(state, &object, &content),
            is_selected: self.rules.selects_labels(&object),
            is_encrypted: matches!(content, Content::Encrypted(_)),
            is_undecoded: matches!(content, Content::Bytes(_))
                && ObjectKey::parse(&state.key).is_some(),
            digest: content.digest(),
        };

        // A wrong aescbc key can yield a plaintext too.
        if (summary.is_encrypted || summary.is_undecoded)
            && !(summary.is_routine && self.rules.omits_routine(&state.key))
        {
            let mut samples = self.undecrypted.lock().unwrap_or_else(PoisonError::into_inner);
            samples.add(&state.key, &state.value, state.revision);
        }
        summary
    }

    /// Returns the summary of a version, and the version itself if it has its value.
    pub(super) fn split(
        &self,
        version: Option<KeptVersion<Summary>>,
    ) -> (Option<Summary>, Option<KeyState>) {
        match version {
            Some(KeptVersion::Whole(state)) => (Some(self.summarize(&state)), Some(state)),
            Some(KeptVersion::Summary(summary)) => (Some(summary), None),
            None => (None, None),
        }
    }

    pub(super) fn into_undecrypted(self) -> UndecryptedValues {
        self.undecrypted.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}
