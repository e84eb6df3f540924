//! Parses the syntax of unit files, environment files and command lines, without side effects.
//!
//! The rules are those of systemd.syntax(7), systemd.exec(5) and systemd.service(5). A construct
//! that is not implemented is an error, because a misread setting could name the wrong directory.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

/// The variables of a process, by name.
pub(crate) type Environment = BTreeMap<String, String>;

/// The maximum length of a word after its variables have been replaced.
const MAX_EXPANDED_BYTES: usize = 1 << 20;

/// The characters that each end a line.
const LINE_ENDS: [char; 2] = ['\n', '\r'];

/// Returns the assignments in the `[Unit]`, `[Service]` and `[Mount]` sections, in order.
pub(super) fn parse_unit_file(text: &str) -> Vec<(String, String)> {
    let mut assignments = Vec::new();
    let mut is_relevant_section = false;
    let mut line = String::new();

    // A comment does not end a continued line.
    let lines = text.trim_start_matches('\u{feff}').lines().flat_map(|line| line.split(LINE_ENDS));
    let parts = lines.chain([""]).map(str::trim);
    for part in parts.filter(|part| !part.starts_with(['#', ';'])) {
        line.push_str(part);
        if part.chars().rev().take_while(|character| *character == '\\').count() % 2 == 1 {
            line.pop();
            line.push(' ');
            continue;
        }

        if line.starts_with('[') {
            is_relevant_section = ["[Unit]", "[Service]", "[Mount]"].contains(&line.as_str());
        } else if is_relevant_section && let Some((key, value)) = line.split_once('=') {
            assignments.push((key.trim().to_owned(), value.trim().to_owned()));
        }
        line.clear();
    }
    assignments
}

/// Returns the variables that an `EnvironmentFile=` assigns. Like systemd, this ignores invalid
/// lines, including those that start with `export`.
pub(crate) fn parse_environment_file(text: &str) -> Environment {
    let mut variables = Environment::new();
    let mut rest = text.chars().peekable();

    while let Some(first) = rest.find(|character| !character.is_whitespace()) {
        if matches!(first, '#' | ';') {
            rest.find(|character| LINE_ENDS.contains(character));
            continue;
        }

        let mut name = String::from(first);
        while let Some(next) = rest.next_if(|next| *next != '=' && !LINE_ENDS.contains(next)) {
            name.push(next);
        }
        if rest.next() == Some('=') {
            let value = read_environment_value(&mut rest);
            if name.trim_end().chars().all(is_variable_character) {
                variables.insert(name.trim_end().to_owned(), value);
            }
        }
    }
    variables
}

/// Reads a value up to the end of its line. Quotes are special only before any unquoted text.
fn read_environment_value(rest: &mut Peekable<Chars<'_>>) -> String {
    let mut value = String::new();
    loop {
        while rest.next_if(|next| matches!(next, ' ' | '\t')).is_some() {}
        let Some(quote) = rest.next_if(|next| matches!(next, '"' | '\'')) else { break };
        value += &read_quoted(rest, quote);
    }
    value + read_unquoted(rest).trim_end()
}

/// Reads the text up to the closing `quote`. Only double quotes have escape sequences.
fn read_quoted(rest: &mut Peekable<Chars<'_>>, quote: char) -> String {
    let mut text = String::new();
    while let Some(character) = rest.next() {
        if character == quote {
            break;
        }
        if quote != '"' || character != '\\' {
            text.push(character);
            continue;
        }

        match rest.next_if(|next| "\"\\`$\n".contains(*next)) {
            Some('\n') => {}
            Some(escaped) => text.push(escaped),
            None => text.push(character),
        }
    }
    text
}

/// Reads the text up to the end of the line, which a backslash continues.
fn read_unquoted(rest: &mut Peekable<Chars<'_>>) -> String {
    let mut text = String::new();
    while let Some(character) = rest.next() {
        if LINE_ENDS.contains(&character) {
            break;
        }
        if character != '\\' {
            text.push(character);
        } else if let Some(escaped) = rest.next()
            && !LINE_ENDS.contains(&escaped)
        {
            text.push(escaped);
        }
    }
    text
}

const fn is_variable_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// Splits text into words, and removes quotes and escapes.
pub fn split_words(text: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut rest = text.chars();

    while let Some(character) = rest.next() {
        match character {
            '\\' => word.get_or_insert_default().push(unescape(rest.next())?),
            _ if Some(character) == quote => quote = None,
            '"' | '\'' if quote.is_none() => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            _ if character.is_whitespace() && quote.is_none() => {
                if let Some(finished) = word.take() {
                    words.push(finished);
                }
            }
            _ => word.get_or_insert_default().push(character),
        }
    }

    if quote.is_some() {
        return Err("a quotation mark is not closed".to_owned());
    }
    if let Some(last) = word {
        words.push(last);
    }
    Ok(words)
}

/// Returns the meaning of the character after a backslash.
fn unescape(escaped: Option<char>) -> Result<char, String> {
    match escaped {
        Some(literal @ ('\\' | '"' | '\'')) => Ok(literal),
        Some('s') => Ok(' '),
        Some('t') => Ok('\t'),
        Some('n') => Ok('\n'),
        _ => Err("it uses an escape sequence that etcdr does not support".into()),
    }
}

/// Quotes a word so that `ExecStart=` passes it on unchanged.
pub(super) fn quote_word(word: &str) -> String {
    let escaped = word.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    format!("\"{}\"", escaped.replace('%', "%%").replace('$', "$$"))
}

/// Replaces the variables in the words of `ExecStart=`. `${NAME}` stays one word, whereas a word
/// that is only `$NAME` is split.
pub(super) fn expand_command(
    words: &[String],
    environment: &Environment,
) -> Result<Vec<String>, String> {
    let mut expanded = Vec::new();
    for word in words {
        if let Some(name) = word.strip_prefix('$')
            && name.chars().all(is_variable_character)
        {
            let Some(value) = environment.get(name) else { continue };
            expanded.extend(split_words(value)?);
        } else {
            expanded.push(expand_variables(word, environment, false)?);
        }
    }
    Ok(expanded)
}

/// Replaces `${NAME}`. A shell also replaces `$NAME`, and systemd replaces `$$` with `$`.
fn expand_variables(
    text: &str,
    environment: &Environment,
    is_shell: bool,
) -> Result<String, String> {
    let mut expanded = String::new();
    let mut rest = text;

    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        let (name, remainder) = match after.strip_prefix('{') {
            Some(braced) => braced.split_once('}').unwrap_or(("?", "")),
            None if is_shell => {
                let end = after.find(|character| !is_variable_character(character));
                after.split_at(end.unwrap_or(after.len()))
            }
            None => {
                expanded.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
                continue;
            }
        };

        let value = environment.get(name).map(String::as_str);
        // A shell defines variables of its own, such as HOSTNAME.
        let is_known = value.is_some() || !is_shell || name.starts_with("ETCD_");
        let is_plain = !is_shell || !value.unwrap_or_default().contains(['"', '\'', '\\']);
        if !is_known || !is_plain || !name.chars().all(is_variable_character) {
            return Err("its command line has a substitution that etcdr cannot evaluate".into());
        }
        expanded.push_str(value.unwrap_or_default());
        if expanded.len() > MAX_EXPANDED_BYTES {
            return Err("its command line is too long".to_owned());
        }
        rest = remainder;
    }
    Ok(expanded + rest)
}

/// Returns the words of the only command in the script of `sh -c`.
pub(super) fn parse_shell_command(
    script: &str,
    environment: &Environment,
) -> Result<Vec<String>, String> {
    // The Debian and RHEL packages use this prefix, which sets Go's default value.
    let script = script.trim().trim_start_matches("GOMAXPROCS=$(nproc)").trim_start();
    let script = script.strip_prefix("exec ").unwrap_or(script);

    let is_compound = script.contains(['`', ';', '&', '|', '<', '>', '(', '#', '~', '\\', '\n']);
    if is_compound || (script.contains('\'') && script.contains('$')) {
        return Err("it starts etcd through a shell script".to_owned());
    }
    split_words(&expand_variables(script, environment, true)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_files_are_read_as_systemd_reads_them() {
        let cases = [
            ("A=b c \n", Some("b c")),
            ("  A = \"b \" \r\n", Some("b ")),
            ("A='b\\\n$c'", Some("b\\\n$c")),
            ("A=\"b\\\nc\\\"\\d\"", Some("bc\"\\d")),
            ("A=b\\\nc", Some("bc")),
            ("A=b\"c\" # d", Some("b\"c\" # d")),
            ("A=1\nnonsense\nA=2", Some("2")),
            ("A=\nB=c", Some("")),
            ("#A=b\n;A=c", None),
            ("export A=b", None),
            ("B=c\rA=b\rC=d", Some("b")),
            ("# comment\rnonsense\rA='b'\rC=d", Some("b")),
            ("A=b\\\rc", Some("bc")),
        ];
        for (text, expected) in cases {
            let variables = parse_environment_file(text);
            assert_eq!(variables.get("A").map(String::as_str), expected, "{text:?}");
        }
    }

    #[test]
    fn unit_files_are_read_with_any_line_ends() {
        for end in ["\n", "\r\n", "\r"] {
            let text = ["[Service]", "# comment", "A=b\\", "c", ""].join(end);
            assert_eq!(parse_unit_file(&text), [("A".to_owned(), "b c".to_owned())], "{end:?}");
        }
    }

    #[test]
    fn quoted_words_are_read_back_unchanged() {
        for word in ["a b", "\"'\\", "%H", "$A", "${A}", "a\nb", ""] {
            let quoted = quote_word(word).replace("%%", "%");
            let words = expand_command(&split_words(&quoted).unwrap(), &Environment::new());
            assert_eq!(words.unwrap(), [word]);
        }
    }
}
