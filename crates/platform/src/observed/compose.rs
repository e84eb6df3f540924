//! Finds the files without which Compose cannot create a service and those that it depends on.
//!
//! The attributes and the bases of relative paths follow the Compose Specification.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use etcdr_setup::support::go_yaml;
use serde_json::Value;

use super::record::Compose;
use crate::kubeadm::named_files::{Naming, normalize};
use crate::systemd::units::parse_environment_file;

const MAX_COMPOSE_FILES: usize = 32;
const MAX_SERVICES: usize = 100;
/// Limits what variables can expand to.
const MAX_PATH_BYTES: usize = 4096;

type Read<'a> = &'a mut dyn FnMut(&Path, Naming) -> Option<Vec<u8>>;
/// The file that `extends` has named, whose services are not part of the project.
type Scope = Option<PathBuf>;

struct Project<'a> {
    read: Read<'a>,
    variables: BTreeMap<String, String>,
    documents: Vec<Document>,
    loaded: BTreeSet<(Scope, PathBuf)>,
    unparsed: Vec<PathBuf>,
}

#[derive(Clone)]
struct Document {
    scope: Scope,
    /// The directory to which its paths are relative.
    base: PathBuf,
    content: Value,
}

/// Calls `read` with each file that the service needs. Returns those that cannot be parsed.
pub(super) fn visit(compose: &Compose, read: Read<'_>) -> Vec<PathBuf> {
    let mut project = Project {
        read,
        variables: BTreeMap::new(),
        documents: Vec::new(),
        loaded: BTreeSet::new(),
        unparsed: Vec::new(),
    };
    project.add_variables(&compose.env_files, &compose.directory);
    for file in &compose.files {
        project.load(file, &compose.directory, &None);
    }

    let mut pending = vec![(None, compose.service.clone())];
    let mut visited = BTreeSet::new();
    while let Some((scope, name)) = pending.pop() {
        if visited.len() >= MAX_SERVICES || !visited.insert((scope.clone(), name.clone())) {
            continue;
        }
        for document in project.documents_with_service(&scope, &name) {
            let service = &document.content["services"][&name];
            project.read_files_of(service, &document.base);
            pending.extend(project.related_services(service, &document));
        }
    }
    project.unparsed
}

impl Project<'_> {
    fn documents_with_service(&self, scope: &Scope, name: &str) -> Vec<Document> {
        let in_scope = self.documents.iter().filter(|document| document.scope == *scope);
        in_scope
            .filter(|document| document.content["services"][name].is_object())
            .cloned()
            .collect()
    }

    /// Reads the `given` files, or else the `.env` of `directory`. Known variables take precedence.
    fn add_variables(&mut self, given: &[PathBuf], directory: &Path) {
        let mut files: Vec<_> = given.iter().map(|path| (normalize(path), Naming::Flag)).collect();
        if files.is_empty() {
            files.push((directory.join(".env"), Naming::Word));
        }

        let mut variables = BTreeMap::new();
        for (path, naming) in files {
            let bytes = (self.read)(&path, naming).unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes).replace("export ", "");
            variables.extend(parse_environment_file(&text));
        }

        variables.append(&mut self.variables);
        self.variables = variables;
    }

    /// Adds the documents of a Compose file, and of those that it includes.
    fn load(&mut self, file: &Path, base: &Path, scope: &Scope) {
        let file = normalize(file);
        if self.loaded.len() >= MAX_COMPOSE_FILES
            || !self.loaded.insert((scope.clone(), file.clone()))
        {
            return;
        }

        let Some(bytes) = (self.read)(&file, Naming::Flag) else { return };
        let Some(documents) = str::from_utf8(&bytes).ok().and_then(go_yaml::parse_all) else {
            self.unparsed.push(file);
            return;
        };

        for content in documents {
            if scope.is_none() {
                for include in items(&content["include"]) {
                    self.load_include(include, base);
                }
            }
            self.documents.push(Document { scope: scope.clone(), base: base.to_owned(), content });
        }
    }

    /// Adds the variables and the documents that one entry of `include` names.
    fn load_include(&mut self, include: &Value, base: &Path) {
        let files = self.paths(field_or_short_form(include, "path"), base);
        let directory = if let Some(given) = self.paths(&include["project_directory"], base).pop() {
            given
        } else if let Some(first) = files.first()
            && let Some(parent) = first.parent()
        {
            parent.to_owned()
        } else {
            return;
        };

        self.add_variables(&self.paths(&include["env_file"], base), &directory);
        for file in &files {
            self.load(file, &directory, &None);
        }
    }

    fn read_files_of(&mut self, service: &Value, base: &Path) {
        let mut files = Vec::new();
        for entry in items(&service["env_file"]).chain(items(&service["label_file"])) {
            let naming = if entry["required"] == false { Naming::Word } else { Naming::Flag };
            for path in self.paths(field_or_short_form(entry, "path"), base) {
                files.push((path, naming));
            }
        }

        for kind in ["configs", "secrets"] {
            for entry in items(&service[kind]) {
                let Some(name) = field_or_short_form(entry, "source").as_str() else { continue };
                for document in &self.documents {
                    for path in self.paths(&document.content[kind][name]["file"], &document.base) {
                        files.push((path, Naming::Flag));
                    }
                }
            }
        }

        for volume in items(&service["volumes"]) {
            let text = field_or_short_form(volume, "source").as_str().unwrap_or_default();
            let expanded = interpolate(text, &self.variables);
            let source = expanded.split(':').next().unwrap_or_default();
            let is_bind = volume["type"] == "bind" || source.starts_with(['.', '/']);
            if is_bind {
                files.push((normalize(&base.join(source)), Naming::Mention));
            }
        }

        for (path, naming) in files {
            (self.read)(&path, naming);
        }
    }

    /// Returns the services that `service` extends or depends on.
    fn related_services(&mut self, service: &Value, document: &Document) -> Vec<(Scope, String)> {
        let mut related = Vec::new();
        let depends_on = &service["depends_on"];
        if let Some(conditions) = depends_on.as_object() {
            for name in conditions.keys() {
                related.push((None, name.clone()));
            }
        } else {
            for name in items(depends_on).filter_map(Value::as_str) {
                related.push((None, name.to_owned()));
            }
        }

        let extends = &service["extends"];
        if let Some(name) = field_or_short_form(extends, "service").as_str() {
            let mut scope = document.scope.clone();
            if let Some(file) = self.paths(&extends["file"], &document.base).pop() {
                scope = Some(file.clone());
                self.load(&file, file.parent().unwrap_or(&file), &scope);
            }
            related.push((scope, name.to_owned()));
        }
        related
    }

    /// Returns the paths in a string, or in a list of strings.
    fn paths(&self, value: &Value, base: &Path) -> Vec<PathBuf> {
        let texts = items(value).filter_map(Value::as_str);
        texts.map(|text| normalize(&base.join(interpolate(text, &self.variables)))).collect()
    }
}

/// Returns a field of an entry, or else the entry, whose short form is only that field's value.
fn field_or_short_form<'a>(entry: &'a Value, field: &str) -> &'a Value {
    entry.get(field).unwrap_or(entry)
}

/// Returns the elements of a list, or else the value itself.
fn items(value: &Value) -> std::slice::Iter<'_, Value> {
    match value {
        Value::Array(list) => list.iter(),
        Value::Null => [].iter(),
        single => std::slice::from_ref(single).iter(),
    }
}

/// Replaces `$NAME`, `${NAME}`, `${NAME:-default}`, `${NAME:+other}` and `$$`. A variable that only
/// the operator's shell had remains, so that the file is reported as missing.
fn interpolate(text: &str, variables: &BTreeMap<String, String>) -> String {
    let sections = text.split("$$").map(|section| replace_variables(section, variables));
    sections.collect::<Vec<_>>().join("$")
}

fn replace_variables(text: &str, variables: &BTreeMap<String, String>) -> String {
    let mut parts = text.split('$');
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (expression, rest) = if let Some(after_brace) = part.strip_prefix('{')
            && let Some(braced) = after_brace.split_once('}')
        {
            braced
        } else {
            split_after_name(part)
        };

        if let Some(value) = evaluate(expression, variables)
            && result.len() < MAX_PATH_BYTES
        {
            result.push_str(value);
            result.push_str(rest);
        } else {
            result.push('$');
            result.push_str(part);
        }
    }
    result
}

/// Returns the value of `NAME`, `NAME-default` or `NAME+other`. With a colon before the sign, an
/// empty variable counts as unset.
fn evaluate<'a>(expression: &'a str, variables: &'a BTreeMap<String, String>) -> Option<&'a str> {
    let (name, modifier) = split_after_name(expression);
    let mut value = variables.get(name).map(String::as_str);
    if value == Some("") && modifier.starts_with(':') {
        value = None;
    }

    let modifier = modifier.trim_start_matches(':');
    match (value, modifier.strip_prefix('+')) {
        (Some(_), Some(other)) => Some(other),
        (None, Some(_)) => Some(""),
        (Some(value), None) => Some(value),
        (None, None) => modifier.strip_prefix('-'),
    }
}

/// Splits `text` into the name of a variable at its start, and the rest.
fn split_after_name(text: &str) -> (&str, &str) {
    let end = text.find(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    text.split_at(end.unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_the_service_and_of_its_dependencies_are_found() {
        let others = [
            ("/app/.env", "STAGE=dev"),
            ("/prod.env", "export STAGE=prod"),
            ("/app/sub/base.yaml", "services: {base: {env_file: base.env}, etcd: {env_file: no}}"),
            (
                "/app/sub/part.yaml",
                "{include: [part.yaml], services: {etcd: {env_file: part.env}}}",
            ),
            ("/app/broken.yaml", "["),
        ];
        // `--env-file`, the Compose file, and the other files. `?` marks one that may be absent.
        let cases = [
            ("", "services: {etcd: {env_file: a}, app: {env_file: b}}", "/app/.env? /app/a"),
            (
                "/prod.env",
                "services: {etcd: {env_file: ['${STAGE}.env', ../$STAGE/a]}}",
                "/prod.env /app/prod.env /prod/a",
            ),
            (
                "",
                "services: {etcd: {env_file: ['${A:-a}$STAGE', '${B}']}}",
                "/app/.env? /app/adev /app/${B}",
            ),
            (
                "",
                "services: {etcd: {env_file: ['${STAGE:+a}', 'b${B+c}', '$$STAGE']}}",
                "/app/.env? /app/a /app/b /app/$STAGE",
            ),
            (
                "/e",
                "services: {etcd: {env_file: [{path: a, required: false}, path: b]}}",
                "/e /app/a? /app/b",
            ),
            ("/e", "x: &x {label_file: a}\nservices: {etcd: {<<: *x}}", "/e /app/a"),
            ("/e", "services: {}\n---\nservices: {etcd: {env_file: !override [a]}}", "/e /app/a"),
            (
                "/e",
                "services: {etcd: {depends_on: [i]}, i: {env_file: a, depends_on: {etcd: {}}}}",
                "/e /app/a",
            ),
            (
                "/e",
                "services: {etcd: {extends: {file: sub/base.yaml, service: base}}}",
                "/e /app/sub/base.yaml /app/sub/base.env",
            ),
            (
                "/e",
                "include: [{path: sub/part.yaml, env_file: i}]",
                "/e /app/i /app/sub/part.yaml /app/sub/.env? /app/sub/part.env",
            ),
            (
                "/e",
                "{services: {etcd: {secrets: [a]}}, secrets: {a: {file: a}, b: {file: b}}}",
                "/e /app/a",
            ),
            (
                "/e",
                "services: {etcd: {volumes: ['./a:/a:ro', 'data:/b', {type: bind, source: c}]}}",
                "/e /app/a? /app/c?",
            ),
            ("/e", "include: [broken.yaml]", "/e /app/.env? /app/broken.yaml unparsed"),
        ];
        for (env_file, text, expected) in cases {
            let compose = Compose {
                project: "app".to_owned(),
                service: "etcd".to_owned(),
                directory: "/app".into(),
                files: vec!["/app/c.yaml".into()],
                env_files: env_file.split_whitespace().map(PathBuf::from).collect(),
            };
            let mut found = Vec::new();
            let unparsed = visit(&compose, &mut |path, naming| {
                if path.ends_with("c.yaml") {
                    return Some(text.into());
                }
                let mark = if matches!(naming, Naming::Word | Naming::Mention) { "?" } else { "" };
                found.push(format!("{}{mark}", path.display()));
                others.iter().find(|(name, _)| path == Path::new(name)).map(|(_, it)| (*it).into())
            });
            found.extend(unparsed.iter().map(|_| "unparsed".to_owned()));
            assert_eq!(found.join(" "), expected, "{text}");
        }
    }
}
