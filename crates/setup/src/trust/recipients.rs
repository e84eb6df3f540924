//! Decides which recipients new snapshots are encrypted to, without I/O.
//!
//! The inputs are the configuration, the repository's `etcdr.json`, its signature and the local
//! state.

use std::collections::BTreeSet;
use std::fmt;

use chrono::{DateTime, Utc};
use etcdr_repository::InfoSignature;

use crate::state::Pin;

/// The repository ID and the recipients listed in a repository's `etcdr.json`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedRecipients {
    /// The repository URL.
    pub url: String,
    /// The repository ID.
    pub repository_id: String,
    /// The recipients. An empty list means that snapshots are not encrypted.
    pub recipients: Vec<String>,
}

/// The result of looking up a repository's pinned recipients in the local state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PinState {
    /// This host has no state directory.
    Nowhere,
    /// This host has never used the repository.
    Nothing,
    /// This host has recorded the given pin.
    Pin(Pin),
    /// The pin exists but cannot be read, for the given reason.
    Unreadable(String),
}

/// The reason why a recipient list is trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Anchor {
    /// The list comes from the configuration.
    Configuration,
    /// The list is signed by a trusted key.
    Signature,
    /// The list was recorded earlier in this host's local state.
    Pin,
    /// The list is trusted on first use of the repository by this host.
    FirstUse,
    /// The list is not authenticated, so anyone with write access to the storage backend controls
    /// it.
    Nothing,
}

/// The differences between `etcdr.json` and this host's local state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Change {
    /// The recipients that have been added to `etcdr.json`.
    pub added: Vec<String>,
    /// The recipients that have been removed from `etcdr.json`.
    pub removed: Vec<String>,
    /// The new repository ID, if the ID has changed.
    pub repository_id: Option<String>,
    /// The reason why the signature of `etcdr.json` is not accepted, if any.
    pub signature: Option<String>,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if !self.added.is_empty() {
            parts.push(format!("recipients added: {}", self.added.join(", ")));
        }
        if !self.removed.is_empty() {
            parts.push(format!("recipients removed: {}", self.removed.join(", ")));
        }
        if let Some(id) = &self.repository_id {
            parts.push(format!("repository ID changed to {id}"));
        }
        if let Some(problem) = &self.signature {
            parts.push(format!("signature {problem}"));
        }
        f.write_str(&parts.join("; "))
    }
}

impl Change {
    /// Returns `true` if the recipients or the repository ID have changed, which the user can
    /// accept. A change that affects only the signature is fixed by signing again.
    #[must_use]
    pub const fn is_content_change(&self) -> bool {
        !self.added.is_empty() || !self.removed.is_empty() || self.repository_id.is_some()
    }
}

/// The recipients to use for new snapshots, and the resulting update to the local state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// The recipients. An empty list means that snapshots are not encrypted.
    pub recipients: Vec<String>,
    /// The reason why these recipients are trusted.
    pub anchor: Anchor,
    /// The repository ID to write into new manifests.
    pub repository_id: String,
    /// The new pin to record in the local state, or `None` to leave the state unchanged.
    pub pin: Option<Pin>,
    /// Any unexpected differences between `etcdr.json` and the local state, which must be reported.
    pub change: Option<Change>,
}

/// The error returned when no recipient list can be trusted. Contains the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Untrusted(pub String);

/// Decides which recipients to use for new snapshots.
///
/// The sources are, in order of precedence:
///
/// 1. The configuration.
/// 2. A list signed by a trusted key, unless this host has pinned a newer list or another
///    repository ID.
/// 3. The list pinned on this host.
/// 4. The unsigned list in `etcdr.json`, if this host has no pin.
///
/// # Errors
/// Returns [`Untrusted`] if the signature of `etcdr.json` is invalid, and there are neither
/// configured nor pinned recipients.
pub fn decide(
    configured: &[String],
    listed: &ListedRecipients,
    signature: &InfoSignature,
    local_state: &PinState,
    now: DateTime<Utc>,
) -> Result<Decision, Untrusted> {
    let use_listed = |anchor, pin| Decision {
        recipients: listed.recipients.clone(),
        anchor,
        repository_id: listed.repository_id.clone(),
        pin,
        change: None,
    };

    if !configured.is_empty() {
        let id = match local_state {
            PinState::Pin(pin) => &pin.repository_id,
            _ => &listed.repository_id,
        };
        return Ok(Decision {
            recipients: configured.to_vec(),
            repository_id: id.clone(),
            ..use_listed(Anchor::Configuration, None)
        });
    }

    let signed_at = match signature {
        InfoSignature::Good { signed_at } => Some(*signed_at),
        InfoSignature::Absent | InfoSignature::Bad { .. } => None,
    };
    let new_pin = || Pin {
        url: listed.url.clone(),
        repository_id: listed.repository_id.clone(),
        recipients: listed.recipients.clone(),
        pinned_at: now,
        signed_at,
        earlier: Vec::new(),
    };

    match (local_state, signature) {
        (PinState::Pin(pin), _) => Ok(choose_pinned_or_listed(pin, listed, signature, &new_pin())),
        (_, InfoSignature::Bad { reason }) => Err(Untrusted(format!(
            "its signature is invalid ({reason}), and this host has no earlier record of the \
             repository"
        ))),
        (PinState::Nothing, InfoSignature::Good { .. }) => {
            Ok(use_listed(Anchor::Signature, Some(new_pin())))
        }
        (_, InfoSignature::Good { .. }) => Ok(use_listed(Anchor::Signature, None)),
        (PinState::Nothing, InfoSignature::Absent) => {
            Ok(use_listed(Anchor::FirstUse, Some(new_pin())))
        }
        (PinState::Nowhere | PinState::Unreadable(_), InfoSignature::Absent) => {
            Ok(use_listed(Anchor::Nothing, None))
        }
    }
}

/// Decides between the pinned recipients and those in `etcdr.json`. `new_pin` is recorded if a
/// changed list is accepted.
fn choose_pinned_or_listed(
    pin: &Pin,
    listed: &ListedRecipients,
    signature: &InfoSignature,
    new_pin: &Pin,
) -> Decision {
    let mut change = diff_against_pinned_recipients(pin, listed);
    let use_pinned = |change, updated_pin| Decision {
        recipients: pin.recipients.clone(),
        anchor: Anchor::Pin,
        repository_id: pin.repository_id.clone(),
        pin: updated_pin,
        change,
    };

    match signature {
        // Trust a signed list only if it is newer than the pin and has the same repository ID. An
        // attacker could replay an old list, or the list of another repository.
        InfoSignature::Good { signed_at } if change.is_content_change() => {
            let pin_time = pin.signed_at.unwrap_or(pin.pinned_at);
            if change.repository_id.is_none() && *signed_at > pin_time {
                return Decision {
                    recipients: listed.recipients.clone(),
                    anchor: Anchor::Signature,
                    pin: Some(pin.followed_by(new_pin.clone())),
                    ..use_pinned(None, None)
                };
            }

            if change.repository_id.is_none() {
                change.signature = Some("is valid, but for an older recipient list".to_owned());
            }
            use_pinned(Some(change), None)
        }
        InfoSignature::Good { signed_at } => {
            let is_newer = pin.signed_at.is_none_or(|pinned| pinned < *signed_at);
            let pin = is_newer.then(|| Pin { signed_at: Some(*signed_at), ..pin.clone() });
            Decision { anchor: Anchor::Signature, ..use_pinned(None, pin) }
        }
        InfoSignature::Bad { reason } => {
            change.signature = Some(format!("is invalid: {reason}"));
            use_pinned(Some(change), None)
        }
        InfoSignature::Absent => use_pinned(change.is_content_change().then_some(change), None),
    }
}

fn diff_against_pinned_recipients(pin: &Pin, listed: &ListedRecipients) -> Change {
    let to_set = |list: &[String]| list.iter().cloned().collect::<BTreeSet<_>>();
    let pinned = to_set(&pin.recipients);
    let current = to_set(&listed.recipients);
    let new_id = Some(&listed.repository_id).filter(|id| **id != pin.repository_id);

    Change {
        added: current.difference(&pinned).cloned().collect(),
        removed: pinned.difference(&current).cloned().collect(),
        repository_id: new_id.cloned(),
        signature: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(second, 0).unwrap()
    }

    /// Builds a recipient list with one recipient per character, so `ab` is two recipients.
    fn list(text: &str) -> Vec<String> {
        text.chars().map(String::from).collect()
    }

    fn pin(recipients: &str, signed: Option<i64>) -> PinState {
        PinState::Pin(Pin {
            url: "file:///r".to_owned(),
            repository_id: "id".to_owned(),
            recipients: list(recipients),
            pinned_at: at(100),
            signed_at: signed.map(at),
            earlier: Vec::new(),
        })
    }

    type Case = (&'static str, (&'static str, &'static str), InfoSignature, PinState, &'static str);

    #[test]
    fn recipients_follow_the_precedence_of_configuration_signature_and_pin() {
        use InfoSignature::Absent;
        let good = |second| InfoSignature::Good { signed_at: at(second) };
        let bad = || InfoSignature::Bad { reason: "x".to_owned() };
        let unreadable = || PinState::Unreadable("x".to_owned());

        // Configured recipients, listed recipients and repository ID, signature, local state, and
        // the expected summary.
        let cases: Vec<Case> = vec![
            // The configuration always takes precedence.
            ("c", ("a", "id"), Absent, PinState::Nowhere, "c Configuration"),
            ("c", ("ax", "id"), bad(), pin("a", None), "c Configuration"),
            ("c", ("", "id"), good(200), PinState::Nothing, "c Configuration"),
            // There is no pin.
            ("", ("a", "id"), Absent, PinState::Nothing, "a FirstUse pin:a"),
            ("", ("", "id"), Absent, PinState::Nothing, " FirstUse pin:"),
            ("", ("a", "id"), Absent, PinState::Nowhere, "a Nothing"),
            ("", ("a", "id"), Absent, unreadable(), "a Nothing"),
            ("", ("a", "id"), good(50), PinState::Nothing, "a Signature pin:a"),
            ("", ("a", "id"), good(50), PinState::Nowhere, "a Signature"),
            ("", ("a", "id"), good(50), unreadable(), "a Signature"),
            ("", ("a", "id"), bad(), PinState::Nothing, "refused"),
            ("", ("a", "id"), bad(), PinState::Nowhere, "refused"),
            ("", ("a", "id"), bad(), unreadable(), "refused"),
            // The list matches the pin.
            ("", ("a", "id"), Absent, pin("a", None), "a Pin"),
            ("", ("ba", "id"), Absent, pin("ab", None), "ab Pin"),
            ("", ("", "id"), Absent, pin("", None), " Pin"),
            ("", ("a", "id"), good(50), pin("a", Some(50)), "a Signature"),
            ("", ("a", "id"), good(60), pin("a", Some(50)), "a Signature pin:a"),
            ("", ("a", "id"), bad(), pin("a", None), "a Pin said:signature"),
            // The list has changed without a valid signature.
            ("", ("ax", "id"), Absent, pin("a", None), "a Pin said:+x"),
            ("", ("x", "id"), Absent, pin("a", None), "a Pin said:+x-a"),
            ("", ("", "id"), Absent, pin("a", None), "a Pin said:-a"),
            ("", ("x", "id"), Absent, pin("", None), " Pin said:+x"),
            ("", ("a", "other"), Absent, pin("a", None), "a Pin said:id"),
            ("", ("ax", "id"), bad(), pin("a", None), "a Pin said:+xsignature"),
            ("", ("ax", "id"), Absent, pin("a", Some(150)), "a Pin said:+x"),
            // The list has changed and is signed: newer, older, or for another repository.
            ("", ("ax", "id"), good(200), pin("a", None), "ax Signature pin:ax<a"),
            ("", ("ax", "id"), good(200), pin("a", Some(150)), "ax Signature pin:ax<a"),
            ("", ("ax", "id"), good(100), pin("a", Some(150)), "a Pin said:+xsignature"),
            ("", ("ax", "id"), good(150), pin("a", Some(150)), "a Pin said:+xsignature"),
            ("", ("ax", "id"), good(50), pin("a", None), "a Pin said:+xsignature"),
            ("", ("ax", "other"), good(200), pin("a", None), "a Pin said:+xid"),
            ("", ("a", "other"), good(200), pin("a", None), "a Pin said:id"),
            ("", ("", "id"), good(200), pin("a", None), " Signature pin:<a"),
        ];

        for (index, (configured, (recipients, id), signature, local_state, expected)) in
            cases.into_iter().enumerate()
        {
            let listed = ListedRecipients {
                url: "file:///r".to_owned(),
                repository_id: id.to_owned(),
                recipients: list(recipients),
            };
            let result = decide(&list(configured), &listed, &signature, &local_state, at(300));

            let actual = result.as_ref().map_or("refused".to_owned(), summarize);
            assert_eq!(actual, expected, "row {index}");
            if let (Ok(decision), PinState::Pin(pin)) = (&result, &local_state) {
                assert_eq!(decision.repository_id, pin.repository_id, "row {index}");
            }
        }
    }

    /// Formats a decision as its recipients and anchor, followed by the reported change and the new
    /// pin.
    fn summarize(decision: &Decision) -> String {
        let mut text = format!("{} {:?}", decision.recipients.concat(), decision.anchor);
        if let Some(change) = &decision.change {
            text.push_str(" said:");
            change.added.iter().for_each(|recipient| text.push_str(&format!("+{recipient}")));
            change.removed.iter().for_each(|recipient| text.push_str(&format!("-{recipient}")));
            text.push_str(if change.repository_id.is_some() { "id" } else { "" });
            text.push_str(if change.signature.is_some() { "signature" } else { "" });
            assert!(!change.to_string().is_empty());
        }
        if let Some(pin) = &decision.pin {
            text.push_str(&format!(" pin:{}", pin.recipients.concat()));
            pin.earlier.iter().for_each(|earlier| text.push_str(&format!("<{}", earlier.concat())));
        }
        text
    }
}
