//! Carries the agent's configuration, without secrets, to a machine that replaces its host.

use std::path::Path;

use etcdr_repository::{FileContent, HostFile};
use etcdr_setup::support::text_file::read_text;
use etcdr_setup::support::yaml_edit;
use serde_json::Value;

pub(super) const CONFIG_DIR: &str = "/etc/etcdr";
/// The file in which `agent install` writes the agent's configuration.
pub const CONFIG_PATH: &str = "/etc/etcdr/etcdr.yaml";
/// The place where a recovery leaves the configuration for `agent install`. At its own path, it
/// would make every command fail, because the secrets that it names are missing.
pub const RESTORED_CONFIG_PATH: &str = "/etc/etcdr/etcdr.yaml.restored";
/// The settings whose value can be a secret rather than the path of one.
const SECRET_KEYS: [&str; 2] = ["watch.heartbeat_url", "restore.identities"];

/// Returns the configuration, unless the files that it names are saved with it.
fn find_alone(files: &mut [HostFile]) -> Option<&mut HostFile> {
    let mut own = files.iter_mut().filter(|file| file.path.starts_with(CONFIG_DIR));
    let first = own.next()?;
    if first.path != Path::new(CONFIG_PATH) || own.next().is_some() {
        return None;
    }
    Some(first)
}

/// Removes the secrets from the configuration, or all of its text if it cannot be edited.
pub fn remove_secrets(files: &mut [HostFile]) {
    let Some(HostFile { content: FileContent::Bytes(bytes), .. }) = find_alone(files) else {
        return;
    };

    let mut text = String::from_utf8_lossy(bytes).into_owned();
    for key in SECRET_KEYS {
        let Some(edited) = yaml_edit::set(&text, key, &Value::Null) else {
            bytes.clear();
            return;
        };
        text = edited;
    }
    *bytes = text.into();
}

/// Redirects the saved configuration to [`RESTORED_CONFIG_PATH`], or drops it if this host has one.
pub(crate) fn prepare_for_restore(files: &mut Vec<HostFile>) {
    let Some(file) = find_alone(files) else { return };
    file.path = RESTORED_CONFIG_PATH.into();
    if read_document(CONFIG_PATH).is_some() {
        files.retain(|file| !is_restored_config(file));
    }
}

/// Returns `true` if `file` is the saved configuration of an agent, as a recovery writes it.
pub fn is_restored_config(file: &HostFile) -> bool {
    file.path == Path::new(RESTORED_CONFIG_PATH)
}

/// Returns the restored configuration, if this host still lacks its agent.
pub fn awaiting_installation() -> Option<Value> {
    let restored = read_document(RESTORED_CONFIG_PATH)?;
    if read_document(CONFIG_PATH).is_some() {
        return None;
    }
    Some(restored)
}

fn read_document(path: &str) -> Option<Value> {
    let text = read_text(path.as_ref()).ok()?;
    let document = yaml_edit::parse(&text).ok()?;
    if document.is_object() { Some(document) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_removed_unless_the_whole_directory_is_saved() {
        let secret = "# mine\nwatch:\n  heartbeat_url: https://secret\n";
        let cases = [
            (secret, "/etc/etcd.env", "# mine\nwatch:\n"),
            ("restore: {identities: [AGE-SECRET-KEY-1]}\ncluster: a\n", "/a", "cluster: a\n"),
            ("watch: {heartbeat_url: https://secret", "/a", ""),
            (secret, "/etc/etcdr/store.env", secret),
        ];
        for (text, other, expected) in cases {
            let mut files = [CONFIG_PATH, other].map(|path| {
                let content = FileContent::Bytes(text.into());
                HostFile { path: path.into(), mode: 0o644, uid: 0, gid: 0, content }
            });
            remove_secrets(&mut files);
            let texts = [expected, text].map(|it| FileContent::Bytes(it.into()));
            assert_eq!(files.map(|file| file.content), texts, "{text}");
        }
    }
}
