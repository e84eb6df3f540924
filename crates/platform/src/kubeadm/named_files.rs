//! Follows the paths in a component's flags, and those in the configuration files that they name.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use etcdr_setup::support::go_yaml;
use serde_json::Value;

use super::host::StaticPod;

/// The number of levels of files, starting with those that the flags name.
const MAX_DEPTH: usize = 3;
const MAX_FILES: usize = 200;
/// The endings of the fields whose value may be a path, such as `kubeConfigFile` and `client-key`.
const PATH_FIELD_ENDINGS: [&str; 8] =
    ["path", "file", "config", "certificate", "cert", "key", "authority", "bundle"];

/// How a component refers to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Naming {
    /// A flag, or another setting whose value is always a file.
    Flag,
    /// A field has an absolute path within the pod's volumes, or a volume has no type.
    AbsolutePath,
    /// An argument, a variable or a mount has the path. The file may be absent, but its directory
    /// exists on the host.
    Mention,
    /// A value that is the path of a needed file only if that file exists.
    Word,
}

/// Calls `read` once with the host path of each file that the flags of `pod` name. It returns the
/// contents. Returns the YAML files that cannot be parsed.
pub(crate) fn visit(
    pod: &StaticPod,
    read: impl FnMut(&Path, Naming) -> Option<Vec<u8>>,
) -> Vec<PathBuf> {
    follow(named_by_flags(pod), |path| pod.host_path(path), read)
}

/// Like [`visit`], for a container of any program, whose flags etcdr does not know.
pub(crate) fn visit_container(
    container: &StaticPod,
    read: impl FnMut(&Path, Naming) -> Option<Vec<u8>>,
) -> Vec<PathBuf> {
    let mut paths = named_by_flags(container);
    for path in container.mentioned_paths() {
        let Some(host_path) = container.host_path(path) else { continue };
        let naming = match container.volume_type(&host_path) {
            Some("File" | "FileOrCreate") => Naming::Flag,
            Some("") => Naming::AbsolutePath,
            Some(_) => Naming::Word,
            None => Naming::Mention,
        };
        paths.push((path.to_owned(), naming));
    }
    follow(paths, |path| container.host_path(&normalize(path)), read)
}

fn named_by_flags(pod: &StaticPod) -> Vec<(PathBuf, Naming)> {
    pod.referenced_paths().map(|path| (path.to_owned(), Naming::Flag)).collect()
}

/// Like [`visit`], starting with the paths in `level`.
pub(crate) fn follow(
    mut level: Vec<(PathBuf, Naming)>,
    to_host: impl Fn(&Path) -> Option<PathBuf>,
    mut read: impl FnMut(&Path, Naming) -> Option<Vec<u8>>,
) -> Vec<PathBuf> {
    let mut visited = BTreeSet::new();
    let mut unparsed = Vec::new();
    for _ in 0..MAX_DEPTH {
        for (path, naming) in std::mem::take(&mut level) {
            let Some(host_path) = to_host(&path) else { continue };
            if visited.len() >= MAX_FILES || !visited.insert(host_path.clone()) {
                continue;
            }

            let Some(bytes) = read(&host_path, naming) else { continue };
            if bytes.starts_with(b"-----BEGIN") {
                continue;
            }

            match str::from_utf8(&bytes).ok().and_then(go_yaml::parse) {
                Some(document) => find_paths(&document, path.parent().unwrap_or(&path), &mut level),
                None if has_yaml_extension(&path) => unparsed.push(host_path),
                // Flags also name files in CSV, TOML and other formats.
                None => {}
            }
        }
    }
    unparsed
}

pub(crate) fn has_yaml_extension(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml")
}

/// Adds the values that may be paths. The parser has bounded the depth of `value`.
fn find_paths(value: &Value, directory: &Path, found: &mut Vec<(PathBuf, Naming)>) {
    if let Value::Array(items) = value {
        for item in items {
            find_paths(item, directory, found);
        }
    }

    let Value::Object(fields) = value else { return };
    for (field, value) in fields {
        let field = field.to_lowercase();
        if let Some(path) = value.as_str().map(Path::new)
            && PATH_FIELD_ENDINGS.iter().any(|ending| field.ends_with(ending))
        {
            let naming = if path.is_absolute() { Naming::AbsolutePath } else { Naming::Word };
            found.push((normalize(&directory.join(path)), naming));
        } else {
            find_paths(value, directory, found);
        }
    }
}

/// Resolves `..`, so that a path cannot leave a volume once it is mapped to the host.
pub(crate) fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            normal.pop();
        } else {
            normal.push(component);
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_followed_for_three_levels_within_the_volumes() {
        let pod = "spec:
            containers:
            - command: [kube-apiserver, --admission-control-config-file=/in/admission.yaml]
              volumeMounts: [{name: a, mountPath: /in}]
            volumes: [{name: a, hostPath: {path: /host}}]";
        let files = [
            (
                "/host/admission.yaml",
                "plugins: [{name: a.yaml, path: sub/event.yaml}, {path: ../etc/shadow},
                  {configuration: {kubeConfigFile: /in/hook.conf}}, {path: admission.yaml}]",
            ),
            ("/host/sub/event.yaml", "{tokenFile: /elsewhere/token, path: ../third.yaml}"),
            ("/host/hook.conf", "users: [user: {client-key: /in/hook.key}]"),
            ("/host/third.yaml", "path: fourth.yaml"),
        ];

        let mut visited = Vec::new();
        visit(&StaticPod::parse(pod).unwrap(), |path, naming| {
            visited.push(format!("{} {naming:?}", path.display()));
            files.iter().find(|(name, _)| path == Path::new(name)).map(|(_, it)| (*it).into())
        });
        let expected = [
            "/host/admission.yaml Flag",
            "/host/sub/event.yaml Word",
            "/host/hook.conf AbsolutePath",
            "/host/third.yaml Word",
            "/host/hook.key AbsolutePath",
        ];
        assert_eq!(visited, expected);
    }
}
