//! The one filter that texts pass before they are shown, stored or sent, so that no error repeats a
//! secret.
//!
//! It knows secrets by their form (age identities, minisign and PEM keys, access keys, what stands
//! before the `@` of an address and in its query), and those that this process was given. Whoever
//! reads a password, a token or a secret address says it to [`remember`]. The list belongs to the
//! process, because a line of its log may hold a secret of any part of it.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::{PoisonError, RwLock};

/// What stands in the place of a secret.
const HIDDEN: &str = "…";

/// Secrets that this process was given.
static KNOWN: RwLock<BTreeSet<String>> = RwLock::new(BTreeSet::new());

/// Least length of a secret that is searched for: a shorter one would be found in other words.
const MIN_KNOWN: usize = 8;
/// A run of characters as long as this that looks random may be a credential.
const MIN_SECRET: usize = 20;
/// Least length of an access key of AWS.
const MIN_KEY_ID: usize = 16;
/// How minisign's secret keys begin in base64: algorithm, with or without a passphrase, checksum.
const MINISIGN: [&str; 2] = ["RWRTY0Iy", "RWQAAEIy"];

/// Hides this secret from now on, in each form in which texts hold it. One that could be an
/// ordinary word is not searched for: it would be missed in each sentence that has the word.
pub fn remember(secret: &str) {
    let mut known = KNOWN.write().unwrap_or_else(PoisonError::into_inner);
    for line in secret.lines().map(str::trim) {
        let is_word = line.chars().all(|c| c.is_ascii_lowercase() || c == '-' || c == '_');
        if line.len() < MIN_KNOWN || is_word || known.contains(line) {
            continue;
        }
        // As logs and JSON quote it, and as HTML does.
        let quoted = line.escape_debug().to_string();
        let html = line.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        let html = html.replace('"', "&quot;").replace('\'', "&#39;");
        known.extend([line.to_owned(), quoted, html]);
    }
}

/// A text for people, without secrets.
#[must_use]
pub fn hide(text: &str) -> Cow<'_, str> {
    by_form(by_value(text, |_, _| true))
}

/// The same for a document in JSON. A string that is a known secret as a whole is a name that is
/// spelled alike, and stays: others find the document by it.
#[must_use]
pub fn hide_in_json(json: &str) -> Cow<'_, str> {
    by_form(by_value(json, |before, after| {
        let begins = before.ends_with('"') && !before.ends_with("\\\"");
        !(begins && after.starts_with('"'))
    }))
}

/// A text that a store or its library wrote, who may repeat any credential: without whatever looks
/// like one, and without the queries of addresses, which may be signed.
#[must_use]
pub fn hide_in_answer(text: &str) -> Cow<'_, str> {
    map(hide(text), without_random)
}

fn map<'a>(text: Cow<'a, str>, change: impl Fn(&str) -> Cow<'_, str>) -> Cow<'a, str> {
    match text {
        Cow::Borrowed(text) => change(text),
        Cow::Owned(text) => Cow::Owned(change(&text).into_owned()),
    }
}

/// Without the secrets of this process, where `counts` says so of what is around one.
fn by_value(text: &str, counts: impl Fn(&str, &str) -> bool) -> Cow<'_, str> {
    let known = KNOWN.read().unwrap_or_else(PoisonError::into_inner);
    let mut found: Vec<&String> = known.iter().filter(|one| text.contains(one.as_str())).collect();
    // One may be a part of another.
    found.sort_by_key(|one| std::cmp::Reverse(one.len()));
    found.into_iter().fold(Cow::Borrowed(text), |text, secret| {
        let mut clean = String::with_capacity(text.len());
        let mut rest = &*text;
        while let Some((before, after)) = rest.split_once(secret.as_str()) {
            clean.push_str(before);
            clean.push_str(if counts(&clean, after) { HIDDEN } else { secret });
            rest = after;
        }
        clean.push_str(rest);
        Cow::Owned(clean)
    })
}

fn by_form(text: Cow<'_, str>) -> Cow<'_, str> {
    let text = map(map(text, without_pem), |text| {
        words(text, |c| c.is_ascii_alphanumeric() || "+/=-_".contains(c), shown_of_key)
    });
    map(text, |text| {
        words(text, |c| !c.is_whitespace() && !"\"'`<>#".contains(c), shown_of_address)
    })
}

/// Without the content of PEM blocks that are private keys, whether their lines are real or written
/// as `\n`.
fn without_pem(text: &str) -> Cow<'_, str> {
    const MARK: &str = "PRIVATE KEY-----";
    if !text.contains(MARK) {
        return Cow::Borrowed(text);
    }
    let (mut clean, mut rest) = (String::with_capacity(text.len()), text);
    while let Some((before, key)) = rest.split_once(MARK) {
        if key.starts_with(HIDDEN) {
            clean.extend([before, MARK]);
            rest = key;
            continue;
        }
        // One that was cut ends with the string that it is in.
        let end = key.find(MARK).map(|at| at + MARK.len()).or_else(|| key.find('"'));
        clean.extend([before, MARK, HIDDEN]);
        rest = end.and_then(|end| key.get(end..)).unwrap_or_default();
    }
    clean.push_str(rest);
    Cow::Owned(clean)
}

/// The text with each run of characters that are `part` of one as `shown` gives it.
fn words(
    text: &str,
    part: impl Fn(char) -> bool + Copy,
    shown: impl Fn(&str) -> Option<String>,
) -> Cow<'_, str> {
    let (mut clean, mut rest) = (String::new(), text);
    while let Some(start) = rest.find(part) {
        let (before, from) = rest.split_at(start);
        let (word, after) = from.split_at(from.find(|c| !part(c)).unwrap_or(from.len()));
        clean.push_str(before);
        match shown(word) {
            Some(shown) => clean.push_str(&shown),
            None => clean.push_str(word),
        }
        rest = after;
    }
    clean.push_str(rest);
    if clean == text { Cow::Borrowed(text) } else { Cow::Owned(clean) }
}

/// What is shown of a word that is a key by its form, or ends with one; `None` for others.
fn shown_of_key(word: &str) -> Option<String> {
    let until = |end: usize| Some(format!("{}{HIDDEN}", word.get(..end)?));
    let upper = word.to_ascii_uppercase();
    for begin in ["AGE-SECRET-KEY-", "AGE-PLUGIN-"] {
        // A shorter one is how such keys are spoken of.
        let end = upper.find(begin).map(|at| at + begin.len());
        if let Some(end) = end.filter(|end| word.len() >= end + MIN_SECRET) {
            return until(end);
        }
    }
    if let Some(at) = MINISIGN.iter().find_map(|begin| word.find(begin)) {
        return until(at);
    }
    for begin in ["AKIA", "ASIA"] {
        let is_part = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit();
        if let Some(at) = word.find(begin)
            && word.get(at..)?.chars().take_while(|c| is_part(*c)).count() >= MIN_KEY_ID
        {
            return until(at);
        }
    }
    None
}

/// What is shown of an address with a password or a token: `https://…@host/path?token=…`.
fn shown_of_address(word: &str) -> Option<String> {
    let (scheme, rest) = word.split_once("://")?;
    let (place, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
    let (authority, path) = place.split_at(place.find('/').unwrap_or(place.len()));
    let host = match authority.rsplit_once('@') {
        Some((user, host)) if user.contains(':') => format!("{HIDDEN}@{host}"),
        _ => authority.to_owned(),
    };
    let names = ["token", "sig", "secret", "pass", "key", "cred"];
    let shown_of_pair = |pair: &str| match pair.split_once('=') {
        Some((name, _)) if names.iter().any(|part| name.to_ascii_lowercase().contains(part)) => {
            format!("{name}={HIDDEN}")
        }
        _ => pair.to_owned(),
    };
    let query: Vec<_> = query.split('&').map(shown_of_pair).collect();
    let shown = format!("{scheme}://{host}{path}{}", query.join("&"));
    (shown != word).then_some(shown)
}

/// A text in which runs of characters that look random are left out, and what follows the `?` of an
/// address.
fn without_random(text: &str) -> Cow<'_, str> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || "+/=_-%".contains(c);
    let mut clean = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| is_part(c) || c == '?') {
        let (before, from) = rest.split_at(start);
        clean.push_str(before);
        let query = from.starts_with('?') && from.contains('=') && !from.starts_with("? ");
        let ends = |c: char| if query { c.is_whitespace() || c == '"' } else { !is_part(c) };
        let end = from.find(ends).unwrap_or(from.len());
        // A `?` that ends a sentence.
        let end = if end == 0 { 1 } else { end };
        let (run, after) = from.split_at(end);
        if query || is_random(run) {
            clean.push_str(HIDDEN);
        } else {
            clean.push_str(run);
        }
        rest = after;
    }
    clean.push_str(rest);
    if clean == text { Cow::Borrowed(text) } else { Cow::Owned(clean) }
}

/// Keys and tokens mix digits with letters of both cases; names, times and paths do not for long.
fn is_random(run: &str) -> bool {
    run.split(['/', '-', '_', '%', '=']).any(|part| {
        let has = |test: fn(&char) -> bool| part.chars().any(|c| test(&c));
        part.len() >= MIN_SECRET
            && has(char::is_ascii_lowercase)
            && has(char::is_ascii_uppercase)
            && has(char::is_ascii_digit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGE: &str = "AGE-SECRET-KEY-1QQPZRY9X8GF2TVDW0S3JN54KHCE6MUA7LQQPZRY9X8GF2TVDW0S3JN54K";

    #[test]
    fn keys_are_known_by_their_form() {
        let minisign = format!("RWRTY0Iy{}", "aB3/".repeat(51));
        let pem = "-----BEGIN EC PRIVATE KEY-----\nMHcCAQEE\n-----END EC PRIVATE KEY-----";
        let plugin = "AGE-PLUGIN-YUBIKEY-1QQPZRY9X8GF2TVDW0S3JN54KHCE6MUA7L";
        for (text, want) in [
            (format!("cannot read {AGE}: no"), "cannot read AGE-SECRET-KEY-…: no"),
            (format!("{AGE}\n{AGE}"), "AGE-SECRET-KEY-…\nAGE-SECRET-KEY-…"),
            (AGE.to_lowercase(), "age-secret-key-…"),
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
            assert_eq!(hide(&text), want);
            assert_eq!(hide(&hide(&text)), want, "once is enough");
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
    fn what_was_remembered_is_hidden_and_ordinary_words_are_not() {
        remember("pass-word-1234\nsec\"ond-line-5\n");
        remember("kubernetes");
        remember("short1");
        for (text, want) in [
            ("\"pass-word-1234\" is no file", "\"…\" is no file"),
            ("x=pass-word-1234,pass-word-1234", "x=…,…"),
            ("error=\"sec\\\"ond-line-5\"", "error=\"…\""),
            ("kubernetes short1", "kubernetes short1"),
        ] {
            assert_eq!(hide(text), want);
        }
        let json = r#"{"cluster":"pass-word-1234","error":"\"pass-word-1234\" is bad"}"#;
        assert_eq!(hide_in_json(json), r#"{"cluster":"pass-word-1234","error":"\"…\" is bad"}"#);
    }

    #[test]
    fn what_looks_random_in_an_answer_is_not_repeated() {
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
        for (text, want) in cases {
            assert_eq!(hide_in_answer(&text), want);
        }
    }
}
