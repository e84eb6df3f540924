//! Holds credentials, and redacts secrets from messages.
//!
//! Data is never redacted: a result, a suggested command or a stored record may look like any
//! secret. Credentials stay out of data because their types cannot be displayed. [`hide`] is only
//! for log lines, for errors, which quote arguments, and for the text of another program, at the
//! point where that text becomes a message.
//!
//! Some secrets are recognized by their format: age identities, minisign and PEM keys, access keys,
//! and credentials in the user info or query of a URL. Others are recognized by their value, which
//! a [`Secret`] registers. The registry is global, because a log line may contain a secret from any
//! part of the process.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::{PoisonError, RwLock};

use crate::key_text;

mod credentials;

pub use credentials::{IdentitySource, Secret, StoreVariables};

/// The placeholder that replaces a secret.
const REDACTED: &str = "…";

/// The secrets that were registered with [`remember`], including their escaped form.
static REGISTERED_SECRETS: RwLock<BTreeSet<String>> = RwLock::new(BTreeSet::new());

/// The minimum length of a registered secret. A shorter one would also match inside other words.
const MIN_REGISTERED_SECRET_LEN: usize = 8;
/// The minimum length at which a random-looking string is treated as a credential.
const MIN_CREDENTIAL_LEN: usize = 20;
/// The minimum length of the data of an age identity, which is short if it names a hardware key.
const MIN_AGE_DATA_LEN: usize = 12;
/// The minimum length of an AWS access key ID.
const MIN_AWS_KEY_ID_LEN: usize = 16;
/// The base64 prefixes of minisign secret keys, with and without a passphrase. They encode the
/// signature, key derivation and checksum algorithms.
const MINISIGN_KEY_PREFIXES: [&str; 2] = ["RWRTY0Iy", "RWQAAEIy"];
/// The start of an age identity that belongs to a plugin.
pub const PLUGIN_IDENTITY_PREFIX: &str = "AGE-PLUGIN-";
/// The start of any other age identity.
const AGE_IDENTITY_PREFIX: &str = "AGE-SECRET-KEY-";
/// The end of both boundary lines of a PEM private key.
const PEM_MARKER: &str = "PRIVATE KEY-----";

/// Registers each line of `secret` for redaction, both verbatim and in its escaped form.
///
/// A line that is short or could be an ordinary word is ignored, because redacting it would remove
/// that word from every message.
pub fn remember(secret: &str) {
    let mut registered = REGISTERED_SECRETS.write().unwrap_or_else(PoisonError::into_inner);

    for line in secret.lines().map(str::trim) {
        let is_word = line.chars().all(|c| c.is_ascii_lowercase() || c == '-' || c == '_');
        if line.len() < MIN_REGISTERED_SECRET_LEN || is_word || registered.contains(line) {
            continue;
        }

        // Logs and some errors quote a text in its escaped form.
        registered.extend([line.to_owned(), line.escape_debug().to_string()]);
    }
}

/// Redacts secrets from a message. Never pass it data.
#[must_use]
pub fn hide(text: &str) -> Cow<'_, str> {
    let text = map_cow(redact_registered_secrets(text), hide_in_setting);
    map_cow(text, |text| replace_words(text, is_key_char, redact_access_key))
}

/// Redacts only private keys and the credentials in URLs, so that every name stays whole.
#[must_use]
pub fn hide_in_setting(text: &str) -> Cow<'_, str> {
    let is_url_char = |c: char| !c.is_whitespace() && !"\"'`<>#".contains(c);

    let text = redact_pem_keys(text);
    let text = map_cow(text, |text| replace_words(text, is_key_char, redact_private_key));
    map_cow(text, |text| replace_words(text, is_url_char, redact_url_credentials))
}

/// Redacts secrets from a message written by a storage backend or its client library.
///
/// Such a message may echo any credential. In addition to what [`hide`] redacts, this function
/// therefore redacts random-looking strings, and URL queries, which may contain a signature.
#[must_use]
pub fn hide_in_answer(text: &str) -> Cow<'_, str> {
    map_cow(hide(text), redact_random_strings_and_queries)
}

/// Returns `true` if `text` contains one or more identities, rather than the path of a file.
#[must_use]
pub fn is_inline_key(text: &str) -> bool {
    let is_key_line = |line: &str| {
        [AGE_IDENTITY_PREFIX, PLUGIN_IDENTITY_PREFIX].iter().any(|prefix| line.starts_with(prefix))
    };
    let text = key_text::key(text.as_bytes());
    text.starts_with("-----BEGIN") || text.lines().any(is_key_line)
}

/// Returns `true` if `text` has a PEM private key, or a word that is an age or minisign private
/// key. A path or a name that merely contains such a word does not count.
#[must_use]
pub fn has_private_key(text: &str) -> bool {
    let mut words = text.split(|c: char| c.is_whitespace() || c == '=');
    text.contains(PEM_MARKER) || words.any(|word| matches!(find_private_key(word), Some((0, _))))
}

/// Applies `transform` to `text`. Borrowed text stays borrowed if `transform` does not change it.
fn map_cow<'a>(text: Cow<'a, str>, transform: impl Fn(&str) -> Cow<'_, str>) -> Cow<'a, str> {
    match text {
        Cow::Borrowed(text) => transform(text),
        Cow::Owned(text) => Cow::Owned(transform(&text).into_owned()),
    }
}

fn redact_registered_secrets(text: &str) -> Cow<'_, str> {
    let registered = REGISTERED_SECRETS.read().unwrap_or_else(PoisonError::into_inner);
    let mut secrets: Vec<&String> =
        registered.iter().filter(|secret| text.contains(secret.as_str())).collect();
    // Redact the longest secrets first, because one secret may contain another.
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));

    let mut text = Cow::Borrowed(text);
    for secret in secrets {
        text = Cow::Owned(text.replace(secret.as_str(), REDACTED));
    }
    text
}

/// Redacts the body of each PEM private key, whether its line breaks are real or escaped as `\n`.
fn redact_pem_keys(text: &str) -> Cow<'_, str> {
    if !text.contains(PEM_MARKER) {
        return Cow::Borrowed(text);
    }

    let mut output = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, key)) = rest.split_once(PEM_MARKER) {
        if key.starts_with(REDACTED) {
            output.extend([before, PEM_MARKER]);
            rest = key;
            continue;
        }

        // A truncated key has no end marker, so it extends to the end of its quoted string.
        let key_end =
            key.find(PEM_MARKER).map(|start| start + PEM_MARKER.len()).or_else(|| key.find('"'));
        output.extend([before, PEM_MARKER, REDACTED]);
        rest = key_end.and_then(|end| key.get(end..)).unwrap_or_default();
    }

    output.push_str(rest);
    Cow::Owned(output)
}

/// Replaces each word for which `replace` returns a value. A word is a run of characters that
/// satisfy `is_word_char`.
fn replace_words(
    text: &str,
    is_word_char: impl Fn(char) -> bool + Copy,
    replace: impl Fn(&str) -> Option<String>,
) -> Cow<'_, str> {
    let mut output = String::new();
    let mut rest = text;

    while let Some(start) = rest.find(is_word_char) {
        let (before, tail) = rest.split_at(start);
        let word_len = tail.find(|c| !is_word_char(c)).unwrap_or(tail.len());
        let (word, after) = tail.split_at(word_len);

        output.push_str(before);
        match replace(word) {
            Some(replacement) => output.push_str(&replacement),
            None => output.push_str(word),
        }
        rest = after;
    }

    output.push_str(rest);
    if output == text { Cow::Borrowed(text) } else { Cow::Owned(output) }
}

fn is_key_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "+/=-_".contains(c)
}

/// Returns the redacted form of a word that ends with an age or minisign private key.
fn redact_private_key(word: &str) -> Option<String> {
    let (_, secret_start) = find_private_key(word)?;
    Some(format!("{}{REDACTED}", word.get(..secret_start)?))
}

/// Returns the offsets in `word` of an age or minisign private key, and of its secret part.
fn find_private_key(word: &str) -> Option<(usize, usize)> {
    let uppercase = word.to_ascii_uppercase();
    for prefix in [AGE_IDENTITY_PREFIX, PLUGIN_IDENTITY_PREFIX] {
        let Some((before, rest)) = uppercase.split_once(prefix) else { continue };
        // Bech32 puts a `1` before the data. A name such as `backstage-plugin-catalog` has none.
        let has_data = |part: &str| part.starts_with('1') && part.len() >= MIN_AGE_DATA_LEN;
        if rest.split('-').any(has_data) {
            return Some((before.len(), before.len() + prefix.len()));
        }
    }

    let start = MINISIGN_KEY_PREFIXES.iter().find_map(|prefix| word.find(prefix))?;
    Some((start, start))
}

/// Returns the redacted form of a word that ends with an AWS access key ID.
fn redact_access_key(word: &str) -> Option<String> {
    for prefix in ["AKIA", "ASIA"] {
        let is_id_char = |c: &char| c.is_ascii_uppercase() || c.is_ascii_digit();
        if let Some(start) = word.find(prefix)
            && word.get(start..)?.chars().take_while(is_id_char).count() >= MIN_AWS_KEY_ID_LEN
        {
            return Some(format!("{}{REDACTED}", word.get(..start)?));
        }
    }
    None
}

/// Returns the redacted form of a URL with a password or a token, such as
/// `https://…@host/path?token=…`. Returns `None` for any other word.
fn redact_url_credentials(word: &str) -> Option<String> {
    let (scheme, rest) = word.split_once("://")?;
    let (location, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
    let (authority, path) = location.split_at(location.find('/').unwrap_or(location.len()));

    let host = match authority.rsplit_once('@') {
        Some((user_info, host)) if user_info.contains(':') => format!("{REDACTED}@{host}"),
        _ => authority.to_owned(),
    };

    let keywords = ["token", "sig", "secret", "pass", "key", "cred"];
    let is_sensitive =
        |name: &str| keywords.iter().any(|keyword| name.to_ascii_lowercase().contains(keyword));
    let redact_parameter = |parameter: &str| match parameter.split_once('=') {
        Some((name, _)) if is_sensitive(name) => format!("{name}={REDACTED}"),
        _ => parameter.to_owned(),
    };
    let parameters: Vec<_> = query.split('&').map(redact_parameter).collect();

    let redacted = format!("{scheme}://{host}{path}{}", parameters.join("&"));
    (redacted != word).then_some(redacted)
}

/// Redacts every random-looking string, and the whole query of every URL.
fn redact_random_strings_and_queries(text: &str) -> Cow<'_, str> {
    let is_word_char = |c: char| c.is_ascii_alphanumeric() || "+/=_-%".contains(c);
    let mut output = String::with_capacity(text.len());
    let mut rest = text;

    while let Some(start) = rest.find(|c: char| is_word_char(c) || c == '?') {
        let (before, tail) = rest.split_at(start);
        output.push_str(before);

        let is_query = tail.starts_with('?') && tail.contains('=') && !tail.starts_with("? ");
        let is_delimiter =
            |c: char| if is_query { c.is_whitespace() || c == '"' } else { !is_word_char(c) };
        let end = tail.find(is_delimiter).unwrap_or(tail.len());
        // A `?` that ends a sentence is itself a delimiter. Consume it so that the loop advances.
        let end = if end == 0 { 1 } else { end };
        let (word, after) = tail.split_at(end);

        if is_query || looks_random(word) {
            output.push_str(REDACTED);
        } else {
            output.push_str(word);
        }
        rest = after;
    }

    output.push_str(rest);
    if output == text { Cow::Borrowed(text) } else { Cow::Owned(output) }
}

/// Returns `true` if `word` has a long part that mixes digits with lowercase and uppercase letters.
/// Keys and tokens have such parts, but names, timestamps and paths do not.
fn looks_random(word: &str) -> bool {
    word.split(['/', '-', '_', '%', '=']).any(|part| {
        let has_char = |predicate: fn(&char) -> bool| part.chars().any(|c| predicate(&c));
        part.len() >= MIN_CREDENTIAL_LEN
            && has_char(char::is_ascii_lowercase)
            && has_char(char::is_ascii_uppercase)
            && has_char(char::is_ascii_digit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGE_IDENTITY: &str =
        "AGE-SECRET-KEY-1QQPZRY9X8GF2TVDW0S3JN54KHCE6MUA7LQQPZRY9X8GF2TVDW0S3JN54K";

    #[test]
    fn keys_are_redacted_by_their_format() {
        let minisign = format!("RWRTY0Iy{}", "aB3/".repeat(51));
        let pem = "-----BEGIN EC PRIVATE KEY-----\nMHcCAQEE\n-----END EC PRIVATE KEY-----";
        let plugin = "AGE-PLUGIN-YUBIKEY-1QQPZRY9X8GF2TVDW0S3JN54KHCE6MUA7L";

        for (text, expected) in [
            (format!("cannot read {AGE_IDENTITY}: no"), "cannot read AGE-SECRET-KEY-…: no"),
            (format!("{AGE_IDENTITY}\n{AGE_IDENTITY}"), "AGE-SECRET-KEY-…\nAGE-SECRET-KEY-…"),
            (AGE_IDENTITY.to_lowercase(), "age-secret-key-…"),
            (format!("/opt/{plugin}"), "/opt/AGE-PLUGIN-…"),
            (format!("{minisign}: no such file"), "…: no such file"),
            (format!("x {pem} y"), "x -----BEGIN EC PRIVATE KEY-----… y"),
            (pem.replace('\n', "\\n"), "-----BEGIN EC PRIVATE KEY-----…"),
            ("{\"a\":\"-----BEGIN PRIVATE KEY-----MII\",\"b\":1}".to_owned(), {
                "{\"a\":\"-----BEGIN PRIVATE KEY-----…\",\"b\":1}"
            }),
            ("key AKIAIOSFODNN7EXAMPLE.".to_owned(), "key …."),
            ("https://root:hush@h:1/x is bad".to_owned(), "https://…@h:1/x is bad"),
            ("GET http://h/m?a=1&Token=hush&b=2 failed".to_owned(), {
                "GET http://h/m?a=1&Token=…&b=2 failed"
            }),
        ] {
            assert_eq!(hide(&text), expected);
            assert_eq!(hide(&hide(&text)), expected, "once is enough");
        }

        for text in [
            "a line of it is not an age identity (AGE-SECRET-KEY-…)",
            "age1qqpzry9x8gf2tvdw0s3jn54khce6mua7lqqpzry9x8gf2tvdw0s3jn54khce6mua7l",
            "RWQf6LRCGA9i53mlYecO4IzT51TGPpvWucNSCh1CBM0QTaLn73Y7GFO3",
            "unix:///run/etcd@main/c.sock:0",
            "configmap/backstage-plugin-catalog-backend-config",
            "secret/storage-secret-key-of-the-production-cluster",
            "default/images/20261122T070000Z-r00000000000000012345-1a2b3c4d.db.zst",
        ] {
            assert!(matches!(hide(text), Cow::Borrowed(_)), "{text}");
        }
    }

    #[test]
    fn private_keys_are_told_from_names_that_contain_one() {
        let minisign = format!("untrusted comment: x\nRWQAAEIy{}", "aB3/".repeat(51));
        let pem = "-----BEGIN EC PRIVATE KEY-----\nMHcCAQEE";
        for text in [AGE_IDENTITY, &format!("--flag={AGE_IDENTITY}"), &minisign, pem] {
            assert!(has_private_key(text), "{text}");
        }
        for text in [&format!("/app/{AGE_IDENTITY}"), "age-plugin-yubikey-for-the-operators", ""] {
            assert!(!has_private_key(text), "{text}");
        }
    }

    #[test]
    fn registered_secrets_are_redacted_unless_short_or_ordinary_words() {
        remember("pass-word-1234\nsec\"ond-line-5\n");
        remember("kubernetes");
        remember("short1");

        for (text, expected) in [
            ("\"pass-word-1234\" is no file", "\"…\" is no file"),
            ("x=pass-word-1234,pass-word-1234", "x=…,…"),
            ("error=\"sec\\\"ond-line-5\"", "error=\"…\""),
            ("kubernetes short1", "kubernetes short1"),
        ] {
            assert_eq!(hide(text), expected);
        }
    }

    #[test]
    fn random_strings_and_queries_in_storage_responses_are_redacted() {
        let token = "FwoGZXIvYXdzEBYaDKq4x2bQ7mXb9CzP1iLGAc0example==";
        let cases = [
            (format!("The token {token} is bad"), "The token … is bad".to_owned()),
            ("key AKIAIOSFODNN7EXAMPLE".to_owned(), "key …".to_owned()),
            (
                "GET http://h/c/etcdr.json?sv=1&sig=aB%2B9 in 3ms".to_owned(),
                "GET http://h/c/etcdr.json… in 3ms".to_owned(),
            ),
            ("what is that? nothing".to_owned(), "what is that? nothing".to_owned()),
            (
                "default/images/20261122T070000Z-r00000000000000012345-1a2b3c4d.db.zst".to_owned(),
                "default/images/20261122T070000Z-r00000000000000012345-1a2b3c4d.db.zst".to_owned(),
            ),
            ("is it?".to_owned(), "is it?".to_owned()),
        ];

        for (text, expected) in cases {
            assert_eq!(hide_in_answer(&text), expected);
        }
    }
}
