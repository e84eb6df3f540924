//! Reads and edits a static pod manifest.
//!
//! A manifest is a Pod in YAML or JSON. Its flags name paths inside the container, which volume
//! mounts map to the host.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::path::{Path, PathBuf};

use etcdr_repository::{FileContent, HostFile};
use etcdr_setup::support::go_yaml;
use serde_json::Value;

use crate::file_flags::{self, parse_flags, split_flag};
use crate::process_settings::flag_of_variable;

const MAX_MANIFEST_BYTES: u64 = 1 << 20;
const MAX_CONTAINERS: usize = 16;
/// Limits what `$(VARIABLE)` references can expand to.
const MAX_EXPANDED_ARG_BYTES: usize = 64 << 10;
/// The names of kubeadm's containers, which are also the names of their executables.
const CONTROL_PLANE_PROGRAMS: [&str; 4] =
    ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"];

/// The manifest of a static pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaticPod {
    /// The original text of the manifest.
    text: String,
    /// The parsed manifest.
    parsed_manifest: Value,
    /// The JSON pointer to the main container.
    container_json_pointer: String,
    /// The command and its arguments, with variables expanded.
    command_line: Vec<String>,
    /// The flags from the environment, followed by those from the command line.
    flags: Vec<(String, String)>,
}

impl StaticPod {
    /// Reads a manifest. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read, and with [`io::ErrorKind::InvalidData`] if it is neither
    /// YAML nor JSON.
    pub fn read(path: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let text = io::read_to_string(file.take(MAX_MANIFEST_BYTES))?;

        let Some(pod) = Self::parse(&text) else {
            let message = format!("{} is not valid YAML or JSON", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        };
        Ok(Some(pod))
    }

    /// Parses a manifest that was saved with a snapshot.
    pub(crate) fn from_host_file(file: &HostFile) -> Option<Self> {
        let FileContent::Bytes(bytes) = &file.content else { return None };
        Self::parse(str::from_utf8(bytes).ok()?)
    }

    /// Parses a manifest in YAML or JSON. Returns `None` if the text is neither.
    pub fn parse(text: &str) -> Option<Self> {
        let document = go_yaml::parse(text)?;
        let pointer = main_container_pointer(&document);
        Some(Self::of_container(text, document, pointer))
    }

    /// Returns a view for each container that mounts a volume, with it as the main container.
    pub(crate) fn containers_with_mounts(&self) -> impl Iterator<Item = Self> {
        let mut pointers = Vec::new();
        for list in ["containers", "initContainers"] {
            for (index, container) in array_items(&self.parsed_manifest["spec"][list]).enumerate() {
                if container["volumeMounts"][0].is_object() {
                    pointers.push(format!("/spec/{list}/{index}"));
                }
            }
        }
        pointers.truncate(MAX_CONTAINERS);

        pointers
            .into_iter()
            .map(|pointer| Self::of_container(&self.text, self.parsed_manifest.clone(), pointer))
    }

    fn of_container(text: &str, document: Value, pointer: String) -> Self {
        let container = document.pointer(&pointer).unwrap_or(&Value::Null);

        let variables: Vec<_> = array_items(&container["env"])
            .filter_map(|entry| Some((entry["name"].as_str()?, entry["value"].as_str()?)))
            .collect();
        let words: Vec<_> = container_command_line(container)
            .map(|word| expand_variables(word, &variables))
            .collect();

        let mut flags = Vec::new();
        for (name, value) in &variables {
            if let Some(flag) = flag_of_variable(name) {
                flags.push((flag, expand_variables(value, &variables)));
            }
        }
        flags.extend(parse_flags(&words));

        Self {
            text: text.to_owned(),
            parsed_manifest: document,
            container_json_pointer: pointer,
            command_line: words,
            flags,
        }
    }

    /// Returns the text of the manifest.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the value of a flag, or of its `ETCD_*` variable. The last occurrence takes
    /// precedence.
    #[must_use]
    pub fn flag(&self, name: &str) -> Option<&str> {
        self.flag_values(name).last()
    }

    /// Returns the value of each occurrence of a flag.
    pub(crate) fn flag_values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        self.flags.iter().filter(move |(flag, _)| flag == name).map(|(_, value)| value.as_str())
    }

    /// Returns the arguments that the container's process is started with.
    pub(crate) fn arguments(&self) -> Vec<String> {
        self.command_line.iter().skip(1).cloned().collect()
    }

    /// Returns `false` for a document of another kind.
    pub(crate) fn is_pod(&self) -> bool {
        let spec = &self.parsed_manifest["spec"];
        self.name().is_some() || !self.command_line.is_empty() || spec["containers"].is_array()
    }

    /// Returns the name of the pod.
    pub(crate) fn name(&self) -> Option<&str> {
        self.parsed_manifest["metadata"]["name"].as_str()
    }

    /// Returns the image of the main container.
    pub(crate) fn image(&self) -> Option<&str> {
        self.main_container()["image"].as_str()
    }

    fn main_container(&self) -> &Value {
        self.parsed_manifest.pointer(&self.container_json_pointer).unwrap_or(&Value::Null)
    }

    /// Maps a path in the container to the host. Returns `None` unless the path is on a `hostPath`
    /// volume. A container without any mounts is assumed to share the host's file system.
    pub(crate) fn host_path(&self, path: &Path) -> Option<PathBuf> {
        let mounts = &self.main_container()["volumeMounts"];
        if array_items(mounts).next().is_none() {
            return if path.is_absolute() { Some(path.to_owned()) } else { None };
        }

        let mut containing = Vec::new();
        for mount in array_items(mounts) {
            if let Some(mount_path) = mount["mountPath"].as_str()
                && let Ok(rest) = path.strip_prefix(mount_path)
            {
                containing.push((mount, rest));
            }
        }
        let (mount, rest) =
            containing.into_iter().min_by_key(|(_, rest)| rest.components().count())?;
        if mount.get("subPathExpr").is_some() {
            return None;
        }

        let volume = self.volumes().find(|volume| volume["name"] == mount["name"])?;
        let root = Path::new(volume["hostPath"]["path"].as_str()?);
        let mounted = root.join(mount["subPath"].as_str().unwrap_or_default());
        // Collecting the components removes a trailing slash.
        Some(mounted.join(rest).components().collect())
    }

    /// Returns the path in a flag's value, mapped to the host.
    pub(crate) fn host_path_from_flag(&self, name: &str) -> Option<PathBuf> {
        self.host_path(Path::new(self.flag(name)?))
    }

    /// Returns the paths in the container of the keys, certificates and configuration files that
    /// the flags may name.
    pub(crate) fn referenced_paths(&self) -> impl Iterator<Item = &Path> {
        let mut paths = self.required_paths();
        for (name, value) in &self.flags {
            if file_flags::may_name_file(name) {
                paths.push(value);
            }
        }
        paths.into_iter().map(Path::new)
    }

    /// Returns every absolute path in the container's arguments, variables and mount points, except
    /// those of its logs.
    pub(crate) fn mentioned_paths(&self) -> Vec<&Path> {
        let container = self.main_container();
        let variables = array_items(&container["env"]);
        let mounts = array_items(&container["volumeMounts"]);

        let mut texts: Vec<_> = self.command_line.iter().map(String::as_str).collect();
        texts.extend(self.flags.iter().map(|(_, value)| value.as_str()));
        texts.extend(variables.filter_map(|variable| variable["value"].as_str()));
        texts.extend(mounts.filter_map(|mount| mount["mountPath"].as_str()));

        texts.retain(|text| text.starts_with('/') && !self.is_log_path(text));
        texts.into_iter().map(Path::new).collect()
    }

    fn is_log_path(&self, path: &str) -> bool {
        self.flags.iter().any(|(name, value)| value == path && name.contains("log"))
    }

    /// Returns the type of the `hostPath` volume at `host_path`, which is empty if the volume has
    /// none. Returns `None` if no volume has exactly that path.
    pub(crate) fn volume_type(&self, host_path: &Path) -> Option<&str> {
        let mut volumes = self.volumes().map(|volume| &volume["hostPath"]);
        let volume =
            volumes.find(|volume| volume["path"].as_str().map(Path::new) == Some(host_path))?;
        Some(volume["type"].as_str().unwrap_or_default())
    }

    /// Like [`Self::referenced_paths`], as paths on the host.
    pub(crate) fn referenced_files(&self) -> impl Iterator<Item = PathBuf> {
        let paths = self.referenced_paths().filter_map(|path| self.host_path(path));
        paths.collect::<BTreeSet<_>>().into_iter()
    }

    /// Returns the host paths of the files without which the program is certain not to start. An
    /// init container may create any file.
    pub(crate) fn required_files(&self) -> impl Iterator<Item = PathBuf> {
        let has_init = array_items(&self.parsed_manifest["spec"]["initContainers"]).count() > 0;
        let paths = if has_init { Vec::new() } else { self.required_paths() };
        paths.into_iter().filter_map(|path| self.host_path(Path::new(path)))
    }

    fn required_paths(&self) -> Vec<&str> {
        let flags = self.flags.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        file_flags::required_files(flags)
    }

    /// Returns the `hostPath` volumes that the kubelet does not create if they are missing.
    pub(crate) fn required_host_paths(&self) -> impl Iterator<Item = PathBuf> {
        let mut paths = Vec::new();
        for volume in self.volumes() {
            let kind = volume["hostPath"]["type"].as_str().unwrap_or_default();
            if !kind.ends_with("OrCreate")
                && let Some(path) = volume["hostPath"]["path"].as_str()
            {
                paths.push(PathBuf::from(path));
            }
        }
        paths.into_iter()
    }

    /// Returns the paths of all `hostPath` volumes.
    pub(crate) fn host_paths(&self) -> impl Iterator<Item = &Path> {
        self.volumes().filter_map(|volume| volume["hostPath"]["path"].as_str()).map(Path::new)
    }

    fn volumes(&self) -> impl Iterator<Item = &Value> {
        array_items(&self.parsed_manifest["spec"]["volumes"])
    }

    /// Returns a copy of this manifest with the flag `name` set to `new_value`. A new flag is
    /// placed after the flag `after`. Returns `None` if the manifest has neither flag.
    ///
    /// Comments and layout are preserved if the manifest has one flag per line, as kubeadm writes
    /// it. Any other manifest is rewritten as JSON.
    #[must_use]
    pub fn with_flag(&self, name: &str, new_value: &str, after: &str) -> Option<Self> {
        let anchor = [name, after].into_iter().find(|flag| self.flag(flag).is_some())?;
        let mut document = self.parsed_manifest.clone();
        set_flag(document.pointer_mut(&self.container_json_pointer)?, name, new_value, after)?;

        Self::from_edit(&set_flag_in_text(&self.text, name, new_value, anchor), &document)
    }

    /// Returns the edited `text` if it means `document`, and otherwise `document` as JSON.
    fn from_edit(text: &str, document: &Value) -> Option<Self> {
        if let Some(edited) = Self::parse(text)
            && edited.parsed_manifest == *document
        {
            return Some(edited);
        }
        Self::parse(&serde_json::to_string_pretty(document).ok()?)
    }

    /// Returns a copy of this manifest without the flags whose names are `unwanted`.
    pub(crate) fn without_flags(&self, unwanted: impl Fn(&str) -> bool) -> Option<Self> {
        let mut document = self.parsed_manifest.clone();
        let container = document.pointer_mut(&self.container_json_pointer)?;
        for field in ["command", "args"] {
            let Some(Value::Array(words)) = container.get_mut(field) else { continue };
            let flags = words.iter().filter_map(|word| split_flag(word.as_str()?));
            let mut names: Vec<_> = flags.map(|(name, _)| name.to_owned()).collect();
            names.retain(|name| unwanted(&name.replace('_', "-")));
            for name in names {
                for range in flag_occurrences(words, &name).into_iter().rev() {
                    words.drain(range);
                }
            }
        }

        let mut text = String::new();
        for line in self.text.split_inclusive('\n') {
            if let Some(word) = line.trim().strip_prefix("- ")
                && let Some((name, _)) = split_flag(word)
                && unwanted(&name.replace('_', "-"))
            {
                continue;
            }
            text.push_str(line);
        }
        Self::from_edit(&text, &document)
    }
}

/// Returns the elements of a JSON array, or nothing if `list` is not an array.
fn array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the JSON pointer to the control-plane container, ignoring sidecars.
fn main_container_pointer(document: &Value) -> String {
    // A bare list of arguments is treated as the container itself.
    if document.is_array() {
        return String::new();
    }

    let containers = &document["spec"]["containers"];
    let by_name = array_items(containers)
        .position(|container| container["name"].as_str().is_some_and(is_control_plane_program));
    let by_command = array_items(containers).position(|container| {
        container_command_line(container).next().is_some_and(is_control_plane_program)
    });
    format!("/spec/containers/{}", by_name.or(by_command).unwrap_or(0))
}

fn is_control_plane_program(path: &str) -> bool {
    CONTROL_PLANE_PROGRAMS.contains(&path.rsplit('/').next().unwrap_or(path))
}

/// Returns a container's command, followed by its arguments.
fn container_command_line(container: &Value) -> impl Iterator<Item = &str> {
    let lists = [container, &container["command"], &container["args"]];
    lists.into_iter().flat_map(array_items).filter_map(Value::as_str)
}

/// Replaces `$(NAME)` references as the kubelet does. Unknown variables are left unchanged.
fn expand_variables(word: &str, variables: &[(&str, &str)]) -> String {
    let mut parts = word.split("$(");
    let mut expanded = parts.next().unwrap_or_default().to_owned();

    for part in parts {
        if expanded.len() < MAX_EXPANDED_ARG_BYTES
            && let Some((name, rest)) = part.split_once(')')
            && let Some((_, value)) = variables.iter().rfind(|(variable, _)| *variable == name)
        {
            expanded.push_str(value);
            expanded.push_str(rest);
        } else {
            expanded.push_str("$(");
            expanded.push_str(part);
        }
    }
    expanded
}

/// Sets a flag wherever the container defines it. etcd exits if a flag is set both in its
/// environment and on its command line.
fn set_flag(container: &mut Value, name: &str, new_value: &str, after: &str) -> Option<()> {
    let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
    if let Some(Value::Array(entries)) = container.get_mut("env")
        && let Some(entry) = entries.iter_mut().find(|entry| entry["name"] == *variable)
    {
        *entry = serde_json::json!({"name": variable, "value": new_value});
        return Some(());
    }

    let mut lists: Vec<&mut Vec<Value>> = match container {
        Value::Array(words) => vec![words],
        other => other
            .as_object_mut()?
            .iter_mut()
            .filter(|(field, _)| *field == "command" || *field == "args")
            .filter_map(|(_, list)| list.as_array_mut())
            .collect(),
    };
    let word = Value::from(format!("--{name}={new_value}"));

    let mut is_set = false;
    for words in &mut lists {
        for range in flag_occurrences(words, name).into_iter().rev() {
            words.splice(range, [word.clone()]);
            is_set = true;
        }
    }
    if is_set {
        return Some(());
    }

    let index = lists.iter().position(|words| !flag_occurrences(words, after).is_empty());
    let words = lists.get_mut(index.unwrap_or(0))?;
    match flag_occurrences(words, after).last() {
        Some(range) => words.insert(range.end, word),
        None => words.push(word),
    }
    Some(())
}

/// Returns the range of words that each occurrence of a flag occupies.
fn flag_occurrences(words: &[Value], name: &str) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let Some((flag, value)) = word.as_str().and_then(split_flag) else { continue };
        if flag != name {
            continue;
        }

        let next = words.get(index + 1).and_then(Value::as_str);
        let takes_next = value.is_none() && next.is_some_and(|next| !next.starts_with('-'));
        let length = if takes_next { 2 } else { 1 };
        ranges.push(index..index + length);
    }
    ranges
}

/// Sets a flag by editing the manifest's text. Replaces the value on the line of the flag `anchor`,
/// or adds a line after it if `name` is a different flag.
fn set_flag_in_text(text: &str, name: &str, new_value: &str, anchor: &str) -> String {
    let mut edited = String::new();
    for line in text.split_inclusive('\n') {
        let mut line = line.to_owned();
        match flag_value_range(&line, anchor) {
            Some(range) if anchor == name => line.replace_range(range, new_value),
            Some(_) => {
                let indent = " ".repeat(line.len() - line.trim_start().len());
                line = format!("{line}{indent}- --{name}={new_value}\n");
            }
            None => {}
        }
        edited.push_str(&line);
    }
    edited
}

/// Locates the value in a line such as `- --name=value # comment`.
fn flag_value_range(line: &str, name: &str) -> Option<Range<usize>> {
    let item = line.trim_start().strip_prefix("- ")?.trim_start();
    let flag = item.trim_start_matches(['"', '\'']).strip_prefix("--")?;
    let rest = flag.strip_prefix(name)?.strip_prefix('=')?;

    let end = match item.chars().next() {
        Some(quote @ ('"' | '\'')) => rest.find(quote)?,
        _ => rest.find(" #").unwrap_or(rest.len()),
    };
    let start = line.len() - rest.len();
    Some(start..start + rest.get(..end)?.trim_end().len())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KUBEADM: &str = "spec:\n  containers:\n  - command:\n    - etcd\n    \
        - --name=cp1 # the host\n    - \"--data-dir=/var/lib/etcd\"\n    \
        # - --name=other\n    - --initial-cluster=cp1=https://10.0.0.1:2380\n    \
        - --cert-file=/no/such/server.crt\n    - --etcd-prefix=/registry\n    \
        - --log-file=/var/log/a\n    image: etcd\n";

    #[test]
    fn editing_a_kubeadm_manifest_changes_only_one_line() {
        let pod = StaticPod::parse(KUBEADM).unwrap();
        let cases = [
            ("name", "cp2", "    - --name=cp2 # the host\n"),
            ("data-dir", "/d", "    - \"--data-dir=/d\"\n"),
            ("initial-cluster", "a=b,c=d", "    - --initial-cluster=a=b,c=d\n"),
            ("initial-cluster-state", "existing", "    - --initial-cluster-state=existing\n"),
        ];
        for (name, value, line) in cases {
            let edited = pod.with_flag(name, value, "initial-cluster").unwrap();
            assert_eq!(edited.flag(name), Some(value));

            let lines = edited.text.split_inclusive('\n');
            assert_eq!(lines.filter(|line| !KUBEADM.contains(line)).collect::<Vec<_>>(), [line]);
            let removed = KUBEADM.lines().filter(|line| !edited.text.contains(line)).count();
            assert_eq!(removed, usize::from(pod.flag(name).is_some()), "{name}");
        }
        assert_eq!(pod.with_flag("a", "b", "c"), None);
        assert_eq!(pod.referenced_files().collect::<Vec<_>>(), [Path::new("/no/such/server.crt")]);
    }

    #[test]
    fn flags_are_read_and_set_in_every_form_that_the_kubelet_and_etcd_accept() {
        let containers = [
            "[{command: [etcd, --name=a, --initial-cluster=x]}]",
            "[{command: [etcd], args: [--name, a, -initial-cluster, x, --debug]}]",
            "[{command: [/bin/etcd, --name=b, --initial-cluster=x, --name=a]}]",
            "[{name: etcd, command: [etcd], env: [{name: ETCD_NAME, value: a}, \
             {name: ETCD_INITIAL_CLUSTER, value: x}]}]",
            "[{command: [etcd, '--name=$(N)', --initial-cluster=x], env: [{name: 'N', value: a}]}]",
            "\n  - command:\n    - sidecar\n    - --initial-cluster=s\n  \
             - name: etcd\n    args:\n    - --name=a\n    - --initial-cluster=x\n  \
             - command:\n    - sidecar\n    - --name=s\n",
        ];
        let json = r#"{"spec":{"containers":[{"command":["etcd","--name=a",
            "--initial-cluster=x"]}]}}"#;
        let texts = containers.map(|list| format!("spec:\n  containers: {list}"));
        let windows = format!("\u{feff}{}", texts[5].replace('\n', "\r\n"));

        for text in texts.into_iter().chain([json.to_owned(), windows]) {
            let pod = StaticPod::parse(&text).expect(&text);
            assert_eq!([pod.flag("name"), pod.flag("initial-cluster")], [Some("a"), Some("x")]);

            let edited = pod.with_flag("initial-cluster", "y", "name").unwrap();
            let edited = edited.with_flag("initial-cluster-state", "z", "initial-cluster").unwrap();
            let edited = StaticPod::parse(edited.text()).unwrap();
            let values = ["name", "initial-cluster", "initial-cluster-state"];
            assert_eq!(values.map(|name| edited.flag(name)), ["a", "y", "z"].map(Some), "{text}");

            let count = edited.flags.iter().filter(|(name, _)| name == "initial-cluster").count();
            assert_eq!(count, 1, "{text}");
            assert_eq!(edited.text.contains("cluster=s"), text.contains("cluster=s"), "{text}");
        }
    }

    #[test]
    fn container_paths_are_mapped_to_the_host() {
        let pod = StaticPod::parse(
            "spec:
              containers:
              - volumeMounts:
                - {name: data, mountPath: /var/lib/etcd/}
                - {name: disk, mountPath: /var/lib/etcd/member/wal, subPath: wal}
                - {name: file, mountPath: /etc/e.yaml}
                - {name: memory, mountPath: /tmp}
              volumes:
              - {name: data, hostPath: {path: /restored, type: DirectoryOrCreate}}
              - {name: disk, hostPath: {path: /ssd, type: Directory}}
              - {name: file, hostPath: {path: /keys/enc.yaml}}
              - {name: memory, emptyDir: {}}",
        );
        let pod = pod.unwrap();
        let cases = [
            ("/var/lib/etcd", Some("/restored")),
            ("/var/lib/etcd/default", Some("/restored/default")),
            ("/var/lib/etcd/member/wal", Some("/ssd/wal")),
            ("/etc/e.yaml", Some("/keys/enc.yaml")),
            ("/var/lib/etcd2", None),
            ("/tmp/etcd", None),
            ("default.etcd", None),
        ];
        for (path, expected) in cases {
            let host_path = pod.host_path(Path::new(path));
            assert_eq!(host_path.as_deref().and_then(Path::to_str), expected, "{path}");
        }

        let required: Vec<_> = pod.required_host_paths().collect();
        assert_eq!(required, ["/ssd", "/keys/enc.yaml"].map(PathBuf::from));
    }
}
