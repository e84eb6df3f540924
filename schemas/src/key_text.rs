//! Decodes the contents of key, certificate, password and credentials files.
//!
//! These files pass through editors, password managers and Windows shells, which add invisible
//! characters and change the encoding. Every reader of such a file uses this module.

use std::borrow::Cow;
use std::io;

use encoding_rs::UTF_8;

const BYTE_ORDER_MARK: char = '\u{feff}';
const ZERO_WIDTH_SPACE: char = '\u{200b}';

/// Returns the lines of a key or certificate file without surrounding spaces, invisible characters
/// and blank lines. Each line ends with `\n`. Invalid bytes become U+FFFD.
#[must_use]
pub fn key(bytes: &[u8]) -> String {
    let text = lines(bytes);
    text.split_inclusive('\n').filter(|line| *line != "\n").collect()
}

/// Returns the lines of a file like [`key`], but keeps blank lines, so that line numbers stay
/// correct.
#[must_use]
pub fn lines(bytes: &[u8]) -> String {
    let is_padding = |c: char| c.is_whitespace() || matches!(c, BYTE_ORDER_MARK | ZERO_WIDTH_SPACE);
    let text = UTF_8.decode(bytes).0.replace("\r\n", "\n").replace('\r', "\n");
    text.lines().flat_map(|line| [line.trim_matches(is_padding), "\n"]).collect()
}

/// Returns the password in a file: its first line, without a byte order mark or trailing
/// whitespace. Leading spaces are part of the password.
///
/// # Errors
/// Fails if the file is not text.
pub fn password(bytes: &[u8]) -> io::Result<String> {
    let text = decode_strictly(bytes)?;
    let line = text.trim_start_matches(BYTE_ORDER_MARK).split(['\n', '\r']).next();
    Ok(line.unwrap_or_default().trim_end().to_owned())
}

/// Returns the passphrase in a file: every character of its first line, including a UTF-8 byte
/// order mark. Removing any of them would make existing encrypted files unreadable.
///
/// # Errors
/// Fails if the file is not text.
pub fn passphrase(bytes: &[u8]) -> io::Result<String> {
    let text = decode_strictly(bytes)?;
    let line = text.lines().next().unwrap_or_default();
    if bytes.starts_with("\u{feff}".as_bytes()) {
        return Ok(format!("{BYTE_ORDER_MARK}{line}"));
    }
    Ok(line.to_owned())
}

/// Decodes UTF-8, or the UTF-16 with a byte order mark that `>` writes in Windows PowerShell.
fn decode_strictly(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    let (text, _, has_errors) = UTF_8.decode(bytes);
    if has_errors {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the file is not UTF-8 or UTF-16"));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn edited_key_equals_the_clean_one() {
        let cases: [&[u8]; 9] = [
            b"# a b\nKEY\n",
            b"# a b\nKEY",
            b"# a b\r\nKEY\r\n",
            b"# a b\rKEY\r",
            b"\n \n\t# a b  \n\n  KEY\t\n\n",
            "\u{feff}# a b\n\u{feff}KEY\n".as_bytes(),
            "\u{a0}# a b\nKEY\u{a0}\u{200b}\n".as_bytes(),
            &utf16("# a b\r\nKEY\r\n", u16::to_le_bytes),
            &utf16("# a b\nKEY\n", u16::to_be_bytes),
        ];
        for bytes in cases {
            assert_eq!(key(bytes), "# a b\nKEY\n", "{bytes:?}");
        }
        assert_eq!(lines(b"a \r\n\r\nb"), "a\n\nb\n");
        assert_eq!(key(b"# \xfc\nKEY"), "# \u{fffd}\nKEY\n");
        assert_eq!(key(b""), "");
    }

    #[test]
    fn passwords_keep_their_significant_characters() {
        let cases: [(&[u8], &str, &str); 6] = [
            (b"a b\nsecond\n", "a b", "a b"),
            (b" a \r\n", " a", " a "),
            ("\u{feff}a\n".as_bytes(), "a", "\u{feff}a"),
            ("\u{200b}a\u{200b}".as_bytes(), "\u{200b}a\u{200b}", "\u{200b}a\u{200b}"),
            (b"\na\n", "", ""),
            (&utf16("ü\r\n", u16::to_le_bytes), "ü", "ü"),
        ];
        for (bytes, expected_password, expected_passphrase) in cases {
            assert_eq!(password(bytes).unwrap(), expected_password, "{bytes:?}");
            assert_eq!(passphrase(bytes).unwrap(), expected_passphrase, "{bytes:?}");
        }

        // Latin-1, truncated UTF-16, and an unpaired surrogate.
        for bytes in [&b"\xfc"[..], b"\xff\xfea", b"\xff\xfe\x00\xd8"] {
            assert!(password(bytes).is_err() && passphrase(bytes).is_err(), "{bytes:?}");
        }
    }
}
