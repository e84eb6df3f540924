//! Whether the keys of a configuration belong together: whether what is saved with it can also be
//! restored with it.

use etcdr_repository::Recipients;
use etcdr_schemas::config::Config;
use etcdr_schemas::{
    Diagnose, ExitCode, Message, MessagePart, Notice, NoticeKind, Subcommand, message,
};

use crate::setup::settings::Settings;

/// Keys that do not belong together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFault {
    /// Which keys.
    pub pair: KeyPair,
    /// What is wrong with them, as a sentence.
    pub text: String,
    /// What to do about it.
    pub next: String,
    /// The parts of `next`; empty if it is plain text.
    pub next_parts: Vec<MessagePart>,
}

impl KeyFault {
    fn new(pair: KeyPair, text: String, advice: Message) -> Self {
        let (next, next_parts) = advice.into_fields();
        Self { pair, text, next, next_parts }
    }

    /// Returns `next` with typed commands.
    #[must_use]
    pub fn advice(&self) -> Message {
        Message::from_fields(&self.next, &self.next_parts)
    }

    /// Returns the fault and its advice as a notice for a command that saves.
    #[must_use]
    pub fn notice(&self) -> Notice {
        let kind = match self.pair {
            KeyPair::Signing => NoticeKind::KeysSigningMismatch,
            // The matching identity may be on another host.
            KeyPair::Encryption => NoticeKind::KeysIdentityMismatch,
        };
        kind.with(message![format!("{}. ", self.text), self.advice()])
    }
}

/// Two keys that belong together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyPair {
    /// `repository.signing_key` and `repository.public_key`: whoever has the second one refuses
    /// what the first one has not signed.
    Signing,
    /// The recipients, and `restore.identities`.
    Encryption,
}

/// What is wrong with the keys, for whoever saves. A machine without identities can only save,
/// which is right for an agent.
pub async fn faults(settings: &Settings, recipients: Option<&Recipients>) -> Vec<KeyFault> {
    let encryption = encryption(settings, recipients).await;
    signing(settings).into_iter().chain(encryption).collect()
}

/// Whether a file is one that snapshots are saved with, as far as it says: from where, when, or by
/// whom. One that only restores needs no signing key.
#[must_use]
pub fn saves(config: &Config) -> bool {
    let default = Config::default();
    config.etcd != default.etcd
        || config.schedules != default.schedules
        || config.agent != default.agent
        || config.capture != default.capture
        || config.stream != default.stream
}

/// What is wrong with the keys that sign and vouch.
pub fn signing(settings: &Settings) -> Option<KeyFault> {
    let fault = |text, advice| Some(KeyFault::new(KeyPair::Signing, text, advice));
    let (signer, public) = match (settings.signing_key(), settings.public_key()) {
        (Ok(signer), Ok(public)) => (signer, public?),
        (Err(error), _) | (_, Err(error)) => {
            return fault(error.to_string(), error.diagnosis().advice());
        }
    };
    match signer.map(|signer| signer.check_matches(&public)) {
        Some(Ok(())) => None,
        None => fault(
            "repository.public_key is set, but repository.signing_key is not. Snapshots saved by \
             this host are therefore unsigned, and restores that use the public key will reject \
             them"
                .to_owned(),
            message![
                "Set repository.signing_key to the private key that matches the public key. To \
                 generate a new key pair, run ",
                Subcommand::Keygen.args(["--dir", "DIR"]),
                "."
            ],
        ),
        Some(Err(error)) => fault(
            format!(
                "repository.signing_key does not match repository.public_key, so restores that use \
                 the public key will reject snapshots saved by this host: {error}"
            ),
            "Make sure that both files belong to the same key pair. When you rotate the signing \
             key, add the new public key to repository.trust first."
                .into(),
        ),
    }
}

/// What is wrong with the identities that are configured, where any are.
async fn encryption(settings: &Settings, recipients: Option<&Recipients>) -> Option<KeyFault> {
    let fault = |text, advice| Some(KeyFault::new(KeyPair::Encryption, text, advice));
    let identities = match settings.identities() {
        Ok(identities) => identities,
        Err(error) => {
            let text = format!("cannot use a decryption key in restore.identities: {error}");
            return fault(text, error.diagnosis().advice());
        }
    };
    let recipients = recipients.filter(|_| !identities.is_empty())?.clone();
    // A plugin may ask a person to touch something.
    if recipients.texts().iter().any(|text| is_of_plugin(text)) {
        return None;
    }
    let list = recipients.texts().join(", ");
    let tried = tokio::task::spawn_blocking(move || identities.check_can_open(&recipients));
    match tried.await {
        Ok(Err(error)) if error.exit_code() == ExitCode::Key => fault(
            format!(
                "no decryption key in restore.identities matches any of the recipients that new \
                 snapshots are encrypted to ({list})"
            ),
            message![
                "Configure the decryption key of one of these recipients. If all of those keys are \
                 lost, add a recipient whose key you have with ",
                Subcommand::KeyAdd,
                "."
            ],
        ),
        _ => None,
    }
}

/// Recipients of plugins are `age1NAME1…`; `1` is no digit of a key.
fn is_of_plugin(recipient: &str) -> bool {
    let rest = recipient.strip_prefix("age1");
    rest.is_some_and(|rest| rest.contains('1') && !rest.starts_with("pq1"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use etcdr_repository::{keys, sign};

    use super::*;

    /// A folder with two pairs of each kind.
    fn folder() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        for name in ["a", "b"] {
            let (pair, age) = (sign::generate().unwrap(), keys::generate());
            write(&format!("{name}.key"), &pair.secret_file);
            write(&format!("{name}.pub"), &pair.public_file);
            write(&format!("{name}.identity"), &age.identity_file);
            write(&format!("{name}.recipient"), &age.recipient);
        }
        dir
    }

    /// Signing key, public key, keys that are trusted besides, identities, recipients, and what is
    /// wrong.
    type Row<'a> = (&'a str, &'a str, &'a str, &'a str, &'a str, &'a [&'a str]);

    #[tokio::test]
    async fn keys_that_do_not_belong_together_are_named() {
        let dir = folder();
        let rows: &[Row<'_>] = &[
            // Nothing is signed, and nobody asks for it.
            ("", "", "", "", "a", &[]),
            ("a.key", "", "", "", "a", &[]),
            ("a.key", "a.pub", "", "a.identity", "a", &[]),
            // What is saved would be refused.
            ("", "a.pub", "", "", "a", &["signing_key is not"]),
            ("b.key", "a.pub", "", "", "a", &["does not match"]),
            ("b.key", "a.pub", "b.pub", "", "a", &[]),
            ("gone.key", "a.pub", "", "", "a", &["gone.key"]),
            ("a.key", "gone.pub", "", "", "a", &["gone.pub"]),
            // What is saved could not be opened.
            ("", "", "", "a.identity", "b", &["no decryption key in"]),
            ("", "", "", "a.identity b.identity", "b", &[]),
            ("", "", "", "gone.identity", "a", &["gone.identity"]),
            ("", "", "", "a.identity", "", &[]),
            ("", "a.pub", "", "a.identity", "b", &["signing_key is not", "no decryption key"]),
        ];
        let path = |name: &str| dir.path().join(name).display().to_string();
        let some = |name: &str| (!name.is_empty()).then(|| path(name));
        for (signer, public, trusted, identities, recipient, wrong) in rows {
            let mut settings = Settings::default();
            let repository = &mut settings.config.repository;
            (repository.signing_key, repository.public_key) = (some(signer), some(public));
            repository.trust = some(trusted)
                .map(|public_key| etcdr_schemas::config::TrustedKey { public_key, until: None })
                .into_iter()
                .collect();
            settings.config.restore.identities = identities.split_whitespace().map(path).collect();
            let file = format!("{recipient}.recipient");
            let recipients = Some(path(&file)).filter(|file| Path::new(file).exists());
            let recipients = recipients.map(|file| Recipients::parse_or_read(&[file]).unwrap());
            let found = faults(&settings, recipients.as_ref()).await;
            let row = format!("{signer} {public} {trusted} {identities} {recipient}: {found:?}");
            assert_eq!(found.len(), wrong.len(), "{row}");
            for (fault, wrong) in found.iter().zip(*wrong) {
                assert!(fault.text.contains(wrong) && !fault.next.is_empty(), "{row}");
            }
        }
    }

    #[test]
    fn plugins_are_told_from_keys() {
        let native = keys::generate().recipient;
        let rows = [
            (native.as_str(), false),
            ("ssh-ed25519 AAAA1", false),
            ("age1pq1xyz", false),
            ("age1yubikey1qwt50d05nh5vutpdzmlg5wn80xq5negm4uj9ghv0snvdd3yysf5yw3rhl3t", true),
        ];
        for (text, plugin) in rows {
            assert_eq!(is_of_plugin(text), plugin, "{text}");
        }
    }
}
