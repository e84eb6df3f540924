//! Finds the files without which Compose cannot create a service and those that it depends on.
//!
//! The attributes and the bases of relative paths follow the Compose Specification.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::record::Compose;
use crate::platform::kubeadm::named_files::{Naming, normalize};
use crate::platform::systemd::units::parse_environment_file;
use crate::support::go_yaml;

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
        let has_service =
            |it: &&Document| it.scope == scope && it.content["services"][&name].is_object();
        for document in project.documents.iter().filter(has_service).cloned().collect::<Vec<_>>() {
            let service = &document.content["services"][&name];
            project.read_files_of(service, &document.base);
            pending.extend(project.related_services(service, &document));
        }
    }
    project.unparsed
}

impl Project<'_> {
    /// Reads the `given` files, or else the `.env` of `directory`. Known variables take precedence.
    fn add_variables(&mut self, given: &[PathBuf], directory: &Path) {
        let default = given.is_empty().then(|| (directory.join(".env"), Naming::Word));
        let mut variables = BTreeMap::new();
        for (path, naming) in given.iter().map(|it| (normalize(it), Naming::Flag)).chain(default) {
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
            for include in items(&content["include"]).filter(|_| scope.is_none()) {
                let files = self.paths(include.get("path").unwrap_or(include), base);
                let given = self.paths(&include["project_directory"], base).pop();
                let directory = given.or_else(|| Some(files.first()?.parent()?.to_owned()));
                let Some(directory) = directory else { continue };
                self.add_variables(&self.paths(&include["env_file"], base), &directory);
                for file in &files {
                    self.load(file, &directory, scope);
                }
            }
            self.documents.push(Document { scope: scope.clone(), base: base.to_owned(), content });
        }
    }

    fn read_files_of(&mut self, service: &Value, base: &Path) {
        let mut files = Vec::new();
        for entry in items(&service["env_file"]).chain(items(&service["label_file"])) {
            let naming = if entry["required"] == false { Naming::Word } else { Naming::Flag };
            let paths = self.paths(entry.get("path").unwrap_or(entry), base);
            files.extend(paths.into_iter().map(|path| (path, naming)));
        }
        for kind in ["configs", "secrets"] {
            for name in
                items(&service[kind]).filter_map(|it| it.get("source").unwrap_or(it).as_str())
            {
                for Document { base, content, .. } in &self.documents {
                    let paths = self.paths(&content[kind][name]["file"], base);
                    files.extend(paths.into_iter().map(|path| (path, Naming::Flag)));
                }
            }
        }
        for volume in items(&service["volumes"]) {
            let text = volume.get("source").unwrap_or(volume).as_str().unwrap_or_default();
            let expanded = interpolate(text, &self.variables);
            let source = expanded.split(':').next().unwrap_or_default();
            let is_bind = volume["type"] == "bind" || source.starts_with(['.', '/']);
            files.extend(is_bind.then(|| (normalize(&base.join(source)), Naming::Word)));
        }

        for (path, naming) in files {
            (self.read)(&path, naming);
        }
    }

    /// Returns the services that `service` extends or depends on.
    fn related_services(&mut self, service: &Value, document: &Document) -> Vec<(Scope, String)> {
        let listed = items(&service["depends_on"]).filter_map(Value::as_str).map(str::to_owned);
        let mapped =
            service["depends_on"].as_object().into_iter().flat_map(|it| it.keys().cloned());
        let mut related: Vec<_> = listed.chain(mapped).map(|name| (None, name)).collect();

        let extends = &service["extends"];
        if let Some(name) = extends.get("service").unwrap_or(extends).as_str() {
            let file = self.paths(&extends["file"], &document.base).pop();
            if let Some(path) = &file {
                self.load(path, path.parent().unwrap_or(path), &file);
            }
            related.push((file.or_else(|| document.scope.clone()), name.to_owned()));
        }
        related
    }

    /// Returns the paths in a string, or in a list of strings.
    fn paths(&self, value: &Value, base: &Path) -> Vec<PathBuf> {
        let texts = items(value).filter_map(Value::as_str);
        texts.map(|text| normalize(&base.join(interpolate(text, &self.variables)))).collect()
    }
}

/// Returns the elements of a list, or else the value itself.
fn items(value: &Value) -> std::slice::Iter<'_, Value> {
    match value {
        Value::Array(list) => list.iter(),
        Value::Null => [].iter(),
        single => std::slice::from_ref(single).iter(),
    }
}

/// Replaces `$NAME`, `${NAME}` and `${NAME:-default}`. A variable that only the operator's shell
/// had remains, so that the file is reported as missing.
fn interpolate(text: &str, variables: &BTreeMap<String, String>) -> String {
    let mut parts = text.split('$');
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let name_length = |text: &str| {
            text.find(|it: char| !it.is_ascii_alphanumeric() && it != '_').unwrap_or(text.len())
        };
        let braced = part.strip_prefix('{').and_then(|it| it.split_once('}'));
        let (expression, rest) = braced.unwrap_or_else(|| part.split_at(name_length(part)));
        let (name, modifier) = expression.split_at(name_length(expression));

        let value = variables.get(name).map(String::as_str);
        let value = value.filter(|it| !it.is_empty() || !modifier.starts_with(':'));
        let default = modifier.trim_start_matches(':').strip_prefix('-');
        let replacement = value.or(default).filter(|_| result.len() < MAX_PATH_BYTES);
        result.extend(replacement.map_or(["$", part], |value| [value, rest]));
    }
    result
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
                let mark = if naming == Naming::Word { "?" } else { "" };
                found.push(format!("{}{mark}", path.display()));
                others.iter().find(|(name, _)| path == Path::new(name)).map(|(_, it)| (*it).into())
            });
            found.extend(unparsed.iter().map(|_| "unparsed".to_owned()));
            assert_eq!(found.join(" "), expected, "{text}");
        }
    }
}
