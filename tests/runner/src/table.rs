//! Reads and writes the table with the last passing commit of each long test and host scenario.

use std::{fmt, fs};

use anyhow::{Context as _, Result, bail, ensure};

use crate::git::Commit;

pub(crate) const PATH: &str = "tests/last-passed.txt";

/// The name of a test or a scenario.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TestId {
    /// A test executable, `kube`, `systemd` or `make`.
    pub(crate) suite: String,
    pub(crate) name: String,
}

#[derive(Debug, Clone)]
pub(crate) struct Pass {
    pub(crate) commit: Commit,
    pub(crate) seconds: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct Row {
    pub(crate) id: TestId,
    pub(crate) last_pass: Option<Pass>,
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    comments: Vec<String>,
    pub(crate) rows: Vec<Row>,
}

impl Table {
    pub(crate) fn read() -> Result<Self> {
        Self::parse(&fs::read_to_string(PATH).with_context(|| format!("cannot read {PATH}"))?)
    }

    pub(crate) fn write(&self) -> Result<()> {
        let staged = format!("{PATH}.new");
        let written = fs::write(&staged, self.to_string()).and_then(|()| fs::rename(&staged, PATH));
        written.with_context(|| format!("cannot write {PATH}"))
    }

    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut table = Self::default();
        for line in text.lines().filter(|line| !line.trim().is_empty()) {
            if line.starts_with('#') {
                table.comments.push(line.to_owned());
                continue;
            }
            let row =
                parse_row(line).with_context(|| format!("cannot parse {line:?} in {PATH}"))?;
            let is_new = table.rows.iter().all(|earlier| earlier.id != row.id);
            ensure!(is_new, "{PATH} has two rows for {}", row.id);
            table.rows.push(row);
        }
        Ok(table)
    }

    pub(crate) fn record(&mut self, id: &TestId, pass: Pass) {
        if let Some(row) = self.rows.iter_mut().find(|row| row.id == *id) {
            row.last_pass = Some(pass);
        }
    }
}

fn parse_row(line: &str) -> Result<Row> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (last_pass, suite, name) = match fields[..] {
        ["never", suite, name] => (None, suite, name),
        [hash, time, seconds, suite, name] => {
            let commit = Commit { hash: hash.to_owned(), time: time.to_owned() };
            (Some(Pass { commit, seconds: seconds.parse()? }), suite, name)
        }
        _ => bail!("expected `COMMIT TIME SECONDS SUITE NAME` or `never SUITE NAME`"),
    };
    Ok(Row { id: TestId { suite: suite.to_owned(), name: name.to_owned() }, last_pass })
}

impl fmt::Display for TestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.suite, self.name)
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for comment in &self.comments {
            writeln!(f, "{comment}")?;
        }
        for Row { id, last_pass } in &self.rows {
            match last_pass {
                Some(Pass { commit: Commit { hash, time }, seconds }) => {
                    writeln!(f, "{hash} {time} {seconds:4} {id}")?;
                }
                None => writeln!(f, "{:30} {id}", "never")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pass_changes_only_its_own_row() {
        let mut table = Table::parse("# A comment\r\nnever kube a\n\nnever systemd a\n").unwrap();
        let commit = Commit { hash: "0123abcd".into(), time: "2027-01-01T10:00".into() };
        table.record(&table.rows[1].id.clone(), Pass { commit, seconds: 7 });

        let expected = "# A comment\n\
                        never                          kube a\n\
                        0123abcd 2027-01-01T10:00    7 systemd a\n";
        assert_eq!(table.to_string(), expected);
        assert_eq!(Table::parse(expected).unwrap().to_string(), expected);
    }

    #[test]
    fn malformed_and_repeated_rows_are_rejected() {
        for text in ["kube a", "<<<<<<< HEAD", "ab 2027 soon kube a", "never e2e a\nnever e2e a"] {
            assert!(Table::parse(text).is_err(), "{text}");
        }
    }
}
