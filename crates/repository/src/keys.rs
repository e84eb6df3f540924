//! Parses age recipients and identities, and encrypts and decrypts with them.
//!
//! The agent needs only recipients, which are public keys. A restore needs an identity, which is
//! the matching decryption key. Recipients are kept as text, so that a manifest can list them.

use std::path::Path;
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, io};

use age::secrecy::{ExposeSecret, SecretString};
use age::{Decryptor, EncryptError, Encryptor, Identity, IdentityFile, NoCallbacks};
use etcdr_schemas::escape::shortened;
use etcdr_schemas::key_text;
use etcdr_schemas::secrets::{self, PLUGIN_IDENTITY_PREFIX, hide};
use file_key::FileKeyRecorder;

use crate::error::{Error, Result};
use crate::files;

mod file_key;
mod ssh;

pub(crate) use file_key::AgeFileKey;

type AnyRecipient = Box<dyn age::Recipient + Send>;
type AnyIdentity = Box<dyn Identity + Send + Sync>;

/// The maximum size of an identity file or a recipients file.
const MAX_KEY_FILE_BYTES: u64 = 1 << 20;

/// The maximum number of recipients that a snapshot can be encrypted to.
pub(crate) const MAX_RECIPIENTS: usize = 64;

/// A newly generated age key pair, in text form.
pub struct AgePair {
    /// The contents of the identity file, in the format of age-keygen: comments and the secret key.
    pub identity_file: String,
    /// The public key, which starts with `age1`.
    pub recipient: String,
}

impl AgePair {
    fn new(recipient: String, secret: &SecretString) -> Self {
        let identity_file = format!("# public key: {recipient}\n{}\n", secret.expose_secret());
        Self { identity_file, recipient }
    }
}

/// Generates an X25519 key pair, which every version of age supports.
#[must_use]
#[expect(deprecated, reason = "the age of Debian 13 and older opens no file for the new kind")]
pub fn generate() -> AgePair {
    let identity = age::x25519::Identity::generate();
    AgePair::new(identity.to_public().to_string(), &identity.to_string())
}

/// Generates a post-quantum key pair, which requires age 1.3 or later.
#[must_use]
pub fn generate_post_quantum() -> AgePair {
    let identity = age::pq::Identity::generate();
    AgePair::new(identity.to_public().to_string(), &identity.to_string())
}

/// Returns a random key for encrypting temporary files, from the generator that age uses.
#[must_use]
pub fn temporary_key() -> [u8; 32] {
    // age exposes its generator only through new keys.
    let secret = generate().identity_file;
    age_core::primitives::hkdf(&[], b"etcdr temporary key", secret.as_bytes())
}

/// A non-empty list of validated age recipients (public keys).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recipients(Vec<String>);

impl Recipients {
    /// Parses recipients of the forms `age1…`, `age1pq1…`, `ssh-ed25519 …`, `ssh-rsa …` and
    /// `age1<plugin>1…`.
    ///
    /// # Errors
    /// Returns [`Error::NoRecipients`] if the list is empty, [`Error::BadRecipient`] if a recipient
    /// is invalid or there are too many, and [`Error::Encrypt`] if the list mixes post-quantum and
    /// classic recipients.
    pub fn parse<S: AsRef<str>>(texts: &[S]) -> Result<Self> {
        let recipients = Self::parse_allowing_mixed_kinds(texts)?;

        let mut classic = None;
        let mut post_quantum = None;
        for text in &recipients.0 {
            match ParsedRecipient::from_str(text)? {
                ParsedRecipient::Classic(_) => classic = Some(shortened(text)),
                ParsedRecipient::PostQuantum(_) => post_quantum = Some(shortened(text)),
                // A plugin reveals its kind only during encryption.
                ParsedRecipient::Plugin(_) => {}
            }
        }

        match (post_quantum, classic) {
            (Some(post_quantum), Some(classic)) => Err(Error::Encrypt {
                reason: format!("{MIXED_RECIPIENTS_REASON}: {post_quantum} and {classic}"),
            }),
            _ => Ok(recipients),
        }
    }

    /// Parses recipients without checking that they can be combined. Earlier versions accepted
    /// mixed lists, which must stay readable so that they can be fixed.
    pub(crate) fn parse_allowing_mixed_kinds<S: AsRef<str>>(texts: &[S]) -> Result<Self> {
        if texts.is_empty() {
            return Err(Error::NoRecipients);
        }

        let mut checked: Vec<String> = Vec::new();
        for text in texts {
            let text = strip_ssh_key_comment(text.as_ref());
            ParsedRecipient::from_str(&text)?;
            if checked.len() == MAX_RECIPIENTS {
                let reason = format!("a snapshot can have at most {MAX_RECIPIENTS} recipients");
                return Err(Error::BadRecipient { text, reason });
            }
            if !checked.contains(&text) {
                checked.push(text);
            }
        }
        Ok(Self(checked))
    }

    /// Parses recipients from user input. Each text is either a recipient or the path of a file
    /// with one recipient per line.
    ///
    /// # Errors
    /// Returns the same errors as [`Recipients::parse`], and [`Error::BadRecipient`] if a text is
    /// neither a recipient nor a readable file.
    pub fn parse_or_read<S: AsRef<str>>(texts: &[S]) -> Result<Self> {
        let mut recipients = Vec::new();
        for text in texts.iter().map(AsRef::as_ref) {
            if text.starts_with("age1") || text.starts_with("ssh-") {
                recipients.push(text.to_owned());
                continue;
            }
            if Identities::is_inline_key(text) {
                // This is a secret key. Parsing it fails with an error that explains the mistake.
                text.parse::<ParsedRecipient>()?;
            }

            let content = files::read_bounded_text_file(Path::new(text), MAX_KEY_FILE_BYTES)
                .map_err(|error| {
                    let reason =
                        format!("not an age recipient or a readable recipients file: {error}");
                    Error::BadRecipient { text: text.chars().take(120).collect(), reason }
                })?;
            let lines = content.lines().filter(|line| !line.starts_with('#'));
            recipients.extend(lines.map(str::to_owned));
        }
        Self::parse(&recipients)
    }

    /// Returns the recipients in the text form that manifests record.
    #[must_use]
    pub fn texts(&self) -> &[String] {
        &self.0
    }

    /// Creates an encryptor for a new age file. May block, because it runs plugins.
    pub(crate) fn encryptor(&self) -> Result<Encryptor> {
        let recipients = self.to_age_recipients()?;
        let recipients = recipients.iter().map(|recipient| recipient.as_ref() as _);
        Encryptor::with_recipients(recipients).map_err(encrypt_error)
    }

    /// Creates an encryptor whose header wraps `key` for each recipient. The header MAC and the
    /// payload still use a different, random key. May block, because it runs plugins.
    pub(crate) fn encryptor_with_file_key(&self, key: &AgeFileKey) -> Result<Encryptor> {
        let recipients = self.to_age_recipients()?;
        let wrappers: Vec<_> = recipients
            .iter()
            .map(|recipient| key.fixed_key_recipient(recipient.as_ref()))
            .collect();
        Encryptor::with_recipients(wrappers.iter().map(|wrapper| wrapper as _))
            .map_err(encrypt_error)
    }

    /// Converts the texts into age recipients, with one combined recipient per plugin.
    fn to_age_recipients(&self) -> Result<Vec<AnyRecipient>> {
        let mut recipients: Vec<AnyRecipient> = Vec::new();
        let mut plugins = Vec::new();
        for text in &self.0 {
            match ParsedRecipient::from_str(text)? {
                ParsedRecipient::Classic(recipient) | ParsedRecipient::PostQuantum(recipient) => {
                    recipients.push(recipient);
                }
                ParsedRecipient::Plugin(recipient) => plugins.push(recipient),
            }
        }

        let mut names: Vec<&str> = plugins.iter().map(age::plugin::Recipient::plugin).collect();
        names.sort_unstable();
        names.dedup();
        for name in names {
            let plugin = age::plugin::RecipientPluginV1::new(name, &plugins, &[], NoCallbacks);
            let plugin =
                plugin.map_err(|error| encrypt_error(EncryptError::PluginResolve(error)))?;
            recipients.push(Box::new(plugin));
        }
        Ok(recipients)
    }
}

/// The error text for mixed recipients. age rejects them, because breaking the classic key would be
/// enough to decrypt the file.
const MIXED_RECIPIENTS_REASON: &str =
    "post-quantum recipients (age1pq1…) cannot be combined with classic recipients";

fn encrypt_error(error: EncryptError) -> Error {
    let reason = match error {
        EncryptError::IncompatibleRecipients { .. } => MIXED_RECIPIENTS_REASON.to_owned(),
        error => hide(&error.to_string()).into_owned(),
    };
    Error::Encrypt { reason }
}

/// Held while a plugin decrypts, because a hardware key serves one process at a time.
static PLUGIN: Mutex<()> = Mutex::new(());

/// A set of age identities (decryption keys). Clones share the same keys.
#[derive(Clone, Default)]
pub struct Identities {
    keys: Arc<Vec<AnyIdentity>>,
    has_plugin: bool,
}

impl Identities {
    /// Returns an empty set, which is sufficient for unencrypted snapshots.
    #[must_use]
    pub fn none() -> Self {
        Self::default()
    }

    /// Reads age identity files, with native or plugin keys, and unencrypted OpenSSH private keys.
    /// A path may also be the key itself, as when it comes from an environment variable.
    ///
    /// # Errors
    /// Returns [`Error::File`] or [`Error::BadKey`]. Errors never include the contents of a file.
    pub fn read<P: AsRef<Path>>(paths: &[P]) -> Result<Self> {
        let mut identities = Vec::new();
        let mut has_plugin = false;
        for path in paths {
            let path = path.as_ref();
            if let Some(text) = path.to_str().filter(|text| Self::is_inline_key(text)) {
                identities.extend(parse_identities(text, "the inline decryption key")?);
                has_plugin |= text.contains(PLUGIN_IDENTITY_PREFIX);
                continue;
            }
            let text = files::read_bounded_text_file(path, MAX_KEY_FILE_BYTES)?;
            identities.extend(parse_identities(&text, &path.display().to_string())?);
            has_plugin |= text.contains(PLUGIN_IDENTITY_PREFIX);
        }
        Ok(Self { keys: Arc::new(identities), has_plugin })
    }

    /// Returns `true` if `text` contains one or more identities, rather than the path of a file.
    #[must_use]
    pub fn is_inline_key(text: &str) -> bool {
        secrets::is_inline_key(text)
    }

    /// Parses the contents of an identity file. `origin` identifies the file in errors.
    ///
    /// # Errors
    /// Returns [`Error::BadKey`] if the text is not a valid, unencrypted identity file.
    pub fn parse(text: &str, origin: &str) -> Result<Self> {
        let has_plugin = text.contains(PLUGIN_IDENTITY_PREFIX);
        Ok(Self { keys: Arc::new(parse_identities(text, origin)?), has_plugin })
    }

    /// Returns how many files may be opened at once. A plugin may use a hardware key, which serves
    /// one process at a time.
    #[must_use]
    pub const fn max_concurrent_uses(&self) -> usize {
        if self.has_plugin { 1 } else { usize::MAX }
    }

    /// Returns `true` if one of the identities needs a plugin.
    pub(crate) const fn has_plugin(&self) -> bool {
        self.has_plugin
    }

    /// Returns `true` if the set contains no identities.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Checks that these identities can decrypt data that is encrypted to `recipients`. May block,
    /// because it runs plugins.
    ///
    /// # Errors
    /// Returns [`Error::NoIdentity`] or [`Error::WrongIdentity`] if no identity matches, or the
    /// error from encrypting the test message.
    pub fn check_can_open(&self, recipients: &Recipients) -> Result<()> {
        match self.test_round_trip(recipients) {
            Err(Error::WrongIdentity { key, .. }) => {
                Err(Error::WrongIdentity { key, recipients: recipients.texts().to_vec() })
            }
            Err(Error::NoIdentity { key, .. }) => {
                Err(Error::NoIdentity { key, recipients: recipients.texts().to_vec() })
            }
            result => result,
        }
    }

    /// Encrypts a few bytes to the recipients and decrypts them again.
    fn test_round_trip(&self, recipients: &Recipients) -> Result<()> {
        const TEST_PLAINTEXT: &[u8] = b"etcdr";
        let io_error = |error| Error::from_io("the test message", error);

        let mut ciphertext = Vec::new();
        let mut writer = recipients.encryptor()?.wrap_output(&mut ciphertext).map_err(io_error)?;
        io::Write::write_all(&mut writer, TEST_PLAINTEXT).map_err(io_error)?;
        writer.finish().map_err(io_error)?;

        let mut reader = self.decrypt(ciphertext.as_slice(), "the test message", &[])?;
        let mut plaintext = Vec::new();
        io::Read::read_to_end(&mut reader, &mut plaintext).map_err(io_error)?;
        if plaintext == TEST_PLAINTEXT {
            Ok(())
        } else {
            Err(Error::damaged("the test message", "the decrypted data differs from the original"))
        }
    }

    /// Returns the error for data that no identity decrypts. If an identity matches one of the
    /// data's `recipients`, the key is correct and the data is reported as corrupt.
    fn decryption_error(&self, key: &str, recipients: &[String]) -> Error {
        let has_identity = |text: &&String| {
            // The list comes from the repository, and must not be able to start a plugin.
            let is_native = matches!(
                text.parse(),
                Ok(ParsedRecipient::Classic(_) | ParsedRecipient::PostQuantum(_))
            );
            is_native && self.test_round_trip(&Recipients(vec![(*text).clone()])).is_ok()
        };
        match recipients.iter().take(MAX_RECIPIENTS).find(has_identity) {
            Some(recipient) => {
                let recipient = shortened(recipient);
                Error::damaged(
                    key,
                    format!(
                        "it cannot be decrypted, even with the correct decryption key for \
                         recipient {recipient}"
                    ),
                )
            }
            None => Error::WrongIdentity { key: key.to_owned(), recipients: recipients.to_vec() },
        }
    }

    /// Opens an age file for reading. The object `key` and the `recipients` appear in errors.
    pub(crate) fn decrypt<R: io::BufRead>(
        &self,
        input: R,
        key: &str,
        recipients: &[String],
    ) -> Result<age::stream::StreamReader<R>> {
        let identities = self.keys.iter().map(|identity| identity.as_ref() as &dyn Identity);
        self.open_age_file(input, identities, key, recipients)
    }

    /// Decrypts the file key of an age file. `input` must contain the header and the next 16 bytes.
    pub(crate) fn decrypt_file_key<R: io::BufRead>(
        &self,
        input: R,
        key: &str,
        recipients: &[String],
    ) -> Result<AgeFileKey> {
        let recorder = FileKeyRecorder::default();
        let identities: Vec<_> = self
            .keys
            .iter()
            .map(|identity| recorder.recording_identity(identity.as_ref()))
            .collect();

        // Opening also verifies the header MAC, which confirms that the file key is correct.
        self.open_age_file(
            input,
            identities.iter().map(|identity| identity as &dyn Identity),
            key,
            recipients,
        )?;
        drop(identities);
        recorder
            .into_key()
            .ok_or_else(|| Error::damaged(key, "its age header contains no file key"))
    }

    /// Opens an age file with `identities`, and converts age's errors.
    fn open_age_file<'a, R: io::BufRead>(
        &self,
        input: R,
        identities: impl Iterator<Item = &'a dyn Identity>,
        key: &str,
        recipients: &[String],
    ) -> Result<age::stream::StreamReader<R>> {
        if self.is_empty() {
            return Err(Error::NoIdentity { key: key.to_owned(), recipients: recipients.to_vec() });
        }

        let convert_error = |error: age::DecryptError| match error {
            age::DecryptError::Io(error) => Error::from_io(key, error),
            age::DecryptError::NoMatchingKeys
            | age::DecryptError::DecryptionFailed
            | age::DecryptError::KeyDecryptionFailed => self.decryption_error(key, recipients),
            age::DecryptError::PluginResolve(error) => Error::BadKey {
                origin: "the age identity plugin".into(),
                reason: error.to_string(),
            },
            age::DecryptError::Plugin(_) => Error::BadKey {
                origin: "the age identity plugin".into(),
                reason: hide(&error.to_string()).into_owned(),
            },
            other => Error::damaged(key, format!("not a valid age file: {other}")),
        };
        let decryptor = Decryptor::new_buffered(input).map_err(convert_error)?;
        let turn = self.has_plugin.then(|| PLUGIN.lock().unwrap_or_else(PoisonError::into_inner));
        let opened = decryptor.decrypt(identities);
        drop(turn);
        opened.map_err(convert_error)
    }
}

impl fmt::Debug for Identities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identities({})", self.keys.len())
    }
}

fn parse_identities(text: &str, origin: &str) -> Result<Vec<AnyIdentity>> {
    let bad_key = |reason: String| Error::BadKey { origin: origin.to_owned(), reason };
    let text = key_text::key(text.as_bytes());
    if text.starts_with("-----BEGIN") {
        return Ok(vec![ssh::parse_identity(&text, origin)?]);
    }
    if text.starts_with("age-encryption.org/") || text.starts_with("-----") {
        return Err(bad_key("the identity file is encrypted; decrypt it first".to_owned()));
    }

    let file = IdentityFile::from_buffer(text.as_bytes()).map_err(|_| {
        bad_key(
            "the file contains a line that is not an age identity (AGE-SECRET-KEY-…)".to_owned(),
        )
    })?;
    let identities = file.into_identities().map_err(|error| bad_key(error.to_string()))?;
    if identities.is_empty() {
        return Err(bad_key("the file contains no age identity".to_owned()));
    }
    Ok(identities)
}

// Encryption of standalone files that users move between hosts.

/// The base-2 logarithm of scrypt's memory use in KiB. This value amounts to 64 MiB.
const SCRYPT_WORK_FACTOR: u8 = 16;

/// The recipients or the passphrase that a file is encrypted to.
pub enum EncryptTo {
    /// The file can be decrypted with the identity of any of these recipients.
    Recipients(Recipients),
    /// The file can be decrypted with this passphrase.
    Passphrase(String),
}

impl EncryptTo {
    /// Encrypts the output of `write` into `out`. `name` identifies the file in errors. This call
    /// blocks.
    ///
    /// # Errors
    /// Returns [`Error::Encrypt`] if encryption or writing to `out` fails.
    pub fn encrypt<W: io::Write>(
        &self,
        out: W,
        name: &str,
        write: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
    ) -> Result<W> {
        let encryptor = match self {
            Self::Recipients(recipients) => recipients.encryptor()?,
            Self::Passphrase(passphrase) => {
                let mut recipient = age::scrypt::Recipient::new(passphrase.clone().into());
                recipient.set_work_factor(SCRYPT_WORK_FACTOR);
                Encryptor::with_recipients(std::iter::once(&recipient as _))
                    .map_err(encrypt_error)?
            }
        };

        let written = encryptor.wrap_output(out).and_then(|mut writer| {
            write(&mut writer)?;
            writer.finish()
        });
        written.map_err(|error| Error::Encrypt { reason: format!("{name}: {error}") })
    }
}

impl Identities {
    /// Returns the identity that decrypts a file encrypted with [`EncryptTo::Passphrase`].
    #[must_use]
    pub fn of_passphrase(passphrase: String) -> Self {
        let mut identity = age::scrypt::Identity::new(passphrase.into());
        identity.set_max_work_factor(SCRYPT_WORK_FACTOR);
        Self { keys: Arc::new(vec![Box::new(identity)]), has_plugin: false }
    }
}

// Parsing of a single recipient.

/// A parsed age recipient, classified by its kind of key.
enum ParsedRecipient {
    Classic(AnyRecipient),
    PostQuantum(AnyRecipient),
    Plugin(age::plugin::Recipient),
}

impl FromStr for ParsedRecipient {
    type Err = Error;

    #[expect(deprecated, reason = "what people have stays usable")]
    fn from_str(text: &str) -> Result<Self> {
        if let Ok(recipient) = text.parse::<age::x25519::Recipient>() {
            return Ok(Self::Classic(Box::new(recipient)));
        }
        if let Ok(recipient) = text.parse::<age::pq::Recipient>() {
            return Ok(Self::PostQuantum(Box::new(recipient)));
        }
        // Tagged recipients are hardware keys, which need a plugin to decrypt but not to encrypt.
        if let Ok(recipient) = text.parse::<age::tag::Recipient>() {
            return Ok(Self::Classic(Box::new(recipient)));
        }
        if let Ok(recipient) = text.parse::<age::tagpq::Recipient>() {
            return Ok(Self::PostQuantum(Box::new(recipient)));
        }
        if let Some(recipient) = ssh::parse_recipient(text)? {
            return Ok(Self::Classic(recipient));
        }
        if let Ok(recipient) = text.parse::<age::plugin::Recipient>() {
            return Ok(Self::Plugin(recipient));
        }

        let is_secret_key = Identities::is_inline_key(&text.to_ascii_uppercase());
        Err(Error::BadRecipient {
            text: if is_secret_key { "…" } else { text }.chars().take(120).collect(),
            reason: if is_secret_key {
                "this is a secret key; specify the public key, which starts with age1"
            } else {
                "expected an age recipient, or an ssh-ed25519 or ssh-rsa public key"
            }
            .to_owned(),
        })
    }
}

/// Normalizes whitespace and removes the comment from an SSH key. The comment is often `user@host`,
/// which does not belong in a manifest.
fn strip_ssh_key_comment(text: &str) -> String {
    let max_words = if text.trim_start().starts_with("ssh-") { 2 } else { usize::MAX };
    text.split_whitespace().take(max_words).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "ssh")]
    const SSH_PUBLIC_KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHsKLqeplhpW+uObz5dvMgjz1OxfM/XXUB+VHtZ6isGN";

    #[test]
    fn generated_key_pair_parses() {
        let pair = generate();
        assert!(Identities::parse(&pair.identity_file, "x").is_ok());
        let recipients = Recipients::parse(&[pair.recipient.as_str(), &pair.recipient]).unwrap();
        assert_eq!(recipients.texts(), [pair.recipient]);
    }

    #[cfg(feature = "ssh")]
    #[test]
    fn ssh_key_comment_is_removed() {
        let recipients = Recipients::parse(&[format!(" {SSH_PUBLIC_KEY}  user@host")]).unwrap();
        assert_eq!(recipients.texts(), [SSH_PUBLIC_KEY]);
        assert!(recipients.encryptor().is_ok());
    }

    #[test]
    fn invalid_recipients_are_rejected_without_leaking_secrets() {
        let pair = generate();
        let secret = pair.identity_file.lines().last().unwrap();
        for text in ["", "age1", "ssh-dss AAAA", secret] {
            let error = Recipients::parse(&[text]).unwrap_err();
            assert!(matches!(error, Error::BadRecipient { .. }), "{error}");
            assert!(!error.to_string().contains(&secret[20..]), "{error}");
        }
        assert!(matches!(Recipients::parse::<&str>(&[]), Err(Error::NoRecipients)));
    }

    #[test]
    fn mixed_classic_and_post_quantum_recipients_are_rejected() {
        let classic = generate();
        let post_quantum = generate_post_quantum();
        let other_post_quantum = generate_post_quantum();
        let other_classic = generate();

        let post_quantum_only =
            Recipients::parse(&[&post_quantum.recipient, &other_post_quantum.recipient]).unwrap();
        for pair in [&post_quantum, &other_post_quantum] {
            Identities::parse(&pair.identity_file, "x")
                .unwrap()
                .check_can_open(&post_quantum_only)
                .unwrap();
        }
        let classic_identity = Identities::parse(&classic.identity_file, "x").unwrap();
        assert!(matches!(
            classic_identity.check_can_open(&post_quantum_only),
            Err(Error::WrongIdentity { .. })
        ));

        for mixed in [
            [&classic, &post_quantum, &other_post_quantum],
            [&post_quantum, &other_classic, &classic],
        ] {
            let error = Recipients::parse(&mixed.map(|pair| &pair.recipient)).unwrap_err();
            assert!(matches!(error, Error::Encrypt { .. }), "{error}");
            let message = error.to_string();
            assert!(message.contains("cannot be combined") && message.len() < 300, "{message}");
            assert!(
                Recipients::parse_allowing_mixed_kinds(&mixed.map(|pair| &pair.recipient)).is_ok()
            );
        }
    }

    #[test]
    fn inline_identity_is_accepted_instead_of_a_path() {
        let pair = generate();
        let line = pair.identity_file.lines().last().unwrap();
        let recipients = Recipients::parse(&[&pair.recipient]).unwrap();
        for text in [line.to_owned(), format!(" {line}\n"), pair.identity_file.clone()] {
            Identities::read(&[&text]).unwrap().check_can_open(&recipients).unwrap();
        }

        let truncated_error = Identities::read(&[&line[..40]]).unwrap_err().to_string();
        assert!(!truncated_error.contains(&line[20..40]), "{truncated_error}");
        let recipient_error = Recipients::parse_or_read(&[line]).unwrap_err().to_string();
        assert!(
            recipient_error.contains("secret key") && !recipient_error.contains(&line[20..]),
            "{recipient_error}"
        );
        assert!(
            !Identities::is_inline_key("keys/identity.txt")
                && !Identities::is_inline_key(&pair.recipient)
        );
    }

    #[test]
    fn invalid_identity_files_are_rejected_without_leaking_contents() {
        for text in ["", "# nothing", "hunter2", "-----BEGIN OPENSSH PRIVATE KEY-----\nhunter2"] {
            let error = Identities::parse(text, "id.txt").unwrap_err();
            assert!(matches!(error, Error::BadKey { .. }));
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn wrong_identity_error_lists_the_recipients() {
        use std::io::Write as _;
        let matching = generate();
        let other = generate();
        let recipients = Recipients::parse(&[&matching.recipient]).unwrap();
        let mut writer = recipients.encryptor().unwrap().wrap_output(Vec::new()).unwrap();
        writer.write_all(b"x").unwrap();
        let ciphertext = writer.finish().unwrap();

        let open = |identities: &Identities| {
            identities.decrypt(ciphertext.as_slice(), "k", recipients.texts()).map(drop)
        };
        assert!(open(&Identities::parse(&matching.identity_file, "x").unwrap()).is_ok());
        let error = open(&Identities::parse(&other.identity_file, "x").unwrap()).unwrap_err();
        assert!(matches!(&error, Error::WrongIdentity { .. }));
        assert!(error.to_string().contains(&matching.recipient));
        assert!(matches!(open(&Identities::none()), Err(Error::NoIdentity { .. })));
    }
}
