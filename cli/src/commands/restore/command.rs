//! How a restore is typed on another machine, up to the flags of its target.

use std::path::Path;

use etcdr_restore_engine::quote;
use etcdr_restore_engine::stream::Source;
use etcdr_schemas::config::FILES;

use crate::context::absolute;
use crate::failure::Result;
use crate::options::{Global, is_reusable};

/// The command, complete: the snapshot's id and not `latest`, which may move on, and all settings
/// as flags, because the other machine may have another environment.
pub(super) fn typed(file: Option<&Path>, source: &Source, global: &Global) -> Result<String> {
    if let Some(file) = file {
        return Ok(format!("etcdr restore --file {}", path(file)?));
    }
    let config = &global.settings.config;
    let mut words = vec!["etcdr restore".to_owned(), quote(&source.label)];
    if let Some(file) = global.config_path() {
        words.push(format!("--config {}", path(&file)?));
    }
    words.push(format!("--repository {}", location(&config.repository.url)?));
    words.push(format!("--cluster {}", quote(global.cluster.as_str())));
    for identity in &config.restore.identities {
        // The identity may also have come from a pipe or from the environment.
        let file = Path::new(identity);
        let file = if is_reusable(file) { path(file)? } else { "IDENTITY-FILE".to_owned() };
        words.push(format!("--identity {file}"));
    }
    for (flag, file) in [
        ("--public-key", &config.repository.public_key),
        ("--store-cacert", &config.repository.cacert),
    ] {
        if let Some(file) = file {
            words.push(format!("{flag} {}", path(Path::new(file))?));
        }
    }
    Ok(words.join(" "))
}

/// A URL, or a directory on this machine.
fn location(text: &str) -> Result<String> {
    if let Some(url) = text.strip_prefix(FILES) {
        return Ok(format!("{FILES}{}", location(url)?));
    }
    let relative = text.strip_prefix("file:").filter(|rest| !rest.starts_with("//"));
    match relative.or_else(|| text.starts_with(['/', '.']).then_some(text)) {
        Some(directory) => path(Path::new(directory)),
        None => Ok(quote(text)),
    }
}

fn path(path: &Path) -> Result<String> {
    Ok(quote(&absolute(path)?.display().to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_printed_in_full_however_it_was_typed() {
        let here = std::path::absolute(".").unwrap().display().to_string();
        for (typed, tail) in [("file:repo", "/repo"), ("./a:b", "/a:b"), ("/x/y", "/x/y")] {
            let printed = location(typed).unwrap();
            let whole = printed.starts_with('/') && printed.ends_with(tail);
            assert!(whole && (typed.starts_with('/') || printed.contains(&here)), "{printed}");
        }
        for url in ["s3://bucket/etcd", "file:///x/y", "az://c"] {
            assert_eq!(location(url).unwrap(), url);
        }
    }
}
