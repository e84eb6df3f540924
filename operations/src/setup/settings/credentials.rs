//! The file of a store's credentials, as people and tools write it: `NAME=value` lines, `NAME:
//! value`, or a profile as in `~/.aws/credentials`. What sets nothing is an error with its line: a
//! line that was passed over would let other credentials be used.

use std::collections::BTreeMap;
use std::str::Lines;

/// Why a file of credentials cannot be used. Nothing of the file is repeated but names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub(super) struct BadAssignment {
    /// The line, from 1.
    line: usize,
    /// What is wrong with it.
    reason: String,
}

/// What a store's variables begin with.
const STORES: [&str; 3] = ["AWS_", "GOOGLE_", "AZURE_"];

/// Keys of a profile of AWS' tools that are variables of another name.
const PROFILE_KEYS: [(&str, &str); 2] =
    [("REGION", "AWS_REGION"), ("ENDPOINT_URL", "AWS_ENDPOINT_URL")];

/// Keys of such a profile that lead to credentials elsewhere.
const ELSEWHERE: [&str; 6] = [
    "CREDENTIAL_PROCESS",
    "CREDENTIAL_SOURCE",
    "ROLE_ARN",
    "SOURCE_PROFILE",
    "SSO_SESSION",
    "SSO_START_URL",
];

/// Reads the variables of a credentials file.
///
/// # Errors
/// The first line that cannot be used, and why.
pub(super) fn assignments(text: &str) -> Result<BTreeMap<String, String>, BadAssignment> {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
    let sections = text.lines().filter_map(section);
    let chosen = match sections.collect::<Vec<_>>().as_slice() {
        [] => None,
        [one] => Some((*one).to_owned()),
        several if several.contains(&"default") => Some("default".to_owned()),
        several => {
            let reason =
                format!("found the profiles {}, but none is named `default`", several.join(", "));
            let line = text.lines().position(|line| section(line).is_some());
            return Err(BadAssignment { line: line.unwrap_or(0) + 1, reason });
        }
    };
    let mut reader = Parser { lines: text.lines(), line: 0, variables: BTreeMap::new() };
    let mut is_read = true;
    while let Some(line) = reader.next() {
        match section(line) {
            Some(name) => is_read = Some(name) == chosen.as_deref(),
            None if is_read => reader.read(line, chosen.is_some())?,
            None => {}
        }
    }
    let Parser { variables, .. } = reader;
    let is_of_store = |name: &String| STORES.iter().any(|store| name.starts_with(store));
    if variables.is_empty() || variables.keys().any(is_of_store) {
        return Ok(variables);
    }
    let names: Vec<_> = variables.into_keys().collect();
    let names = names.join(", ");
    let reason = format!(
        "the file sets {names}, but does not set any storage variable such as AWS_ACCESS_KEY_ID"
    );
    Err(BadAssignment { line: 1, reason })
}

/// The name of a profile: `[default]`, `[profile backup]`.
fn section(line: &str) -> Option<&str> {
    let name = line.trim().strip_prefix('[')?.strip_suffix(']')?.trim();
    Some(name.strip_prefix("profile ").unwrap_or(name).trim())
}

struct Parser<'a> {
    lines: Lines<'a>,
    /// Number of the last line that was read.
    line: usize,
    variables: BTreeMap<String, String>,
}

impl<'a> Parser<'a> {
    fn next(&mut self) -> Option<&'a str> {
        self.line += 1;
        self.lines.next()
    }

    fn bad(&self, reason: impl Into<String>) -> BadAssignment {
        BadAssignment { line: self.line, reason: reason.into() }
    }

    fn read(&mut self, line: &str, in_profile: bool) -> Result<(), BadAssignment> {
        let line = line.trim();
        // What a shell does with such a line sets nothing.
        let sets_nothing = line.is_empty()
            || line.starts_with(['#', ';'])
            || ["set -", "set +", "umask "].iter().any(|begin| line.starts_with(begin));
        if sets_nothing {
            return Ok(());
        }
        let exported = line.strip_prefix("export ");
        let line = exported.unwrap_or(line).trim_start();
        let is_name = |text: &str| {
            let part = |c: char| c.is_ascii_alphanumeric() || c == '_';
            !text.is_empty()
                && text.chars().all(part)
                && !text.starts_with(|c: char| c.is_ascii_digit())
        };
        if exported.is_some() && line.split_whitespace().all(is_name) {
            return Ok(());
        }
        let parts = line.split_once(['=', ':']).map(|(name, value)| (name.trim(), value.trim()));
        let Some((name, value)) = parts.filter(|(name, _)| is_name(name)) else {
            return Err(self.bad("expected NAME=value or a comment"));
        };
        let name = name.to_ascii_uppercase();
        if in_profile && ELSEWHERE.contains(&name.as_str()) {
            return Err(self.bad(format!(
                "{name} is not supported; run `aws configure export-credentials --format env` to \
                 get the resulting credentials"
            )));
        }
        let renamed = PROFILE_KEYS.iter().find(|(key, _)| in_profile && *key == name);
        let name = renamed.map_or(name, |(_, name)| (*name).to_owned());
        let value = self.value(&name, value)?;
        self.variables.insert(name, value);
        Ok(())
    }

    /// A value without its quotes, or without the comment after it. One in quotes may have several
    /// lines, as a key in JSON has.
    fn value(&mut self, name: &str, text: &str) -> Result<String, BadAssignment> {
        let Some(quote) = text.chars().next().filter(|first| ['"', '\''].contains(first)) else {
            let end = [" #", "\t#"].iter().filter_map(|mark| text.find(mark)).min();
            return Ok(text.get(..end.unwrap_or(text.len())).unwrap_or(text).trim().to_owned());
        };
        let begun = self.line;
        let mut value = text.get(1..).unwrap_or_default().to_owned();
        loop {
            if let Some((inside, after)) = value.rsplit_once(quote)
                && (after.trim().is_empty() || after.trim_start().starts_with(['#', ';']))
            {
                return Ok(inside.to_owned());
            }
            let Some(next) = self.next() else {
                let reason = format!("the value of {name} has no closing quote");
                return Err(BadAssignment { line: begun, reason });
            };
            value.push('\n');
            value.push_str(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_read_in_each_form_that_tools_write() {
        for text in [
            "AWS_ACCESS_KEY_ID=AK\nAWS_SECRET_ACCESS_KEY=s=e/c+r\n",
            "# comment\nexport AWS_ACCESS_KEY_ID=AK\n\nAWS_SECRET_ACCESS_KEY='s=e/c+r'\n",
            "\u{feff}AWS_ACCESS_KEY_ID=AK\r\nAWS_SECRET_ACCESS_KEY=\"s=e/c+r\"\r\n",
            "AWS_ACCESS_KEY_ID=AK\rAWS_SECRET_ACCESS_KEY=s=e/c+r\r",
            "AWS_ACCESS_KEY_ID: AK\nAWS_SECRET_ACCESS_KEY: s=e/c+r # of the agent",
            "set -a\nAWS_ACCESS_KEY_ID=AK\nAWS_SECRET_ACCESS_KEY=s=e/c+r\nset +a\n\
             export AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY",
            "[default]\naws_access_key_id = AK\naws_secret_access_key = s=e/c+r\n",
            "[profile backup]\naws_access_key_id=AK\naws_secret_access_key=s=e/c+r",
            "[other]\naws_access_key_id = X\n[default]\naws_access_key_id = AK\n\
             aws_secret_access_key = s=e/c+r\n[third]\naws_access_key_id = Y\n",
        ] {
            let all = assignments(text).unwrap();
            let want = [("AWS_ACCESS_KEY_ID", "AK"), ("AWS_SECRET_ACCESS_KEY", "s=e/c+r")];
            assert_eq!(all, want.map(|(name, value)| (name.into(), value.into())).into(), "{text}");
        }
        assert_eq!(assignments("# AWS_REGION=x\n"), Ok(BTreeMap::new()));
        let profile = "[default]\naws_access_key_id = a\nregion = eu\noutput = json\n";
        assert_eq!(assignments(profile).unwrap()["AWS_REGION"], "eu");
        let json = "GOOGLE_SERVICE_ACCOUNT_KEY='{\n \"a\": \"b\"\n}'\nAWS_REGION=x\n";
        let all = assignments(json).unwrap();
        assert_eq!(all["GOOGLE_SERVICE_ACCOUNT_KEY"], "{\n \"a\": \"b\"\n}");
        assert_eq!(all["AWS_REGION"], "x");
    }

    #[test]
    fn a_line_that_sets_nothing_is_named_and_not_repeated() {
        for (text, line, says) in [
            ("AWS_REGION=x\nhunter2\n", 2, "expected NAME=value"),
            ("AWS_REGION=x\n{\"AccessKeyId\": \"hunter2\"}\n", 2, "expected NAME=value"),
            ("AWS_SECRET_ACCESS_KEY='hunter2\n", 1, "no closing quote"),
            ("access_key=hunter2\n", 1, "sets ACCESS_KEY, but does not set any storage variable"),
            ("[a]\naws_access_key_id=hunter2\n[b]\n", 1, "none is named `default`"),
            ("[default]\nrole_arn = hunter2\n", 2, "ROLE_ARN is not supported"),
        ] {
            let error = assignments(text).unwrap_err();
            assert_eq!(error.line, line, "{text}");
            assert!(error.reason.contains(says), "{text}: {error}");
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
    }
}
