//! Redacts secrets from text before it is displayed, stored or sent, so that no error leaks one.
//!
//! Some secrets are recognized by their format: age identities, minisign and PEM keys, access keys,
//! and credentials in the user info or query of a URL. Others are recognized by their value: code
//! that reads a password, a token or a secret URL registers it with [`remember`]. The registry is
//! global, because a log line may contain a secret from any part of the process.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::{PoisonError, RwLock};

/// The placeholder that replaces a secret.
const REDACTED: &str = "…";

/// The secrets that were registered with [`remember`], including their escaped forms.
static REGISTERED_SECRETS: RwLock<BTreeSet<String>> = RwLock::new(BTreeSet::new());

/// The minimum length of a registered secret. A shorter one would also match inside other words.
const MIN_REGISTERED_SECRET_LEN: usize = 8;
/// The minimum length at which a random-looking string is treated as a credential.
const MIN_CREDENTIAL_LEN: usize = 20;
/// The minimum length of an AWS access key ID.
const MIN_AWS_KEY_ID_LEN: usize = 16;
/// The base64 prefixes of minisign secret keys, with and without a passphrase. They encode the
/// signature, key derivation and checksum algorithms.
const MINISIGN_KEY_PREFIXES: [&str; 2] = ["RWRTY0Iy", "RWQAAEIy"];

/// Registers each line of `secret` for redaction, both verbatim and in its escaped forms.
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

        // Also register the escaped forms that appear in logs, JSON and HTML.
        let quoted = line.escape_debug().to_string();
        let html = line.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        let html = html.replace('"', "&quot;").replace('\'', "&#39;");
        registered.extend([line.to_owned(), quoted, html]);
    }
}

/// Redacts secrets from human-readable text.
#[must_use]
pub fn hide(text: &str) -> Cow<'_, str> {
    redact_recognizable_secrets(redact_registered_secrets(text, |_, _| true))
}

/// Redacts secrets from a JSON document.
///
/// A JSON string that exactly equals a registered secret is kept. Such a string is a name that
/// happens to match the secret, and other programs need it to identify the document.
#[must_use]
pub fn hide_in_json(json: &str) -> Cow<'_, str> {
    redact_recognizable_secrets(redact_registered_secrets(json, |before, after| {
        let starts_string = before.ends_with('"') && !before.ends_with("\\\"");
        !(starts_string && after.starts_with('"'))
    }))
}

/// Redacts secrets from a message written by a storage backend or its client library.
///
/// Such a message may echo any credential. In addition to what [`hide`] redacts, this function
/// therefore redacts random-looking strings, and URL queries, which may contain a signature.
#[must_use]
pub fn hide_in_answer(text: &str) -> Cow<'_, str> {
    map_cow(hide(text), redact_random_strings_and_queries)
}

/// Applies `transform` to `text`. Borrowed text stays borrowed if `transform` does not change it.
fn map_cow<'a>(text: Cow<'a, str>, transform: impl Fn(&str) -> Cow<'_, str>) -> Cow<'a, str> {
    match text {
        Cow::Borrowed(text) => transform(text),
        Cow::Owned(text) => Cow::Owned(transform(&text).into_owned()),
    }
}

/// Redacts each occurrence of a registered secret for which `should_redact` returns `true`, given
/// the text before and after the occurrence.
fn redact_registered_secrets(
    text: &str,
    should_redact: impl Fn(&str, &str) -> bool,
) -> Cow<'_, str> {
    let registered = REGISTERED_SECRETS.read().unwrap_or_else(PoisonError::into_inner);
    let mut secrets: Vec<&String> =
        registered.iter().filter(|secret| text.contains(secret.as_str())).collect();
    // Redact the longest secrets first, because one secret may contain another.
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));

    secrets.into_iter().fold(Cow::Borrowed(text), |text, secret| {
        let mut output = String::with_capacity(text.len());
        let mut rest = &*text;
        while let Some((before, after)) = rest.split_once(secret.as_str()) {
            output.push_str(before);
            output.push_str(if should_redact(&output, after) { REDACTED } else { secret });
            rest = after;
        }
        output.push_str(rest);
        Cow::Owned(output)
    })
}

/// Redacts the secrets that have a recognizable format: keys, and credentials in URLs.
fn redact_recognizable_secrets(text: Cow<'_, str>) -> Cow<'_, str> {
    let is_key_char = |c: char| c.is_ascii_alphanumeric() || "+/=-_".contains(c);
    let is_url_char = |c: char| !c.is_whitespace() && !"\"'`<>#".contains(c);

    let text = map_cow(text, redact_pem_keys);
    let text = map_cow(text, |text| replace_words(text, is_key_char, redact_secret_key));
    map_cow(text, |text| replace_words(text, is_url_char, redact_url_credentials))
}

/// Redacts the body of each PEM private key, whether its line breaks are real or escaped as `\n`.
fn redact_pem_keys(text: &str) -> Cow<'_, str> {
    const PEM_MARKER: &str = "PRIVATE KEY-----";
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

/// Returns the redacted form of a word that is or ends with an age, minisign or AWS key. Returns
/// `None` for any other word.
fn redact_secret_key(word: &str) -> Option<String> {
    let redact_from = |index: usize| Some(format!("{}{REDACTED}", word.get(..index)?));

    let uppercase = word.to_ascii_uppercase();
    for prefix in ["AGE-SECRET-KEY-", "AGE-PLUGIN-"] {
        // A prefix that is followed by only a few characters is a mention of the format, not a key.
        let prefix_end = uppercase.find(prefix).map(|start| start + prefix.len());
        if let Some(prefix_end) = prefix_end.filter(|end| word.len() >= end + MIN_CREDENTIAL_LEN) {
            return redact_from(prefix_end);
        }
    }

    if let Some(start) = MINISIGN_KEY_PREFIXES.iter().find_map(|prefix| word.find(prefix)) {
        return redact_from(start);
    }

    for prefix in ["AKIA", "ASIA"] {
        let is_id_char = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit();
        if let Some(start) = word.find(prefix)
            && word.get(start..)?.chars().take_while(|c| is_id_char(*c)).count()
                >= MIN_AWS_KEY_ID_LEN
        {
            return redact_from(start);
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
            "default/images/20261122T070000Z-r00000000000000012345-1a2b3c4d.db.zst",
        ] {
            assert!(matches!(hide(text), Cow::Borrowed(_)), "{text}");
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

        let json = r#"{"cluster":"pass-word-1234","error":"\"pass-word-1234\" is bad"}"#;
        assert_eq!(hide_in_json(json), r#"{"cluster":"pass-word-1234","error":"\"…\" is bad"}"#);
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
