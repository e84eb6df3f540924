//! Whom new images are encrypted to: from what is configured, what the repository says, who has
//! signed that, and what this machine knows. Pure.

use std::collections::BTreeSet;
use std::fmt;

use chrono::{DateTime, Utc};
use etcdr_repository::InfoSignature;

use crate::setup::state::Pin;

/// What `etcdr.json` says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// Where the repository is.
    pub url: String,
    /// Its id.
    pub repository_id: String,
    /// The recipients.
    pub recipients: Vec<String>,
}

/// What this machine knows of the repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kept {
    /// There is no folder to remember anything in.
    Nowhere,
    /// It was never used from here.
    Nothing,
    /// It knows this.
    Pin(Pin),
    /// What it knows cannot be read, for this reason.
    Unreadable(String),
}

/// Why a list of recipients is believed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Anchor {
    /// The configuration has it.
    Configuration,
    /// It is signed by a trusted key.
    Signature,
    /// This machine knew it before.
    Pin,
    /// This machine uses the repository for the first time.
    FirstUse,
    /// Nothing: whoever can write to the store decides.
    Nothing,
}

/// How `etcdr.json` differs from what this machine knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Change {
    /// Recipients that it names now.
    pub added: Vec<String>,
    /// Recipients that it names no longer.
    pub removed: Vec<String>,
    /// The id that it has now.
    pub repository_id: Option<String>,
    /// Why its signature does not count.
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
        parts
            .extend(self.repository_id.as_ref().map(|id| format!("repository ID changed to {id}")));
        parts.extend(self.signature.as_ref().map(|why| format!("signature {why}")));
        f.write_str(&parts.join("; "))
    }
}

impl Change {
    /// Whether there is anything to accept: a bad signature is mended by a good one.
    #[must_use]
    pub const fn is_of_content(&self) -> bool {
        !self.added.is_empty() || !self.removed.is_empty() || self.repository_id.is_some()
    }
}

/// What to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// Whom images are encrypted to; none: they are not.
    pub recipients: Vec<String>,
    /// Why.
    pub anchor: Anchor,
    /// The id that manifests are written with.
    pub repository_id: String,
    /// What this machine should know from now on.
    pub pin: Option<Pin>,
    /// How `etcdr.json` differs: an alarm.
    pub change: Option<Change>,
}

/// Why nobody knows whom to encrypt to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Untrusted(pub String);

/// Decides.
///
/// The order: the configuration; else what a trusted key has signed, unless this machine knows a
/// later list or another repository there; else what this machine knows. A list that is none of
/// these is used only where nothing is known.
///
/// # Errors
/// [`Untrusted`] where `etcdr.json` has a signature that is not good, and nothing else is known.
pub fn decide(
    configured: &[String],
    listed: &Listed,
    signature: &InfoSignature,
    kept: &Kept,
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
        let id = match kept {
            Kept::Pin(pin) => &pin.repository_id,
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
    let fresh = || Pin {
        url: listed.url.clone(),
        repository_id: listed.repository_id.clone(),
        recipients: listed.recipients.clone(),
        pinned_at: now,
        signed_at,
        earlier: Vec::new(),
    };
    match (kept, signature) {
        (Kept::Pin(pin), _) => Ok(against_pin(pin, listed, signature, &fresh())),
        (_, InfoSignature::Bad { reason }) => Err(Untrusted(format!(
            "its signature is invalid ({reason}), and this host has no earlier record of the \
             repository"
        ))),
        (Kept::Nothing, InfoSignature::Good { .. }) => {
            Ok(use_listed(Anchor::Signature, Some(fresh())))
        }
        (_, InfoSignature::Good { .. }) => Ok(use_listed(Anchor::Signature, None)),
        (Kept::Nothing, InfoSignature::Absent) => Ok(use_listed(Anchor::FirstUse, Some(fresh()))),
        (Kept::Nowhere | Kept::Unreadable(_), InfoSignature::Absent) => {
            Ok(use_listed(Anchor::Nothing, None))
        }
    }
}

fn against_pin(pin: &Pin, listed: &Listed, signature: &InfoSignature, fresh: &Pin) -> Decision {
    let mut change = difference(pin, listed);
    let by_pin = |change, pin_next| Decision {
        recipients: pin.recipients.clone(),
        anchor: Anchor::Pin,
        repository_id: pin.repository_id.clone(),
        pin: pin_next,
        change,
    };
    match signature {
        // A list that was signed is believed only if nothing later is known, and only of the same
        // repository: an old list, or that of another repository, can be put back by anybody.
        InfoSignature::Good { signed_at } if change.is_of_content() => {
            let known = pin.signed_at.unwrap_or(pin.pinned_at);
            if change.repository_id.is_none() && *signed_at > known {
                return Decision {
                    recipients: listed.recipients.clone(),
                    anchor: Anchor::Signature,
                    pin: Some(pin.followed_by(fresh.clone())),
                    ..by_pin(None, None)
                };
            }
            if change.repository_id.is_none() {
                change.signature = Some("is valid, but for an older recipient list".to_owned());
            }
            by_pin(Some(change), None)
        }
        InfoSignature::Good { signed_at } => {
            let newer = pin.signed_at.is_none_or(|known| known < *signed_at);
            let pin = newer.then(|| Pin { signed_at: Some(*signed_at), ..pin.clone() });
            Decision { anchor: Anchor::Signature, ..by_pin(None, pin) }
        }
        InfoSignature::Bad { reason } => {
            change.signature = Some(format!("is invalid: {reason}"));
            by_pin(Some(change), None)
        }
        InfoSignature::Absent => by_pin(change.is_of_content().then_some(change), None),
    }
}

fn difference(pin: &Pin, listed: &Listed) -> Change {
    let set = |list: &[String]| list.iter().cloned().collect::<BTreeSet<_>>();
    let (known, now) = (set(&pin.recipients), set(&listed.recipients));
    let new_id = Some(&listed.repository_id).filter(|id| **id != pin.repository_id);
    Change {
        added: now.difference(&known).cloned().collect(),
        removed: known.difference(&now).cloned().collect(),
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

    /// `a` is one recipient, `ab` are two, nothing is none.
    fn list(text: &str) -> Vec<String> {
        text.chars().map(String::from).collect()
    }

    fn pin(recipients: &str, signed: Option<i64>) -> Kept {
        Kept::Pin(Pin {
            url: "file:///r".to_owned(),
            repository_id: "id".to_owned(),
            recipients: list(recipients),
            pinned_at: at(100),
            signed_at: signed.map(at),
            earlier: Vec::new(),
        })
    }

    type Row = (&'static str, (&'static str, &'static str), InfoSignature, Kept, &'static str);

    /// Every combination that matters: what is used, why, what is said, what is kept.
    #[test]
    fn who_decides_whom_images_are_encrypted_to() {
        use InfoSignature::Absent;
        let good = |second| InfoSignature::Good { signed_at: at(second) };
        let bad = || InfoSignature::Bad { reason: "x".to_owned() };
        let gone = || Kept::Unreadable("x".to_owned());
        // Configured; listed, and its id; signature; known. Used and why; what is said; pinned.
        let rows: Vec<Row> = vec![
            // The configuration counts, whatever else there is.
            ("c", ("a", "id"), Absent, Kept::Nowhere, "c Configuration"),
            ("c", ("ax", "id"), bad(), pin("a", None), "c Configuration"),
            ("c", ("", "id"), good(200), Kept::Nothing, "c Configuration"),
            // Nothing is known.
            ("", ("a", "id"), Absent, Kept::Nothing, "a FirstUse pin:a"),
            ("", ("", "id"), Absent, Kept::Nothing, " FirstUse pin:"),
            ("", ("a", "id"), Absent, Kept::Nowhere, "a Nothing"),
            ("", ("a", "id"), Absent, gone(), "a Nothing"),
            ("", ("a", "id"), good(50), Kept::Nothing, "a Signature pin:a"),
            ("", ("a", "id"), good(50), Kept::Nowhere, "a Signature"),
            ("", ("a", "id"), good(50), gone(), "a Signature"),
            ("", ("a", "id"), bad(), Kept::Nothing, "refused"),
            ("", ("a", "id"), bad(), Kept::Nowhere, "refused"),
            ("", ("a", "id"), bad(), gone(), "refused"),
            // As it was.
            ("", ("a", "id"), Absent, pin("a", None), "a Pin"),
            ("", ("ba", "id"), Absent, pin("ab", None), "ab Pin"),
            ("", ("", "id"), Absent, pin("", None), " Pin"),
            ("", ("a", "id"), good(50), pin("a", Some(50)), "a Signature"),
            ("", ("a", "id"), good(60), pin("a", Some(50)), "a Signature pin:a"),
            ("", ("a", "id"), bad(), pin("a", None), "a Pin said:signature"),
            // Changed, and nobody has signed it.
            ("", ("ax", "id"), Absent, pin("a", None), "a Pin said:+x"),
            ("", ("x", "id"), Absent, pin("a", None), "a Pin said:+x-a"),
            ("", ("", "id"), Absent, pin("a", None), "a Pin said:-a"),
            ("", ("x", "id"), Absent, pin("", None), " Pin said:+x"),
            ("", ("a", "other"), Absent, pin("a", None), "a Pin said:id"),
            ("", ("ax", "id"), bad(), pin("a", None), "a Pin said:+xsignature"),
            ("", ("ax", "id"), Absent, pin("a", Some(150)), "a Pin said:+x"),
            // Changed, and signed: later, earlier, of another repository.
            ("", ("ax", "id"), good(200), pin("a", None), "ax Signature pin:ax<a"),
            ("", ("ax", "id"), good(200), pin("a", Some(150)), "ax Signature pin:ax<a"),
            ("", ("ax", "id"), good(100), pin("a", Some(150)), "a Pin said:+xsignature"),
            ("", ("ax", "id"), good(150), pin("a", Some(150)), "a Pin said:+xsignature"),
            ("", ("ax", "id"), good(50), pin("a", None), "a Pin said:+xsignature"),
            ("", ("ax", "other"), good(200), pin("a", None), "a Pin said:+xid"),
            ("", ("a", "other"), good(200), pin("a", None), "a Pin said:id"),
            ("", ("", "id"), good(200), pin("a", None), " Signature pin:<a"),
        ];
        for (number, (configured, (recipients, id), signature, kept, expected)) in
            rows.into_iter().enumerate()
        {
            let (url, repository_id) = ("file:///r".to_owned(), id.to_owned());
            let listed = Listed { url, repository_id, recipients: list(recipients) };
            let decided = decide(&list(configured), &listed, &signature, &kept, at(300));
            let found = decided.as_ref().map_or("refused".to_owned(), said);
            assert_eq!(found, expected, "row {number}");
            if let (Ok(decided), Kept::Pin(pin)) = (&decided, &kept) {
                assert_eq!(decided.repository_id, pin.repository_id, "row {number}");
            }
        }
    }

    fn said(decided: &Decision) -> String {
        let mut text = format!("{} {:?}", decided.recipients.concat(), decided.anchor);
        if let Some(change) = &decided.change {
            text.push_str(" said:");
            change.added.iter().for_each(|one| text.push_str(&format!("+{one}")));
            change.removed.iter().for_each(|one| text.push_str(&format!("-{one}")));
            text.push_str(if change.repository_id.is_some() { "id" } else { "" });
            text.push_str(if change.signature.is_some() { "signature" } else { "" });
            assert!(!change.to_string().is_empty());
        }
        if let Some(pin) = &decided.pin {
            text.push_str(&format!(" pin:{}", pin.recipients.concat()));
            pin.earlier.iter().for_each(|one| text.push_str(&format!("<{}", one.concat())));
        }
        text
    }
}
