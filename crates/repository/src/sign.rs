//! Signs and verifies repository objects with minisign.
//!
//! `minisign -V` can verify the signatures without etcdr. A manifest's signature covers its exact
//! bytes, and therefore the checksums of the snapshot data. If a public key is configured, a
//! manifest is verified before any of its fields is used.
//!
//! The signature also covers a trusted comment that identifies the signed object
//! (`SignatureSubject`). One key signs many kinds of objects, some with contents from the storage
//! backend. Without the comment, an attacker with write access could present one object's signature
//! as another's.

use std::fmt;
use std::io::Cursor;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use etcdr_schemas::checksums::ChecksumSecret;
use etcdr_schemas::stream::TimelineRecord;
use etcdr_schemas::{ClusterName, SnapshotId, key_text};
use minisign::{KeyAlgorithm, KeyPair, SecretKeyBox, SignatureBox};
use object_store::path::Path as Key;

use crate::error::{Error, Result};
use crate::files;
use crate::layout::ReportName;

/// The maximum size of a key file or signature file, in bytes.
pub(crate) const MAX_MINISIGN_FILE_BYTES: u64 = 4096;

/// The base64 length of a signature with its algorithm and key ID (74 bytes).
const SIGNATURE_BASE64_LEN: usize = 100;
/// The base64 length of the global signature, which covers the trusted comment (64 bytes).
const GLOBAL_SIGNATURE_BASE64_LEN: usize = 88;

/// The prefix of every trusted comment that etcdr writes.
const TRUSTED_COMMENT_PREFIX: &str = "etcdr ";

/// The start of a line with an earlier key in a public key file.
const EARLIER_KEY_PREFIX: &str = "earlier ";
/// The maximum size of a public key file, which is enough for 700 rotations.
const MAX_PUBLIC_KEY_FILE_BYTES: u64 = 64 << 10;

static CLOCK: OnceLock<fn() -> DateTime<Utc>> = OnceLock::new();

/// Provides the clock by which keys are retired, once for the process. Without it, a key with a
/// retirement in the future can neither sign nor verify undated objects.
pub fn set_clock(clock: fn() -> DateTime<Utc>) {
    CLOCK.get_or_init(|| clock);
}

/// The identity of a signed object, which binds a signature to that object.
#[derive(Debug, Clone)]
pub(crate) struct SignatureSubject {
    /// The trusted comment of the signature.
    trusted_comment: String,
    /// The time of the object. A retired key is valid only for objects dated before its retirement,
    /// so an object without a time requires a current key.
    timestamp: Option<DateTime<Utc>>,
}

impl SignatureSubject {
    pub(crate) fn manifest(id: &SnapshotId) -> Self {
        Self { trusted_comment: format!("etcdr manifest {id}"), timestamp: Some(id.time()) }
    }

    pub(crate) fn deletion_log_page(key: &Key) -> Self {
        Self {
            trusted_comment: format!("etcdr ledger {key}"),
            timestamp: key.filename().and_then(parse_leading_time),
        }
    }

    pub(crate) fn report<N: ReportName>(cluster: &ClusterName, name: N) -> Self {
        let trusted_comment = format!("{} {cluster} {name}", N::WRITTEN_BY);
        Self { trusted_comment, timestamp: parse_leading_time(&name.to_string()) }
    }

    /// Returns the subject of a change archive segment. `description` contains the cluster,
    /// timeline, first revision and kind, and `ended` is the segment's end time.
    pub(crate) fn segment(description: &str, ended: DateTime<Utc>) -> Self {
        Self { trusted_comment: format!("etcdr segment {description}"), timestamp: Some(ended) }
    }

    /// Returns the subject of a timeline record in the repository with the given ID.
    pub(crate) fn timeline_record(repository_id: &str, record: &TimelineRecord) -> Self {
        let trusted_comment =
            format!("etcdr history {repository_id} {} {}", record.cluster, record.timeline);
        Self { trusted_comment, timestamp: Some(record.begun_at) }
    }

    /// Returns the subject of a data loss declaration or a recovery plan.
    pub(crate) fn recovery_record(key: &Key) -> Self {
        Self { trusted_comment: format!("etcdr recovery {key}"), timestamp: None }
    }

    /// Returns the subject of the record that accepts the loss after the snapshot `last`. It names
    /// no repository, so that it also holds in a replica.
    pub(crate) fn accepted_loss(cluster: &ClusterName, last: &SnapshotId) -> Self {
        let trusted_comment = format!("etcdr accepted loss {cluster} {last}");
        Self { trusted_comment, timestamp: Some(last.time()) }
    }

    /// Returns the subject of the record for copies from the repository `source_id`. The record is
    /// dated at the Unix epoch, so that retired keys remain valid for it. This is safe because the
    /// copies have their own signatures.
    pub(crate) fn copy_record(source_id: &str) -> Self {
        let timestamp = Some(DateTime::UNIX_EPOCH);
        Self { trusted_comment: format!("etcdr copy of {source_id}"), timestamp }
    }

    /// Returns the subject of `etcdr.json`. `signed_at` is in seconds since the Unix epoch.
    pub(crate) fn repository_info(repository_id: &str, signed_at: i64) -> Self {
        let trusted_comment =
            format!("{}{signed_at}", Self::repository_comment_prefix(repository_id));
        Self { trusted_comment, timestamp: DateTime::from_timestamp(signed_at, 0) }
    }

    fn repository_comment_prefix(repository_id: &str) -> String {
        format!("etcdr repository {repository_id} ")
    }
}

/// Parses the timestamp at the start of a file name.
fn parse_leading_time(name: &str) -> Option<DateTime<Utc>> {
    let time = NaiveDateTime::parse_from_str(name.get(..16)?, "%Y%m%dT%H%M%SZ").ok()?;
    Some(time.and_utc())
}

/// A new minisign key pair, as the contents of its two key files.
pub struct SigningPair {
    /// The contents of the secret key file. It has no passphrase, because the agent signs
    /// unattended.
    pub secret_file: String,
    /// The contents of the public key file.
    pub public_file: String,
}

/// The only supported algorithm. One signature of minisign 2's default, SLH-DSA, would not fit into
/// a segment header.
const ALGORITHM: KeyAlgorithm = KeyAlgorithm::Ed25519;

fn check_algorithm(algorithm: KeyAlgorithm, origin: &str) -> Result<()> {
    if algorithm == ALGORITHM {
        return Ok(());
    }
    let reason =
        format!("it uses {algorithm}, but etcdr needs {ALGORITHM}, as from `etcdr keygen`");
    Err(bad_key_error(origin, reason))
}

/// Generates a minisign key pair with the system's random number generator.
///
/// # Errors
/// Returns [`Error::BadKey`] if the random number generator fails.
pub fn generate() -> Result<SigningPair> {
    let key_error = |error: minisign::PError| bad_key_error("the new key pair", error.to_string());
    let pair = KeyPair::generate_unencrypted_keypair(ALGORITHM).map_err(key_error)?;
    let secret =
        pair.sk.to_box(Some("etcdr signing key, without a passphrase")).map_err(key_error)?;
    let public = pair.pk.to_box().map_err(key_error)?;
    Ok(SigningPair { secret_file: secret.into_string(), public_file: public.into_string() })
}

/// A minisign secret key that signs manifests and other repository objects.
pub struct SigningKey(minisign::SecretKey);

impl SigningKey {
    /// Reads a secret key file without a passphrase.
    ///
    /// # Errors
    /// Returns [`Error::File`] if the file cannot be read, or [`Error::BadKey`] if it is invalid.
    pub fn read(path: &Path) -> Result<Self> {
        Self::parse(
            &files::read_bounded_text_file(path, MAX_MINISIGN_FILE_BYTES)?,
            &path.display().to_string(),
        )
    }

    /// Parses the contents of a secret key file. `origin` identifies the file in errors.
    ///
    /// # Errors
    /// Returns [`Error::BadKey`] unless the text is a minisign secret key without a passphrase.
    pub fn parse(text: &str, origin: &str) -> Result<Self> {
        let secret = SecretKeyBox::from_string(&key_text::key(text.as_bytes()))
            .and_then(SecretKeyBox::into_unencrypted_secret_key)
            .map_err(|_| {
                bad_key_error(origin, "expected a minisign secret key without a passphrase")
            })?;
        check_algorithm(secret.algorithm(), origin)?;
        Ok(Self(secret))
    }

    /// Checks that `public` verifies signatures made with this key.
    ///
    /// # Errors
    /// Returns [`Error::BadKey`] if the keys do not match.
    pub fn check_matches(&self, public: &PublicKey) -> Result<()> {
        let subject =
            SignatureSubject { trusted_comment: "etcdr probe".to_owned(), timestamp: None };
        let signature = self.sign(&subject, b"etcdr")?;
        let verified = public.verify(&subject, b"etcdr", signature.as_bytes());
        verified.map_err(|error| {
            bad_key_error("the public key", format!("it does not match the signing key: {error}"))
        })
    }

    /// Derives the public key from this secret key.
    ///
    /// # Errors
    /// Returns [`Error::BadKey`] if the secret key is invalid.
    pub fn public_key(&self) -> Result<PublicKey> {
        minisign::PublicKey::from_secret_key(&self.0)
            .map(PublicKey::from_single_key)
            .map_err(|error| bad_key_error("the signing key", error.to_string()))
    }

    /// Returns the contents of the public key file that belongs to this key.
    ///
    /// # Errors
    /// Returns [`Error::BadKey`] if the secret key is invalid.
    pub fn public_key_file(&self) -> Result<String> {
        let key = minisign::PublicKey::from_secret_key(&self.0).and_then(|key| key.to_box());
        Ok(key.map_err(|error| bad_key_error("the signing key", error.to_string()))?.into_string())
    }

    /// Derives the key from which the secrets of checksums are derived, and that encrypts them.
    pub(crate) fn wrapping_key(&self) -> ChecksumSecret {
        ChecksumSecret::derive(&self.0.to_bytes(), "etcdr checksums")
    }

    /// Signs `bytes`, and returns the contents of the `.minisig` file.
    pub(crate) fn sign(&self, subject: &SignatureSubject, bytes: &[u8]) -> Result<String> {
        minisign::sign(
            None,
            &self.0,
            bytes,
            Some(&subject.trusted_comment),
            Some("signature by etcdr"),
        )
        .map(SignatureBox::into_string)
        .map_err(|error| bad_key_error("the signing key", error.to_string()))
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey")
    }
}

/// The reason that a signature failed verification.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SignatureError {
    #[error("the signature file is not a text file")]
    NotText,
    #[error("the file does not contain a minisign signature")]
    NotMinisign,
    /// The signature is valid, but was made for a different object.
    #[error(
        "the signature was created for \"{}\", not for \"{expected}\"",
        truncate_comment(.found)
    )]
    WrongSubject { found: String, expected: String },
    /// The key was retired before the time of the signed object.
    #[error("the signing key is trusted only for objects dated before {until}")]
    KeyRetired { until: DateTime<Utc> },
    /// minisign rejected the signature, for example because the data or the key does not match.
    #[error(transparent)]
    Rejected(#[from] minisign::PError),
}

/// The set of minisign public keys that verify signatures: the current key and any earlier ones.
#[derive(Debug, Clone)]
pub struct PublicKey(Vec<TrustedKey>);

/// The public keys beside a command's key files.
#[derive(Debug, Clone, Default)]
pub struct FoundKeys {
    /// Each `signing.pub`, with its path.
    pub signing: Vec<(PathBuf, PublicKey)>,
    /// Each `drill.pub`.
    pub drill: Vec<PublicKey>,
}

/// A public key with its period of validity.
#[derive(Debug, Clone)]
struct TrustedKey {
    key: minisign::PublicKey,
    /// The time at which the key was retired, if any. The key is valid only for older objects.
    retired_at: Option<DateTime<Utc>>,
}

impl TrustedKey {
    fn parse_earlier(line: &str) -> Option<Self> {
        let (key, until) = line.strip_prefix(EARLIER_KEY_PREFIX)?.split_once(" until ")?;
        let until = until.trim();
        let start_of_day = |date: NaiveDate| date.and_time(NaiveTime::MIN).and_utc();
        Some(Self {
            key: minisign::PublicKey::from_base64(key.trim()).ok()?,
            retired_at: Some(until.parse().or_else(|_| until.parse().map(start_of_day)).ok()?),
        })
    }
}

impl PublicKey {
    fn from_single_key(key: minisign::PublicKey) -> Self {
        Self(vec![TrustedKey { key, retired_at: None }])
    }

    /// Returns the ID of the current key, as minisign prints it.
    #[must_use]
    pub fn id(&self) -> String {
        let bytes = self.0.first().and_then(|current| current.key.keynum().try_into().ok());
        format!("{:016X}", u64::from_le_bytes(bytes.unwrap_or_default()))
    }

    /// Adds the keys in `other` to the trusted keys. If `retired_at` is set, they are trusted only
    /// for objects dated before that time.
    #[must_use]
    pub fn or(mut self, other: Self, retired_at: Option<DateTime<Utc>>) -> Self {
        self.0.extend(other.0.into_iter().map(|trusted| TrustedKey {
            retired_at: retired_at.into_iter().chain(trusted.retired_at).min(),
            ..trusted
        }));
        self
    }

    /// Reads a public key file.
    ///
    /// # Errors
    /// Returns [`Error::File`] if the file cannot be read, or [`Error::BadKey`] if it is invalid.
    pub fn read(path: &Path) -> Result<Self> {
        Self::parse(
            &files::read_bounded_text_file(path, MAX_PUBLIC_KEY_FILE_BYTES)?,
            &path.display().to_string(),
        )
    }

    /// Parses a public key file, or only its base64 line. `origin` identifies the key in errors.
    ///
    /// After a rotation, the file ends with a line `earlier KEY until TIME` for each earlier key.
    /// minisign ignores these lines. A date without a time is midnight UTC, and `#` starts a
    /// comment. Of several other keys, only the last one counts.
    ///
    /// # Errors
    /// Returns [`Error::BadKey`] if the text is not a minisign public key.
    pub fn parse(text: &str, origin: &str) -> Result<Self> {
        let text = key_text::key(text.as_bytes());
        let (earlier, rest): (Vec<_>, Vec<_>) =
            lines_without_comments(&text).partition(|it| it.starts_with(EARLIER_KEY_PREFIX));
        let mut keys = minisign::PublicKey::from_base64(rest.last().unwrap_or(&""))
            .map(Self::from_single_key)
            .map_err(|_| bad_key_error(origin, "not a minisign public key"))?;
        for line in earlier {
            let invalid = || bad_key_error(origin, "expected lines of `earlier KEY until TIME`");
            keys.0.push(TrustedKey::parse_earlier(line).ok_or_else(invalid)?);
        }
        for trusted in &keys.0 {
            check_algorithm(trusted.key.algorithm(), origin)?;
        }
        Ok(keys)
    }

    /// Returns the keys in a public key file that [`Self::read`] does not trust, in base64.
    ///
    /// # Errors
    /// Returns the errors of [`Self::read`].
    pub fn read_ignored(path: &Path) -> Result<Vec<String>> {
        let text = files::read_bounded_text_file(path, MAX_PUBLIC_KEY_FILE_BYTES)?;
        let trusted = Self::parse(&text, &path.display().to_string())?;
        let keys = lines_without_comments(&text).flat_map(minisign::PublicKey::from_base64);
        let ignored = keys.filter(|key| trusted.0.iter().all(|it| it.key != *key));
        Ok(ignored.map(|key| key.to_base64()).collect())
    }

    /// Returns the lines with which a new public key file keeps trusting these keys, at most for
    /// objects dated before `until`.
    #[must_use]
    pub fn to_earlier_lines(&self, until: DateTime<Utc>) -> String {
        let line = |TrustedKey { key, retired_at }: &TrustedKey| {
            let until = retired_at.unwrap_or(until).min(until).format("%FT%TZ");
            format!("{EARLIER_KEY_PREFIX}{} until {until}\n", key.to_base64())
        };
        self.0.iter().map(line).collect()
    }

    /// Returns `true` if these keys accept every object that `other` accepts and is dated by `now`.
    #[must_use]
    pub fn includes(&self, other: &Self, now: DateTime<Utc>) -> bool {
        let end = |it: &TrustedKey| it.retired_at.unwrap_or(now).min(now);
        other
            .0
            .iter()
            .all(|old| self.0.iter().any(|new| new.key == old.key && end(new) >= end(old)))
    }

    /// Verifies the signature of a manifest's bytes.
    pub(crate) fn verify_manifest(
        &self,
        id: &SnapshotId,
        manifest: &[u8],
        signature: &[u8],
    ) -> Result<()> {
        self.verify(&SignatureSubject::manifest(id), manifest, signature)
            .map_err(|error| Error::BadSignature { id: *id, reason: error.to_string() })
    }

    /// Verifies that `signature` covers `bytes` and was made for `subject`.
    pub(crate) fn verify(
        &self,
        subject: &SignatureSubject,
        bytes: &[u8],
        signature: &[u8],
    ) -> Result<(), SignatureError> {
        let (comment, until) = self.verify_signature(bytes, signature)?;
        check_key_not_retired(until, subject.timestamp)?;

        // Accept manual signatures from `minisign -S`, whose comments do not come from etcdr. The
        // signer is assumed to have reviewed the file.
        if comment == subject.trusted_comment || !comment.starts_with(TRUSTED_COMMENT_PREFIX) {
            return Ok(());
        }
        Err(SignatureError::WrongSubject {
            found: comment,
            expected: subject.trusted_comment.clone(),
        })
    }

    /// Verifies the signature of `etcdr.json`, and returns the time of signing in seconds since the
    /// Unix epoch.
    pub(crate) fn verify_repository_info(
        &self,
        repository_id: &str,
        info: &[u8],
        signature: &[u8],
    ) -> Result<i64, SignatureError> {
        let (comment, until) = self.verify_signature(info, signature)?;
        let expected = SignatureSubject::repository_comment_prefix(repository_id);
        let time = comment.strip_prefix(&expected).and_then(|time| time.parse().ok());
        let time = time.ok_or(SignatureError::WrongSubject { found: comment, expected })?;
        check_key_not_retired(until, DateTime::from_timestamp(time, 0))?;
        Ok(time)
    }

    /// Verifies `signature` over `bytes` with each trusted key. Returns the trusted comment and the
    /// retirement time of the matching key.
    fn verify_signature(
        &self,
        bytes: &[u8],
        signature: &[u8],
    ) -> Result<(String, Option<DateTime<Utc>>), SignatureError> {
        let text = std::str::from_utf8(signature).map_err(|_| SignatureError::NotText)?;
        // The minisign crate does not check these lengths.
        if !has_signature_layout(text) {
            return Err(SignatureError::NotMinisign);
        }
        let signature = SignatureBox::from_string(text)?;

        let mut last_error = SignatureError::NotMinisign;
        for TrustedKey { key, retired_at } in &self.0 {
            match minisign::verify(key, &signature, Cursor::new(bytes), true, false, false) {
                Ok(()) => return Ok((signature.trusted_comment()?, *retired_at)),
                Err(error) => last_error = error.into(),
            }
        }
        Err(last_error)
    }
}

fn lines_without_comments(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().filter_map(|line| line.split('#').next()).map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with("untrusted comment:"))
}

/// Rejects an object that is dated at or after the retirement of its key. An undated object counts
/// as new, so a key stays fully usable until a retirement that lies in the future.
fn check_key_not_retired(
    until: Option<DateTime<Utc>>,
    timestamp: Option<DateTime<Utc>>,
) -> Result<(), SignatureError> {
    let timestamp = timestamp.or_else(|| CLOCK.get().map(|now| now()));
    match until {
        Some(until) if timestamp.is_none_or(|timestamp| timestamp >= until) => {
            Err(SignatureError::KeyRetired { until })
        }
        _ => Ok(()),
    }
}

/// Returns `true` if `text` has the four lines of a signature file, with the expected lengths.
fn has_signature_layout(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim);

    let _untrusted_comment = lines.next();
    let signature_len = lines.next().map(str::len);
    let _trusted_comment = lines.next();
    let global_signature_len = lines.next().map(str::len);

    signature_len == Some(SIGNATURE_BASE64_LEN)
        && global_signature_len == Some(GLOBAL_SIGNATURE_BASE64_LEN)
        && lines.next().is_none()
}

/// Truncates a trusted comment for an error message, because it can be as long as the file.
fn truncate_comment(comment: &str) -> String {
    comment.chars().take(120).collect()
}

fn bad_key_error(origin: &str, reason: impl Into<String>) -> Error {
    Error::BadKey { origin: origin.to_owned(), reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::AuditReportName;

    fn generate_keys() -> (SigningKey, PublicKey) {
        let pair = generate().unwrap();
        let secret = SigningKey::parse(&pair.secret_file, "s").unwrap();
        (secret, PublicKey::parse(&pair.public_file, "p").unwrap())
    }

    fn id() -> SnapshotId {
        "20261122T070000Z-r00000000000000012345-1a2b3c4d".parse().unwrap()
    }

    #[test]
    fn signature_verifies_only_with_its_data_and_key() {
        let (secret, public) = generate_keys();
        let (_, other_key) = generate_keys();
        let signature =
            secret.sign(&SignatureSubject::manifest(&id()), b"manifest").unwrap().into_bytes();
        public.verify_manifest(&id(), b"manifest", &signature).unwrap();
        assert!(public.verify_manifest(&id(), b"manifesT", &signature).is_err());
        assert!(other_key.verify_manifest(&id(), b"manifest", &signature).is_err());
    }

    #[test]
    fn keys_of_another_algorithm_are_refused() {
        let pair = KeyPair::generate_unencrypted_keypair(KeyAlgorithm::SlhDsa).unwrap();
        let (own, other) = (generate().unwrap().public_file, pair.pk.to_base64());
        let errors = [
            SigningKey::parse(&pair.sk.to_box(None).unwrap().into_string(), "s").err(),
            PublicKey::parse(&other, "p").err(),
            PublicKey::parse(&format!("{own}\nearlier {other} until 2027-01-01"), "p").err(),
        ];
        for error in errors {
            assert!(error.unwrap().to_string().contains("needs Ed25519"));
        }
    }

    /// Stored secrets would no longer open if the library serialized a key differently.
    #[test]
    fn wrapping_key_depends_on_the_bytes_of_the_key_file() {
        use base64::Engine as _;

        let file = generate().unwrap().secret_file;
        let line = file.lines().nth(1).unwrap();
        let bytes = base64::engine::general_purpose::STANDARD.decode(line).unwrap();
        let key = SigningKey::parse(&file, "s").unwrap();
        assert_eq!(key.wrapping_key(), ChecksumSecret::derive(&bytes, "etcdr checksums"));
    }

    /// An attacker with write access can get `etcdr.json` signed with contents of their choice.
    #[test]
    fn signature_is_rejected_for_another_subject() {
        let (secret, public) = generate_keys();
        let other: SnapshotId = "20261122T080000Z-r00000000000000012345-1a2b3c4d".parse().unwrap();
        let cluster = "prod".parse().unwrap();
        let page = Key::from("prod/pruned/1.json");
        let audit = "20261122T070000Z-1a2b3c4d-0001".parse::<AuditReportName>().unwrap();
        let record = TimelineRecord {
            format: 1,
            cluster: "prod".parse().unwrap(),
            timeline: "000000000000cdf8-0007".parse().unwrap(),
            begun_at: id().time(),
            base: id(),
            after: None,
            by: "a1".to_owned(),
            secret: None,
        };
        let subjects = [
            SignatureSubject::manifest(&id()),
            SignatureSubject::manifest(&other),
            SignatureSubject::deletion_log_page(&page),
            SignatureSubject::report(&cluster, audit),
            SignatureSubject::copy_record("a1b2"),
            SignatureSubject::timeline_record("a1b2", &record),
            SignatureSubject::timeline_record("ffff", &record),
            SignatureSubject::repository_info("a1b2", 1_800_000_000),
        ];

        for (signed_index, signed) in subjects.iter().enumerate() {
            let signature = secret.sign(signed, b"text").unwrap().into_bytes();
            for (presented_index, presented) in subjects.iter().enumerate() {
                let verified = public.verify(presented, b"text", &signature);
                assert_eq!(
                    verified.is_ok(),
                    signed_index == presented_index,
                    "{signed:?} shown as {presented:?}"
                );
            }
            let repository = public.verify_repository_info("a1b2", b"text", &signature);
            assert_eq!(repository.is_ok(), signed_index == subjects.len() - 1, "{signed:?}");
            assert!(public.verify_repository_info("ffff", b"text", &signature).is_err());
        }

        let trusted_comment = "timestamp:1800000000\tfile:1.json\thashed".to_owned();
        let manual = SignatureSubject { trusted_comment, timestamp: None };
        let signature = secret.sign(&manual, b"text").unwrap().into_bytes();
        public.verify(&subjects[0], b"text", &signature).unwrap();
    }

    /// An attacker who steals the old key must not be able to forge the newest snapshot.
    #[test]
    fn retired_key_is_valid_only_for_older_objects() {
        let (old_secret, old_public) = generate_keys();
        let (new_secret, new_public) = generate_keys();
        let until = id().time();
        let rotated = new_public.clone().or(old_public.clone(), Some(until));
        let later: SnapshotId = "20261122T070001Z-r00000000000000012345-1a2b3c4d".parse().unwrap();
        let earlier: SnapshotId =
            "20261122T065959Z-r00000000000000012345-1a2b3c4d".parse().unwrap();
        let page = |time: &str| {
            SignatureSubject::deletion_log_page(&Key::from(format!("c/pruned/{time}-1.json")))
        };
        let audit = |time: &str| {
            let name: AuditReportName = format!("{time}-1a2b3c4d-0001").parse().unwrap();
            SignatureSubject::report(&"prod".parse().unwrap(), name)
        };

        let cases = [
            (SignatureSubject::manifest(&earlier), true),
            (SignatureSubject::manifest(&id()), false),
            (SignatureSubject::manifest(&later), false),
            (page("20261122T065959Z"), true),
            (page("20261122T070000Z"), false),
            (audit("20261122T065959Z"), true),
            (audit("20261122T070000Z"), false),
            (SignatureSubject::recovery_record(&Key::from("c/recovery/1/plan.json")), false),
            (SignatureSubject::copy_record("a1"), true),
        ];

        for (subject, is_valid) in cases {
            let sign = |key: &SigningKey| key.sign(&subject, b"text").unwrap().into_bytes();
            let by_old = sign(&old_secret);
            let by_new = sign(&new_secret);
            assert_eq!(rotated.verify(&subject, b"text", &by_old).is_ok(), is_valid, "{subject:?}");
            assert!(rotated.verify(&subject, b"text", &by_new).is_ok(), "{subject:?}");
            assert!(new_public.verify(&subject, b"text", &by_old).is_err());
            let both = new_public.clone().or(old_public.clone(), None);
            assert!(both.verify(&subject, b"text", &by_old).is_ok(), "{subject:?}");
        }

        for (time, is_valid) in [(-1, true), (0, false)] {
            let signed = SignatureSubject::repository_info("a1", until.timestamp() + time);
            let signature = old_secret.sign(&signed, b"text").unwrap().into_bytes();
            assert_eq!(rotated.verify_repository_info("a1", b"text", &signature).is_ok(), is_valid);
        }
    }

    #[test]
    fn corrupt_or_truncated_signature_is_rejected() {
        let (secret, public) = generate_keys();
        let valid =
            secret.sign(&SignatureSubject::manifest(&id()), b"manifest").unwrap().into_bytes();
        let untrusted_comment_end = valid.iter().position(|&byte| byte == b'\n').unwrap();
        for offset in untrusted_comment_end + 1..valid.len() - 1 {
            let mut corrupt = valid.clone();
            corrupt[offset] ^= 1;
            assert!(public.verify_manifest(&id(), b"manifest", &corrupt).is_err(), "byte {offset}");
        }
        for len in 0..valid.len() - 1 {
            assert!(
                public.verify_manifest(&id(), b"manifest", &valid[..len]).is_err(),
                "length {len}"
            );
        }
    }

    #[test]
    fn public_key_file_may_have_comments_and_plain_dates() {
        let current = generate().unwrap().public_file;
        let old = generate_keys().1.0[0].key.to_base64();
        let midnight = "2026-11-22T00:00:00Z".parse().ok();
        let cases = [
            ("# rotated by ops".to_owned(), Some(vec![None])),
            (format!("# earlier {old} until 2026-11-22"), Some(vec![None])),
            (format!("earlier {old} until 2026-11-22 # leaked"), Some(vec![None, midnight])),
            (format!("earlier {old}  until 2026-11-22T01:00:00+01:00"), Some(vec![None, midnight])),
            (format!("earlier {old} until # 2026-11-22"), None),
            (format!("earlier {old} until 2026-22-11"), None),
            (format!("earlir {old} until 2026-11-22"), None),
        ];
        for (line, expected) in cases {
            let keys = PublicKey::parse(&format!("{current}\n{line}\n"), "p").ok();
            let ends = keys.map(|keys| keys.0.iter().map(|it| it.retired_at).collect::<Vec<_>>());
            assert_eq!(ends, expected, "{line}");
        }
    }

    #[test]
    fn invalid_keys_are_rejected() {
        let pair = generate().unwrap();
        for text in ["", "x", "untrusted comment: x\nAAAA", &pair.public_file] {
            assert!(SigningKey::parse(text, "s").is_err());
        }
        for text in ["", "x", "RWQ", &pair.secret_file] {
            assert!(PublicKey::parse(text, "p").is_err());
        }
        let line = pair.public_file.lines().last().unwrap();
        assert!(PublicKey::parse(line, "p").is_ok());
    }
}
