//! Finds etcd's last error in the journal or in a pod's log.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_schemas::EtcdVersion;
use etcdr_schemas::secrets::hide;
use serde_json::Value;

use super::layout::list_paths_with_prefix;
use crate::process_settings::flag_of_variable;

/// The number of bytes that are read from the end of a pod's log.
const MAX_LOG_BYTES: u64 = 256 << 10;
/// The number of characters of an error that are reported.
const MAX_ERROR_CHARS: usize = 300;
/// The time by which systemd may record the start of a process after its first output.
const MAX_START_TIME_LAG: Duration = Duration::from_secs(1);

/// The beginnings of the lines with which Go's `flag` package rejects a command line.
const UNKNOWN_FLAG: &str = "flag provided but not defined: -";
const INVALID_VALUES: [&str; 2] = ["invalid value ", "invalid boolean value "];
/// The texts with which etcd 3.4 and later versions introduce an invalid variable.
const VERIFICATION_FAILURES: [&str; 2] = ["error verifying flags, ", "failed to verify flags: "];
/// The beginnings of the other lines that Go or etcd 3.4 writes without a level before it exits.
const FATAL_PREFIXES: [&str; 3] = ["panic: ", "fatal error: ", "error verifying flags"];
/// The messages that etcd logs as mere warnings before it exits.
const LAST_WARNINGS: [&str; 2] = ["failed to verify flags", "failed to start"];
/// The texts that precede the last error of k3s or RKE2.
const SERVER_EXITS: [&str; 2] =
    ["level=fatal msg=\"", "level=error msg=\"Shutdown request received: "];

/// Returns the last fatal error in the output of `journalctl --output=json`, if it comes from the
/// process that was `started` at this time after the boot.
pub(super) fn last_error_in_journal(output: &str, started: Duration) -> Option<String> {
    let earliest = started.saturating_sub(MAX_START_TIME_LAG);
    lines_since_ready(output).find_map(|line| error_in_journal_entry(line, earliest))
}

/// Returns the fatal error in one line of the journal, unless that was written before `earliest`.
fn error_in_journal_entry(line: &str, earliest: Duration) -> Option<String> {
    let entry: Value = serde_json::from_str(line).ok()?;
    let microseconds = entry["__MONOTONIC_TIMESTAMP"].as_str()?.parse().ok()?;
    if Duration::from_micros(microseconds) < earliest {
        return None;
    }

    // Under systemd, etcd 3.4 passes its level as the priority, and omits it from the text.
    let is_critical = matches!(entry["PRIORITY"].as_str(), Some("0" | "1" | "2"));
    fatal_error(entry["MESSAGE"].as_str()?, is_critical)
}

/// Returns the lines after etcd's last successful start, newest first.
fn lines_since_ready(log: &str) -> impl Iterator<Item = &str> {
    log.lines().rev().take_while(|line| !line.contains("ready to serve client requests"))
}

/// Returns the newest log of the pods whose directory in `logs` starts with `prefix`. The kubelet
/// starts a new log with each container.
pub(super) fn newest_pod_log(logs: &Path, prefix: &str) -> Option<PathBuf> {
    let pods = list_paths_with_prefix(logs, prefix);
    let files = pods.flat_map(|pod| list_paths_with_prefix(&pod.join("etcd"), ""));
    let current = files.filter(|file| file.extension() == Some("log".as_ref()));
    current.max_by_key(|file| file.metadata().ok()?.modified().ok())
}

/// Returns the last fatal error in a pod's log.
pub(super) fn last_error_in_pod_log(log: &Path) -> Option<String> {
    let mut file = File::open(log).ok()?;
    let start = file.metadata().ok()?.len().saturating_sub(MAX_LOG_BYTES);
    file.seek(SeekFrom::Start(start)).ok()?;
    let mut bytes = Vec::new();
    file.take(MAX_LOG_BYTES).read_to_end(&mut bytes).ok()?;

    let text = String::from_utf8_lossy(&bytes);
    lines_since_ready(&text).find_map(|line| fatal_error(&container_output(line)?, false))
}

/// Returns the last fatal error in what etcd has written since its last start.
pub(super) fn last_error_in_output(output: &str) -> Option<String> {
    lines_since_ready(output).find_map(|line| fatal_error(line, false))
}

/// Returns what the container wrote. Docker wraps each line in a JSON object, and the other
/// runtimes put the time, the stream and a tag before it.
fn container_output(line: &str) -> Option<String> {
    match serde_json::from_str::<Value>(line) {
        Ok(entry) => entry["log"].as_str().map(str::to_owned),
        Err(_) => line.splitn(4, ' ').nth(3).map(str::to_owned),
    }
}

/// Returns the text of a log line if etcd exits after writing it.
fn fatal_error(line: &str, is_critical: bool) -> Option<String> {
    if let Ok(entry @ Value::Object(_)) = serde_json::from_str(line) {
        return fatal_error_in_json(&entry);
    }
    if let Some(entry) = parse_console_line(line) {
        return fatal_error_in_json(&entry);
    }
    if let Some((_, text)) = SERVER_EXITS.iter().find_map(|marker| line.split_once(marker)) {
        return Some(abbreviate(text.trim_end().trim_end_matches('"')));
    }

    // etcd 3.4 writes `DATE TIME LEVEL | PACKAGE: TEXT`, and its critical level is `C`.
    let (head, text) = line.split_once(" | ").unwrap_or(("", line));
    let text = text.strip_prefix("etcdmain: ").unwrap_or(text);
    let is_fatal = is_critical
        || head.ends_with(" C")
        || FATAL_PREFIXES.iter().any(|prefix| text.starts_with(prefix))
        || INVALID_VALUES.iter().any(|prefix| text.starts_with(prefix))
        || text.starts_with(UNKNOWN_FLAG);
    if is_fatal { Some(abbreviate(text)) } else { None }
}

/// Converts a line of `--log-format=console` to the entry of the JSON format. Tabs separate the
/// time, the level, any logger's name, the caller, the message and any further fields.
fn parse_console_line(line: &str) -> Option<Value> {
    let columns: Vec<_> = line.trim_end().split('\t').collect();
    let [_, level, .., before_last, last] = columns[..] else { return None };
    let (message, mut entry) = match serde_json::from_str(last) {
        Ok(fields @ Value::Object(_)) => (before_last, fields),
        _ => (last, Value::Null),
    };
    entry["level"] = level.into();
    entry["msg"] = message.into();
    Some(entry)
}

fn fatal_error_in_json(entry: &Value) -> Option<String> {
    let message = entry["msg"].as_str()?;
    let is_fatal = matches!(entry["level"].as_str(), Some("fatal" | "panic"));
    if !is_fatal && !LAST_WARNINGS.contains(&message) {
        return None;
    }
    if let Some(version) = entry["determined-cluster-version"].as_str() {
        return Some(abbreviate(&format!("{message}: {version}")));
    }

    let text = match entry["error"].as_str() {
        // etcd reports every error during its start under this message.
        Some(error) if message == "discovery failed" => error.to_owned(),
        Some(error) => format!("{message}: {error}"),
        None => message.to_owned(),
    };
    Some(abbreviate(&text))
}

/// Returns the first line of an error, up to a limit.
pub(super) fn abbreviate(error: &str) -> String {
    hide(error).lines().next().unwrap_or_default().chars().take(MAX_ERROR_CHARS).collect()
}

/// Returns the flag or the variable that an error rejects, and its value if only that is invalid.
pub fn rejected_flag(error: &str) -> Option<(&str, Option<&str>)> {
    if let Some(flag) = error.strip_prefix(UNKNOWN_FLAG) {
        return Some((flag, None));
    }

    let reason = VERIFICATION_FAILURES.iter().find_map(|prefix| error.strip_prefix(prefix));
    let reason = reason.unwrap_or(error);
    let rest = INVALID_VALUES.iter().find_map(|prefix| reason.strip_prefix(prefix))?;
    let (value, rest) = rest.strip_prefix('"')?.split_once("\" for ")?;
    let name = rest.trim_start_matches("flag ").split(':').next()?;

    if let Some(flag) = name.strip_prefix('-') {
        return Some((flag, Some(value)));
    }
    if flag_of_variable(name).is_some() {
        return Some((name, Some(value)));
    }
    None
}

/// The refusal of an etcd to start on the data of a newer version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewerData {
    /// The version that the data needs, if the error names it.
    pub(crate) version: Option<EtcdVersion>,
}

impl NewerData {
    /// Recognizes the check of the storage version, and that of the cluster version.
    pub fn from_error(error: &str) -> Option<Self> {
        if let Some((_, rest)) = error.split_once("version \"")
            && let Some((version, _)) = rest.split_once("\" is not supported")
        {
            return Some(Self { version: Some(version.parse().ok()?) });
        }
        let (_, rest) = error.split_once("is lower than determined cluster version")?;
        Some(Self { version: rest.trim_matches([':', ' ', ')', '.']).parse().ok() })
    }

    /// Names the etcd that the data needs.
    pub fn needed_etcd(self) -> String {
        match self.version {
            Some(version) => format!("etcd {}.{}", version.major, version.minor),
            None => "the newer etcd".to_owned(),
        }
    }
}

/// Returns `true` for Raft's panic when the leader commits entries that this member has
/// acknowledged, but no longer has.
pub fn shows_lost_entries(error: &str) -> bool {
    error.contains("tocommit(") && error.contains("is out of range")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use serde_json::json;

    use super::*;

    #[test]
    fn only_lines_after_which_etcd_exits_are_errors() {
        let cases = [
            ("flag provided but not defined: -x", Some("flag provided but not defined: -x")),
            ("panic: cannot open database", Some("panic: cannot open database")),
            ("2026-01-01 00:00:00.1 C | etcdmain: listen tcp: in use", Some("listen tcp: in use")),
            (
                "2026-01-01 00:00:00.1 E | etcdmain: error verifying flags",
                Some("error verifying flags"),
            ),
            ("2026-01-01 00:00:00.1 E | etcdserver: publish error", None),
            (r#"{"level":"fatal","msg":"discovery failed","error":"no WAL"}"#, Some("no WAL")),
            (r#"{"level":"panic","msg":"cannot open","error":"a\nb"}"#, Some("cannot open: a")),
            (
                r#"{"level":"warn","msg":"failed to verify flags","error":"no IP"}"#,
                Some("failed to verify flags: no IP"),
            ),
            (r#"{"level":"warn","msg":"failed to start","error":"x"}"#, Some("failed to start: x")),
            ("T\tfatal\tetcd.go:1\tdiscovery failed\t{\"error\": \"no WAL\"}\n", Some("no WAL")),
            ("T\tpanic\traft\tlog.go:1\ttocommit(9)", Some("tocommit(9)")),
            (
                "T\twarn\tetcd.go:1\tfailed to verify flags\t{\"error\": \"no IP\"}",
                Some("failed to verify flags: no IP"),
            ),
            ("T\terror\tserver.go:1\tpublish failed\t{\"level\": \"fatal\"}", None),
            ("\t/go/src/etcd.go:183", None),
            // A regular shutdown logs this.
            (r#"{"level":"error","msg":"setting up serving failed","error":"closed"}"#, None),
            ("Usage:", None),
            ("", None),
        ];
        for (line, expected) in cases {
            assert_eq!(fatal_error(line, false).as_deref(), expected, "{line}");
        }
        let long = format!("panic: {}", "é".repeat(9999));
        assert_eq!(fatal_error(&long, false).unwrap().chars().count(), MAX_ERROR_CHARS);
    }

    #[test]
    fn data_of_a_newer_version_is_recognized_in_the_log_of_each_older_one() {
        let refusal = "invalid downgrade; server version is lower than determined cluster version";
        let of_3_4 = "2026-01-01 00:00:00.1 C | etcdserver/membership: cluster cannot be \
            downgraded (current version: 3.4.23 is lower than determined cluster version: 3.5).";
        let of_3_5 = json!({"level": "fatal", "msg": refusal, "determined-cluster-version": "3.6"});
        let fields = json!({"error": "version \"3.7.0\" is not supported"});
        for (line, expected) in [
            (of_3_4.to_owned(), Some("etcd 3.5")),
            (of_3_5.to_string(), Some("etcd 3.6")),
            (format!("T\tfatal\tetcd.go:1\tdiscovery failed\t{fields}"), Some("etcd 3.7")),
            (format!("panic: {refusal}"), Some("the newer etcd")),
            ("panic: TLS version \"TLS9\" is not supported".to_owned(), None),
        ] {
            let found = NewerData::from_error(&fatal_error(&line, false).unwrap());
            assert_eq!(found.map(NewerData::needed_etcd).as_deref(), expected, "{line}");
        }
    }

    #[test]
    fn journal_priority_marks_an_error_of_the_last_start() {
        let entry = |priority, message| {
            let time = "5000000";
            json!({"PRIORITY": priority, "MESSAGE": message, "__MONOTONIC_TIMESTAMP": time})
        };
        let entries = [
            entry("2", json!("conflicting variable")),
            entry("3", json!("publish error")),
            entry("2", json!([255, 0])),
        ];
        let output = entries.map(|entry| entry.to_string()).join("\n") + "\n-- No entries --";
        let last_error = |started| last_error_in_journal(&output, Duration::from_secs(started));
        assert_eq!(last_error(5).unwrap(), "conflicting variable");
        assert_eq!(last_error(7), None);
    }

    #[test]
    fn only_the_last_container_of_this_pod_is_read() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, second: u64, line: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let padding = "2026-01-01T00:00:00Z stderr F info\n".repeat(10_000);
            fs::write(&path, format!("{padding}2026-01-01T00:00:00Z stderr F {line}\n")).unwrap();
            let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            File::open(path).unwrap().set_modified(modified).unwrap();
        };
        let last_error = || last_error_in_pod_log(&newest_pod_log(root.path(), "etcd-cp1_")?);
        assert_eq!(last_error(), None);

        write("etcd-cp1_b/etcd/9.log", 1, "panic: first");
        write("etcd-cp1_a/etcd/0.log", 2, "panic: second");
        write("etcd-cp10_a/etcd/0.log", 9, "panic: another pod");
        assert_eq!(last_error().unwrap(), "panic: second");

        write("etcd-cp1_a/etcd/1.log", 3, "ready");
        assert_eq!(last_error(), None);

        let docker = json!({"log": "panic: in Docker\n", "stream": "stderr"});
        fs::write(root.path().join("etcd-cp1_a/etcd/2.log"), docker.to_string()).unwrap();
        assert_eq!(last_error().unwrap(), "panic: in Docker");
    }

    #[test]
    fn rejected_flag_is_read_from_each_form_of_the_error() {
        let cases = [
            ("flag provided but not defined: -a-b", Some(("a-b", None))),
            (r#"invalid value "x y" for flag -a: parse error"#, Some(("a", Some("x y")))),
            (r#"invalid boolean value "2" for -a: parse error"#, Some(("a", Some("2")))),
            (
                r#"error verifying flags, invalid value "8GB" for ETCD_A: no"#,
                Some(("ETCD_A", Some("8GB"))),
            ),
            (
                r#"failed to verify flags: invalid value "8GB" for ETCD_A: no"#,
                Some(("ETCD_A", Some("8GB"))),
            ),
            (r#"invalid value "1" for something: no"#, None),
            ("invalid value ", None),
            ("panic: -a", None),
        ];
        for (error, expected) in cases {
            assert_eq!(rejected_flag(error), expected, "{error}");
        }
    }
}
