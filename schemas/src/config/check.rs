//! Parses and validates a configuration document, reporting as many problems at once as possible.

use std::fmt;

use schemars::{JsonSchema, schema_for};
use serde::{Deserialize, Serialize};
use serde_json::{Number, Value};

use super::{Config, LogFormat, MONITOR_ONLY_ENDPOINT, PRIMARY};
use crate::secrets::hide;
use crate::units::Span;

/// An error in the configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// The path of the setting, such as `schedules[0].cron`; empty if the error applies to the
    /// whole file.
    pub path: String,
    /// A description of the error and the expected value.
    pub what: String,
}

impl Problem {
    /// Creates a problem with the setting at `path`. Both texts may quote the file, so secrets are
    /// redacted.
    pub fn new(path: impl Into<String>, message: impl Into<String>) -> Self {
        Self { path: hide(&path.into()).into_owned(), what: hide(&message.into()).into_owned() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.path.as_str() {
            "" => f.write_str(&self.what),
            path => write!(f, "{path}: {}", self.what),
        }
    }
}

/// The maximum number of unknown settings to report.
const MAX_UNKNOWN_SETTINGS: usize = 50;

/// Parses and validates a configuration document.
///
/// The repository URL may be missing. Callers that need a repository check for it.
///
/// # Errors
/// Returns the problems from the first stage that fails: all unknown settings, each with the most
/// similar name; the first value of the wrong type; or all values that are out of range.
pub fn parse(document: Value) -> Result<Config, Vec<Problem>> {
    let document = without_empty_sections(document);
    let schema = schema_for!(Config).to_value();

    // Check the names before the types. A misspelled setting explains a missing one, and serde
    // would stop at the first error.
    let mut unknown_settings = Vec::new();
    find_unknown_settings(&schema, &schema, &document, &mut String::new(), &mut unknown_settings);
    if !unknown_settings.is_empty() {
        return Err(unknown_settings);
    }

    let config: Config = serde_path_to_error::deserialize(document).map_err(|error| {
        let path = error.path().to_string();
        let path = if path == "." { String::new() } else { path };
        vec![Problem::new(path, error.into_inner().to_string())]
    })?;

    let problems = validate_values(&config);
    if problems.is_empty() { Ok(config) } else { Err(problems) }
}

/// Removes empty sections, such as those whose settings are all commented out, so that their
/// defaults apply. An empty file is treated in the same way. Also expands `etcd: none` to a
/// section.
pub(super) fn without_empty_sections(mut document: Value) -> Value {
    let schema = schema_for!(Config).to_value();
    if document.is_null() {
        document = Value::Object(Default::default());
    }
    if let Some(etcd) = document.get_mut("etcd").filter(|etcd| **etcd == MONITOR_ONLY_ENDPOINT) {
        *etcd = serde_json::json!({ "endpoint": MONITOR_ONLY_ENDPOINT });
    }

    remove_empty_sections(&schema, &schema, &mut document);
    document
}

/// Recursively removes the fields of `value` that are `null` but that `schema` defines as sections.
fn remove_empty_sections(root: &Value, schema: &Value, value: &mut Value) {
    let schema = resolve_schema(root, schema);
    let properties = schema.get("properties").and_then(Value::as_object);
    let (Some(fields), Some(properties)) = (value.as_object_mut(), properties) else { return };

    fields.retain(|name, field_value| {
        let Some(schema) = properties.get(name) else { return true };
        remove_empty_sections(root, schema, field_value);
        !(field_value.is_null() && resolve_schema(root, schema).get("properties").is_some())
    });
}

/// Recursively adds a problem for each setting in `value` that `schema` does not define.
fn find_unknown_settings(
    root: &Value,
    schema: &Value,
    value: &Value,
    path: &mut String,
    problems: &mut Vec<Problem>,
) {
    let schema = resolve_schema(root, schema);
    match value {
        Value::Object(fields) => {
            let Some(properties) = schema.get("properties").and_then(Value::as_object) else {
                return;
            };

            for (name, field_value) in fields {
                let parent_len = path.len();
                if !path.is_empty() {
                    path.push('.');
                }
                path.push_str(name);

                match properties.get(name) {
                    Some(schema) => {
                        find_unknown_settings(root, schema, field_value, path, problems);
                    }
                    None if problems.len() < MAX_UNKNOWN_SETTINGS => {
                        let message = unknown_setting_message(name, properties.keys());
                        problems.push(Problem::new(path.clone(), message));
                    }
                    None => {}
                }
                path.truncate(parent_len);
            }
        }
        Value::Array(items) => {
            let Some(schema) = schema.get("items") else { return };

            for (index, item) in items.iter().enumerate() {
                let parent_len = path.len();
                path.push_str(&format!("[{index}]"));
                find_unknown_settings(root, schema, item, path, problems);
                path.truncate(parent_len);
            }
        }
        _ => {}
    }
}

/// Returns the schema that `schema` refers to, by following `$ref` directly or through the `anyOf`
/// of an optional section.
fn resolve_schema<'a>(root: &'a Value, mut schema: &'a Value) -> &'a Value {
    // The loop is bounded because references could form a cycle.
    for _ in 0..8 {
        if let Some(reference) = schema.get("$ref").and_then(Value::as_str) {
            let Some(target) =
                reference.strip_prefix('#').and_then(|pointer| root.pointer(pointer))
            else {
                break;
            };
            schema = target;
        } else if let Some(choices) = schema.get("anyOf").and_then(Value::as_array)
            && let Some(choice) = choices.iter().find(|choice| choice.get("$ref").is_some())
        {
            schema = choice;
        } else {
            break;
        }
    }
    schema
}

/// Returns the error message for an unknown setting, with a suggestion if a valid name is similar.
fn unknown_setting_message<'a>(
    name: &str,
    valid_names: impl Iterator<Item = &'a String>,
) -> String {
    let nearest = valid_names
        .map(|candidate| (strsim::damerau_levenshtein(name, candidate), candidate))
        .min()
        .filter(|(distance, candidate)| *distance <= 3.min(candidate.len() / 2 + 1));

    match nearest {
        Some((_, suggestion)) => format!("unknown setting; did you mean {suggestion}?"),
        None => "unknown setting".to_owned(),
    }
}

/// Checks the constraints that the types cannot express. Cron expressions and time zones are
/// validated by the code that uses them.
fn validate_values(config: &Config) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut reject_if = |is_invalid: bool, path: &str, message: &str| {
        if is_invalid {
            problems.push(Problem::new(path, message));
        }
    };

    let level = config.repository.compression_level;
    reject_if(
        !(1..=19).contains(&level),
        "repository.compression_level",
        "must be between 1 and 19",
    );
    let repository = &config.repository;
    reject_if(
        !repository.trust.is_empty() && repository.public_key.is_none(),
        "repository.trust",
        "requires repository.public_key to be set",
    );

    let has_relative_path = config.files.iter().any(|path| !path.starts_with('/'));
    reject_if(has_relative_path, "files", "all paths must be absolute");
    reject_if(config.capture.nice > 19, "capture.nice", "must be between 0 and 19");

    let drills = &config.drills;
    reject_if(drills.nice > 19, "drills.nice", "must be between 0 and 19");
    reject_if(![1, 3].contains(&drills.members), "drills.members", "must be 1 or 3");
    reject_if(
        drills.scenarios.is_empty(),
        "drills.scenarios",
        "must not be empty; for example, use [latest]",
    );

    let rate_limit = config.capture.rate_limit;
    reject_if(
        rate_limit.is_some_and(|rate_limit| rate_limit.0 < 64 << 10),
        "capture.rate_limit",
        "must be at least 64KiB per second",
    );
    let spool_size = config.capture.spool.as_ref().map(|spool| spool.max_size.0);
    reject_if(
        spool_size.is_some_and(|size| size < 16 << 20),
        "capture.spool.max_size",
        "must be at least 16MiB",
    );

    let admin = &config.agent.admin;
    let is_tcp = !admin.listen.is_empty() && !admin.listen.starts_with("unix:");
    let has_tls_files = admin.cacert.is_some() && admin.cert.is_some() && admin.key.is_some();
    reject_if(
        is_tcp && !has_tls_files,
        "agent.admin.listen",
        "listening on a TCP address requires mutual TLS; set cacert, cert and key",
    );

    for (path, span) in durations_required_nonzero(config) {
        reject_if(span.0.is_zero(), path, "must be greater than zero");
    }

    let fragmentation = config
        .maintenance
        .defragment
        .as_ref()
        .map_or(0.5, |defragment| defragment.min_fragmentation);
    let path = "maintenance.defragment.min_fragmentation";
    reject_if(!(0.0..=1.0).contains(&fragmentation), path, "must be between 0 and 1");

    let interval = config.stream.interval.0.as_secs_f64();
    reject_if(!(1.0..=60.0).contains(&interval), "stream.interval", "must be between 1s and 60s");
    let memory = config.stream.memory.0;
    reject_if(memory > 128 << 20, "stream.memory", "must be at most 128MiB");

    validate_names(config, &mut problems);
    validate_repositories(config, &mut problems);
    problems
}

/// Returns the path and value of each duration setting that must be greater than zero.
fn durations_required_nonzero(config: &Config) -> [(&'static str, Span); 20] {
    [
        ("etcd.dial_timeout", config.etcd.dial_timeout),
        ("etcd.command_timeout", config.etcd.command_timeout),
        ("etcd.stall_timeout", config.etcd.stall_timeout),
        ("etcd.keepalive_time", config.etcd.keepalive_time),
        ("repository.request_timeout", config.repository.request_timeout),
        ("repository.retry_for", config.repository.retry_for),
        ("capture.max_hold", config.capture.max_hold),
        ("capture.back_off.every", config.capture.back_off.every),
        ("maintenance.every", config.maintenance.every),
        ("watch.target_age", config.watch.target_age),
        ("watch.files_target_age", config.watch.files_target_age),
        ("watch.every", config.watch.every),
        ("drills.max_time", config.drills.max_time),
        ("drills.target_age", config.drills.target_age),
        ("agent.takeover", config.agent.takeover),
        ("agent.grace", config.agent.grace),
        ("node.max_validation", config.node.max_validation),
        ("node.grace", config.node.grace),
        ("stream.pack", config.stream.pack),
        ("stream.prove", config.stream.prove),
    ]
}

/// The maximum number of secondary repositories that snapshots are replicated to.
const MAX_REPLICAS: usize = 16;
/// The maximum number of entries in `repositories`, including those that are only read.
const MAX_REPOSITORIES: usize = 256;

/// Checks that the names of schedules and repositories are well formed and unique.
fn validate_names(config: &Config, problems: &mut Vec<Problem>) {
    let schedules: Vec<_> =
        config.schedules.iter().map(|schedule| schedule.name.as_str()).collect();
    let repositories: Vec<_> =
        config.repositories.iter().map(|repository| repository.name.as_str()).collect();

    for (list_name, names) in [("schedules", schedules), ("repositories", repositories)] {
        for (index, name) in names.iter().enumerate() {
            let path = format!("{list_name}[{index}].name");
            let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
            let has_valid_start = name.starts_with(|c: char| c.is_ascii_alphanumeric());

            if name.len() > 40 || !has_valid_start || !name.chars().all(is_name_char) {
                let message = "must consist of 1 to 40 letters, digits, hyphens or underscores, \
                     and start with a letter or digit";
                problems.push(Problem::new(path, message));
            } else if names.iter().take(index).any(|other| other == name) {
                problems.push(Problem::new(
                    path,
                    format!("the name {name} is used more than once in {list_name}"),
                ));
            }
        }
    }
}

/// Checks the number of secondary repositories and the settings of each.
fn validate_repositories(config: &Config, problems: &mut Vec<Problem>) {
    let has_too_many_copies = config.has_etcd() && config.copies().count() > MAX_REPLICAS;
    let max_entries = if has_too_many_copies { MAX_REPLICAS } else { MAX_REPOSITORIES };
    if config.repositories.len() > max_entries {
        let message = format!("must have at most {max_entries} entries");
        problems.push(Problem::new("repositories", message));
    }

    for (index, repository) in config.repositories.iter().enumerate() {
        let mut reject = |key: &str, message: &str| {
            problems.push(Problem::new(format!("repositories[{index}].{key}"), message));
        };
        let earlier_urls = config.repositories.iter().take(index).map(|other| &other.url);

        if repository.name == PRIMARY {
            reject(
                "name",
                "this name is reserved for the `repository` section; choose another name",
            );
        }
        if repository.url.is_empty() {
            reject("url", "must be set, for example to s3://bucket/prefix");
        } else if earlier_urls.chain([&config.repository.url]).any(|url| *url == repository.url)
            && repository.credentials_file.is_none()
        {
            reject(
                "url",
                "another repository has the same URL; use a different URL, or set \
                 credentials_file if this repository is on a different server",
            );
        }
        if repository.has_files() && repository.retention != Default::default() {
            reject(
                "retention",
                "cannot be set for external snapshots, because etcdr never deletes them",
            );
        }
        if repository.within.0.is_zero() {
            reject("within", "must be greater than zero");
        }
    }
}

impl LogFormat {
    /// Returns `true` if each log line is a JSON object.
    #[must_use]
    pub const fn is_json(self) -> bool {
        matches!(self, Self::Json)
    }
}

// Normalization of values as Helm, Ansible and people write them: quoted numbers, `1e+06`, an
// unquoted version, or a list whose entries are all commented out.

/// Converts each value in `document` to the type that its setting expects, if the meaning is
/// unambiguous. Other values are left unchanged, so that [`parse`] reports them.
///
/// `yaml_text_at` returns the original text of the value at a path, if YAML parsing has lost it.
/// For example, YAML reads `3.10` as the number 3.1 and `no` as `false`, even where a name is
/// expected.
#[must_use]
pub fn normalize_values(
    mut document: Value,
    yaml_text_at: &dyn Fn(&str) -> Option<String>,
) -> Value {
    let schema = schema_for!(Config).to_value();
    let normalizer = SettingTypeConverter { root_schema: &schema, yaml_text_at };

    normalizer.normalize(&schema, &mut document, &mut String::new());
    document
}

/// A recursive pass that converts the values of a document to the types in its JSON Schema.
struct SettingTypeConverter<'a> {
    /// The schema of the whole configuration, against which `$ref` is resolved.
    root_schema: &'a Value,
    /// A function that returns the original YAML text of the value at a path.
    yaml_text_at: &'a dyn Fn(&str) -> Option<String>,
}

impl SettingTypeConverter<'_> {
    /// Converts `value` and its children to the types that `schema` expects. `path` is the location
    /// of `value` in the document.
    fn normalize(&self, schema: &Value, value: &mut Value, path: &mut String) {
        let schema = resolve_schema(self.root_schema, schema);
        let parent_len = path.len();

        if let Value::Object(fields) = value {
            fields.retain(|name, field_value| {
                let property = schema.get("properties").and_then(|properties| properties.get(name));
                let additional =
                    schema.get("additionalProperties").filter(|schema| schema.is_object());
                let Some(schema) = property.or(additional) else { return true };

                path.push_str(if parent_len == 0 { "" } else { "." });
                path.push_str(name);
                self.normalize(schema, field_value, path);
                path.truncate(parent_len);

                // Remove a list that is `null`, so that its default applies.
                !(field_value.is_null()
                    && resolve_schema(self.root_schema, schema).get("items").is_some())
            });
        } else if let Some(schema) = schema.get("items") {
            // A single value where a list is expected becomes a list with one item.
            if matches!(value, Value::String(_) | Value::Number(_)) {
                self.normalize(schema, value, path);
                *value = Value::Array(vec![value.take()]);
            } else if let Value::Array(items) = value {
                for (index, item) in items.iter_mut().enumerate() {
                    path.push_str(&format!("[{index}]"));
                    self.normalize(schema, item, path);
                    path.truncate(parent_len);
                }
            }
        } else if let Some(converted) =
            AcceptedScalarTypes::from_schema(schema).convert(value, || (self.yaml_text_at)(path))
        {
            *value = converted;
        }
    }
}

/// The JSON scalar types that a setting accepts.
#[derive(Default)]
struct AcceptedScalarTypes {
    string: bool,
    integer: bool,
    number: bool,
    boolean: bool,
}

impl AcceptedScalarTypes {
    /// Collects the types that `schema` or any of its alternatives allows.
    fn from_schema(schema: &Value) -> Self {
        let mut accepted = Self::default();
        let choices = ["anyOf", "oneOf"].iter().filter_map(|name| schema.get(name)?.as_array());

        for choice in std::iter::once(schema).chain(choices.flatten()) {
            let type_names = match choice.get("type") {
                Some(Value::Array(type_names)) => type_names.as_slice(),
                Some(type_name) => std::slice::from_ref(type_name),
                None => &[],
            };
            for type_name in type_names.iter().filter_map(Value::as_str) {
                match type_name {
                    "string" => accepted.string = true,
                    "integer" => accepted.integer = true,
                    "number" => accepted.number = true,
                    "boolean" => accepted.boolean = true,
                    _ => {}
                }
            }
        }
        accepted
    }

    /// Converts `value` to an accepted type. Returns `None` if the value should stay unchanged.
    fn convert(
        &self,
        value: &Value,
        source_text: impl FnOnce() -> Option<String>,
    ) -> Option<Value> {
        match value {
            Value::String(text) if !self.string => self.parse_scalar(text.trim()),
            // Only Go templates write large integers in this exponent notation.
            Value::String(text) if self.integer && text.contains("e+") => parse_integer(text),
            // Only etcd flags accept both integers and booleans. Their value may be a name such as
            // `0012`, so the original text is kept.
            Value::Number(number) if self.integer && !number.is_f64() => {
                source_text().filter(|_| self.boolean).map(Value::from)
            }
            Value::Number(number) if self.integer => {
                let text = source_text().unwrap_or_else(|| number.to_string());
                let integer =
                    if !self.boolean || text.contains("e+") { parse_integer(&text) } else { None };
                integer.or_else(|| self.string.then(|| text.into()))
            }
            Value::Number(number) if self.string => {
                Some(source_text().unwrap_or_else(|| number.to_string()).into())
            }
            Value::Bool(boolean) if self.string && !self.boolean => {
                Some(source_text().unwrap_or_else(|| boolean.to_string()).into())
            }
            _ => None,
        }
    }

    /// Parses a string that was given for a boolean or numeric setting.
    fn parse_scalar(&self, text: &str) -> Option<Value> {
        let lowercase = text.to_ascii_lowercase();
        match lowercase.as_str() {
            "true" | "yes" | "on" if self.boolean => Some(true.into()),
            "false" | "no" | "off" if self.boolean => Some(false.into()),
            _ if self.integer => parse_integer(text),
            _ if self.number => Number::from_f64(text.parse().ok()?).map(Value::Number),
            _ => None,
        }
    }
}

/// The limit (2^53) below which an `f64` represents every integer exactly.
const MAX_EXACT_F64_INTEGER: f64 = 9_007_199_254_740_992.0;

/// Parses a non-negative integer in any decimal notation: `14`, `08`, `1e+06`, `8.589934592e+09`.
fn parse_integer(text: &str) -> Option<Value> {
    if let Ok(number) = text.parse::<u64>() {
        return Some(number.into());
    }

    let number: f64 = text.parse().ok()?;
    let is_exact = number.fract() == 0.0 && (0.0..MAX_EXACT_F64_INTEGER).contains(&number);
    // Below 2^53, formatting the float loses no digits.
    is_exact.then(|| format!("{number:.0}").parse::<u64>().ok()).flatten().map(Value::from)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::TargetVersion;
    use crate::config::{Config, FlagValue, parse};
    use crate::units::Size;

    fn parse_errors(document: Value) -> Vec<String> {
        parse(document).unwrap_err().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn only_the_repository_url_is_needed() {
        let config = parse(json!({"repository": {"url": "s3://bucket/x"}})).unwrap();
        assert_eq!(config.schedules, [super::super::ScheduleConfig::default()]);
    }

    #[test]
    fn empty_section_uses_its_defaults() {
        let document = json!({"retention": null, "capture": {"back_off": null, "spool": null}});
        assert_eq!(parse(document).unwrap(), Config::default());
        assert_eq!(parse_errors(json!({"cluster": null})).len(), 1, "a value is not a section");
    }

    #[test]
    fn unknown_keys_are_all_reported_with_the_nearest_name() {
        let document = json!({
            "repositry": {},
            "repository": {"url": "s3://b", "recipient": []},
            "schedules": [{"crom": "@daily"}],
            "capture": {"spool": {"dir": "/x"}, "zebra": 1},
        });
        let problems = parse_errors(document);

        assert!(
            problems.contains(&"repositry: unknown setting; did you mean repository?".to_owned()),
            "{problems:?}"
        );
        assert!(
            problems
                .iter()
                .any(|line| line
                    == "repository.recipient: unknown setting; did you mean recipients?")
        );
        assert!(
            problems
                .iter()
                .any(|line| line == "schedules[0].crom: unknown setting; did you mean cron?")
        );
        assert!(
            problems.iter().any(|line| line.starts_with("capture.spool.dir: unknown setting")),
            "{problems:?}"
        );
        assert!(problems.iter().any(|line| line == "capture.zebra: unknown setting"));
    }

    #[test]
    fn values_of_a_wrong_type_are_reported_with_their_path() {
        let problems = parse_errors(json!({"capture": {"max_hold": "5 parsecs"}}));
        assert!(problems[0].starts_with("capture.max_hold: "), "{problems:?}");
    }

    #[test]
    fn all_out_of_range_values_are_reported_together() {
        let problems = parse_errors(json!({
            "repository": {"compression_level": 99},
            "agent": {"admin": {"listen": "0.0.0.0:1"}, "grace": 0},
            "schedules": [{"name": "a/b"}, {"name": "x"}, {"name": "x"}],
        }));
        assert_eq!(problems.len(), 5, "{problems:?}");
    }

    /// Normalizes and parses `document`, with `source_text` (unless empty) as each value's original
    /// YAML text.
    fn normalize_and_parse(document: Value, source_text: &str) -> Config {
        let source_text = (!source_text.is_empty()).then(|| source_text.to_owned());
        parse(normalize_values(document, &|_| source_text.clone())).unwrap()
    }

    #[test]
    fn values_from_templates_are_converted_to_the_expected_type() {
        type Check = fn(&Config) -> bool;
        let cases: [(Value, &str, Check); 18] = [
            (json!({"retention": {"keep_daily": "14"}}), "", |config| {
                config.retention.keep_daily == Some(14)
            }),
            (json!({"retention": {"keep_daily": "08"}}), "", |config| {
                config.retention.keep_daily == Some(8)
            }),
            (json!({"retention": {"keep_daily": 8.0}}), "08", |config| {
                config.retention.keep_daily == Some(8)
            }),
            (json!({"stream": {"enabled": "true"}}), "", |config| config.stream.enabled),
            (json!({"stream": {"enabled": "Yes"}}), "", |config| config.stream.enabled),
            (json!({"maintenance": {"quota": 8.589934592e9}}), "8.589934592e+09", |config| {
                config.maintenance.quota == Some(Size(8 << 30))
            }),
            (json!({"maintenance": {"quota": "8.589934592e+09"}}), "", |config| {
                config.maintenance.quota == Some(Size(8 << 30))
            }),
            (json!({"maintenance": {"compact": {"keep_revisions": 1e6}}}), "1e+06", |config| {
                config.maintenance.compact.as_ref().unwrap().keep_revisions == 1_000_000
            }),
            (json!({"maintenance": {"defragment": {"min_fragmentation": "0.5"}}}), "", |config| {
                config.maintenance.defragment.as_ref().unwrap().min_fragmentation == 0.5
            }),
            (
                json!({"node": {"flags": {"quota-backend-bytes": 8.589934592e9}}}),
                "8.589934592e+09",
                { |config| config.node.flags["quota-backend-bytes"] == FlagValue::Number(8 << 30) },
            ),
            (json!({"node": {"flags": {"initial-cluster-token": 1.2e6}}}), "12e5", |config| {
                config.node.flags["initial-cluster-token"] == FlagValue::Text("12e5".to_owned())
            }),
            (json!({"drills": {"target_version": 3.5}}), "", |config| {
                config.drills.target_version == Some(TargetVersion::V3_5)
            }),
            (json!({"node": {"flags": {"initial-cluster-token": 12}}}), "0012", |config| {
                config.node.flags["initial-cluster-token"] == FlagValue::Text("0012".to_owned())
            }),
            (json!({"cluster": 3.1}), "3.10", |config| config.cluster.as_str() == "3.10"),
            (json!({"cluster": false}), "no", |config| config.cluster.as_str() == "no"),
            (json!({"schedules": null}), "", |config| {
                config.schedules == Config::default().schedules
            }),
            (json!({"restore": {"identities": "/key"}}), "", |config| {
                config.restore.identities == ["/key".to_owned().into()]
            }),
            (json!({"drills": {"scenarios": "latest"}}), "", |config| {
                config.drills.scenarios.len() == 1
            }),
        ];

        for (document, source_text, check) in cases {
            let config = normalize_and_parse(document.clone(), source_text);
            assert!(check(&config), "{document} {source_text}: {config:?}");
        }
    }

    #[test]
    fn ambiguous_values_are_left_unchanged_and_rejected() {
        for document in [
            json!({"retention": {"keep_daily": "many"}}),
            json!({"retention": {"keep_daily": 1.5}}),
            json!({"retention": {"keep_daily": "-1"}}),
            json!({"stream": {"enabled": "1x"}}),
            json!({"cluster": null}),
            json!({"cluster": ["a"]}),
            json!({"etcd": "127.0.0.1:2379"}),
        ] {
            assert_eq!(normalize_values(document.clone(), &|_| None), document);
            assert!(parse(document.clone()).is_err(), "{document}");
        }
    }
}
