//! Checks that the configured keys match, so that snapshots saved with a configuration can also be
//! restored with it.

use etcdr_repository::Recipients;
use etcdr_schemas::config::Config;
use etcdr_schemas::{Diagnose, ExitCode, Message, Notice, NoticeKind, Subcommand, message};

use crate::settings::Settings;

/// A mismatch or other problem with a pair of configured keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFault {
    /// The key pair that has the problem.
    pub pair: KeyPair,
    /// A description of the problem.
    pub text: String,
    /// Advice on how to fix the problem.
    pub next: Message,
}

impl KeyFault {
    /// Returns the fault and its advice as a notice for a command that saves.
    #[must_use]
    pub fn notice(&self) -> Notice {
        let kind = match self.pair {
            KeyPair::Signing => NoticeKind::KeysSigningMismatch,
            // The matching identity may be on another host.
            KeyPair::Encryption => NoticeKind::KeysIdentityMismatch,
        };
        kind.with(message![format!("{}. ", self.text), self.next.clone()])
    }
}

/// A pair of configured keys that must match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyPair {
    /// `repository.signing_key` and `repository.public_key`. A host with the public key rejects any
    /// snapshot that the signing key has not signed.
    Signing,
    /// The recipients and the decryption keys in `restore.identities`.
    Encryption,
}

/// Checks both key pairs on a host that saves snapshots. Having no decryption keys is not a
/// problem, because an agent only needs to save.
pub async fn faults(settings: &Settings, recipients: Option<&Recipients>) -> Vec<KeyFault> {
    let encryption_fault = check_decryption_keys(settings, recipients).await;
    check_signing_keys(settings).into_iter().chain(encryption_fault).collect()
}

/// Returns `true` if the configuration appears to be used for saving snapshots, because it
/// customizes etcd, schedules, the agent, snapshots or the change archive. A configuration that
/// only restores needs no signing key.
#[must_use]
pub fn is_used_for_saving(config: &Config) -> bool {
    let default = Config::default();
    config.etcd != default.etcd
        || config.schedules != default.schedules
        || config.agent != default.agent
        || config.capture != default.capture
        || config.stream != default.stream
}

/// Checks that the signing key matches the public key, and returns the problem if it does not.
pub fn check_signing_keys(settings: &Settings) -> Option<KeyFault> {
    let fault = |text, advice| Some(KeyFault { pair: KeyPair::Signing, text, next: advice });
    let (signer, public_key) = match (settings.signing_key(), settings.public_key()) {
        (Ok(signer), Ok(public_key)) => (signer, public_key?),
        (Err(error), _) | (_, Err(error)) => {
            return fault(error.to_string(), error.diagnosis().next);
        }
    };

    match signer.map(|signer| signer.check_matches(&public_key)) {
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
             key, first update every host with --public-key, or add it to repository.trust."
                .into(),
        ),
    }
}

/// Checks that a configured decryption key, if there is any, matches one of the recipients.
async fn check_decryption_keys(
    settings: &Settings,
    recipients: Option<&Recipients>,
) -> Option<KeyFault> {
    let fault = |text, advice| Some(KeyFault { pair: KeyPair::Encryption, text, next: advice });
    let identities = match settings.identities() {
        Ok(identities) => identities,
        Err(error) => {
            let text = format!("cannot use a decryption key in restore.identities: {error}");
            return fault(text, error.diagnosis().next);
        }
    };

    let recipients = recipients.filter(|_| !identities.is_empty())?.clone();
    // Do not test plugin keys, because a plugin may prompt the user to touch a hardware token.
    if recipients.texts().iter().any(|recipient| is_plugin_recipient(recipient)) {
        return None;
    }

    let recipient_list = recipients.texts().join(", ");
    let check = tokio::task::spawn_blocking(move || identities.check_can_open(&recipients));
    match check.await {
        Ok(Err(error)) if error.exit_code() == ExitCode::Key => fault(
            format!(
                "no decryption key in restore.identities matches any of the recipients that new \
                 snapshots are encrypted to ({recipient_list})"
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

/// Returns `true` for an age plugin recipient, which has the form `age1NAME1…`. The encoded key of
/// a native recipient never contains a `1`.
fn is_plugin_recipient(recipient: &str) -> bool {
    let rest = recipient.strip_prefix("age1");
    rest.is_some_and(|rest| rest.contains('1') && !rest.starts_with("pq1"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use etcdr_repository::{keys, sign};

    use super::*;

    /// Creates a directory with two signing key pairs and two age key pairs, named `a` and `b`.
    fn key_directory() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        for name in ["a", "b"] {
            let signing_pair = sign::generate().unwrap();
            let age_pair = keys::generate();
            write(&format!("{name}.key"), &signing_pair.secret_file);
            write(&format!("{name}.pub"), &signing_pair.public_file);
            write(&format!("{name}.identity"), &age_pair.identity_file);
            write(&format!("{name}.recipient"), &age_pair.recipient);
        }
        dir
    }

    /// The signing key, public key, additional trusted key, decryption keys, recipient, and the
    /// expected fault messages.
    type Case<'a> = (&'a str, &'a str, &'a str, &'a str, &'a str, &'a [&'a str]);

    #[tokio::test]
    async fn mismatched_keys_are_reported() {
        let dir = key_directory();
        let cases: &[Case<'_>] = &[
            // Valid configurations, with and without signing.
            ("", "", "", "", "a", &[]),
            ("a.key", "", "", "", "a", &[]),
            ("a.key", "a.pub", "", "a.identity", "a", &[]),
            // Signing keys: a mismatch means that restores would reject new snapshots.
            ("", "a.pub", "", "", "a", &["signing_key is not"]),
            ("b.key", "a.pub", "", "", "a", &["does not match"]),
            ("b.key", "a.pub", "b.pub", "", "a", &[]),
            ("gone.key", "a.pub", "", "", "a", &["gone.key"]),
            ("a.key", "gone.pub", "", "", "a", &["gone.pub"]),
            // Decryption keys: a mismatch means that new snapshots could not be decrypted.
            ("", "", "", "a.identity", "b", &["no decryption key in"]),
            ("", "", "", "a.identity b.identity", "b", &[]),
            ("", "", "", "gone.identity", "a", &["gone.identity"]),
            ("", "", "", "a.identity", "", &[]),
            ("", "a.pub", "", "a.identity", "b", &["signing_key is not", "no decryption key"]),
        ];
        let path = |name: &str| dir.path().join(name).display().to_string();
        let optional_path = |name: &str| (!name.is_empty()).then(|| path(name));

        for (signer, public, trusted, identities, recipient, expected) in cases {
            let mut settings = Settings::default();
            let repository = &mut settings.config.repository;
            repository.signing_key = optional_path(signer);
            repository.public_key = optional_path(public);
            repository.trust = optional_path(trusted)
                .map(|public_key| etcdr_schemas::config::TrustedKey { public_key, until: None })
                .into_iter()
                .collect();
            settings.config.restore.identities =
                identities.split_whitespace().map(|name| path(name).into()).collect();

            let file = format!("{recipient}.recipient");
            let recipients = Some(path(&file)).filter(|file| Path::new(file).exists());
            let recipients = recipients.map(|file| Recipients::parse_or_read(&[file]).unwrap());

            let key_faults = faults(&settings, recipients.as_ref()).await;
            let case =
                format!("{signer} {public} {trusted} {identities} {recipient}: {key_faults:?}");
            assert_eq!(key_faults.len(), expected.len(), "{case}");
            for (fault, expected) in key_faults.iter().zip(*expected) {
                assert!(fault.text.contains(expected) && !fault.next.is_empty(), "{case}");
            }
        }
    }

    #[test]
    fn plugin_recipients_are_distinguished_from_native_keys() {
        let native = keys::generate().recipient;
        let cases = [
            (native.as_str(), false),
            ("ssh-ed25519 AAAA1", false),
            ("age1pq1xyz", false),
            ("age1yubikey1qwt50d05nh5vutpdzmlg5wn80xq5negm4uj9ghv0snvdd3yysf5yw3rhl3t", true),
        ];
        for (text, is_plugin) in cases {
            assert_eq!(is_plugin_recipient(text), is_plugin, "{text}");
        }
    }
}
