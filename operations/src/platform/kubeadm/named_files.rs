//! Follows the paths in a static pod's flags, and those in the configuration files that they name.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use serde_json::Value;

use super::host::StaticPod;
use crate::support::go_yaml;

/// The number of levels of files, starting with those that the flags name.
const MAX_DEPTH: usize = 3;
const MAX_FILES: usize = 200;
/// The endings of the fields whose value may be a path, such as `kubeConfigFile` and `client-key`.
const PATH_FIELD_ENDINGS: [&str; 8] =
    ["path", "file", "config", "certificate", "cert", "key", "authority", "bundle"];

/// How a pod refers to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Naming {
    Flag,
    /// A field has an absolute path within the pod's volumes.
    AbsolutePath,
    /// A field has a word, which is a relative path only if the file exists.
    Word,
}

/// Calls `read` once with the host path of each file that `pod` names. It returns the contents.
pub(crate) fn visit(pod: &StaticPod, mut read: impl FnMut(&Path, Naming) -> Option<Vec<u8>>) {
    let mut level: Vec<_> =
        pod.referenced_paths().map(|it| (it.to_owned(), Naming::Flag)).collect();
    let mut visited = BTreeSet::new();
    for _ in 0..MAX_DEPTH {
        for (path, naming) in std::mem::take(&mut level) {
            let Some(host_path) = pod.host_path(&path) else { continue };
            if visited.len() >= MAX_FILES || !visited.insert(host_path.clone()) {
                continue;
            }
            let text = read(&host_path, naming).and_then(|it| String::from_utf8(it).ok());
            let text = text.filter(|text| !text.starts_with("-----BEGIN"));
            if let Some(document) = text.as_deref().and_then(go_yaml::parse) {
                find_paths(&document, path.parent().unwrap_or(&path), &mut level);
            }
        }
    }
}

/// Adds the values that may be paths. The parser has bounded the depth of `value`.
fn find_paths(value: &Value, directory: &Path, found: &mut Vec<(PathBuf, Naming)>) {
    for item in value.as_array().into_iter().flatten() {
        find_paths(item, directory, found);
    }
    for (field, value) in value.as_object().into_iter().flatten() {
        let field = field.to_lowercase();
        match value.as_str().map(Path::new) {
            Some(path) if PATH_FIELD_ENDINGS.iter().any(|ending| field.ends_with(ending)) => {
                let naming = if path.is_absolute() { Naming::AbsolutePath } else { Naming::Word };
                found.push((normalize(&directory.join(path)), naming));
            }
            _ => find_paths(value, directory, found),
        }
    }
}

/// Resolves `..`, so that a path cannot leave a volume once it is mapped to the host.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir => drop(normal.pop()),
            other => normal.push(other),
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
