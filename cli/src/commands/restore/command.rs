//! Builds the command that repeats a restore on another host, without the target flags.

use std::path::Path;

use etcdr_schemas::config::EXTERNAL_URL_PREFIX;
use etcdr_schemas::message::quote;

use crate::context::absolute_path;
use crate::failure::Result;
use crate::options::{Global, is_reusable_key_file};

/// Returns an `etcdr restore` command that restores the same file on another host.
pub(super) fn restore_of_file(file: &Path) -> Result<String> {
    Ok(format!("etcdr restore --file {}", quote_absolute_path(file)?))
}

/// Returns the same for a recovery point. `pinned_name` must be a snapshot ID or a revision with
/// its timeline, because the meaning of any other name can change.
pub(super) fn restore_of_name(pinned_name: &str) -> String {
    format!("etcdr restore {}", quote(pinned_name))
}

/// Returns the flags that open the repository in any environment, each after a space.
pub(super) fn repository_flags(global: &Global) -> Result<String> {
    let config = &global.settings.config;
    let mut words = Vec::new();
    if let Some(file) = global.config_path()? {
        words.push(format!("--config {}", quote_absolute_path(&file)?));
    }
    words.push(format!("--repository {}", quote_repository_location(&config.repository.url)?));
    words.push(format!("--cluster {}", quote(global.cluster.as_str())));

    for identity in &config.restore.identities {
        // A decryption key from a pipe or the environment has no path that can be reused.
        let file = match identity.path().map(Path::new) {
            Some(file) if is_reusable_key_file(file) => quote_absolute_path(file)?,
            _ => "IDENTITY-FILE".to_owned(),
        };
        words.push(format!("--identity {file}"));
    }
    if let Some(file) = global.typed_credentials() {
        words.push(format!("--credentials {}", quote_absolute_path(file)?));
    }
    for (flag, file) in [
        ("--public-key", &config.repository.public_key),
        ("--store-cacert", &config.repository.cacert),
    ] {
        if let Some(file) = file {
            words.push(format!("{flag} {}", quote_absolute_path(Path::new(file))?));
        }
    }
    Ok(format!(" {}", words.join(" ")))
}

/// Quotes a repository location for the shell, and makes it absolute if it is a local directory.
fn quote_repository_location(text: &str) -> Result<String> {
    if let Some(url) = text.strip_prefix(EXTERNAL_URL_PREFIX) {
        return Ok(format!("{EXTERNAL_URL_PREFIX}{}", quote_repository_location(url)?));
    }

    let relative = text.strip_prefix("file:").filter(|rest| !rest.starts_with("//"));
    match relative.or_else(|| text.starts_with(['/', '.']).then_some(text)) {
        Some(directory) => quote_absolute_path(Path::new(directory)),
        None => Ok(quote(text)),
    }
}

/// Returns the absolute form of `path`, quoted for the shell.
fn quote_absolute_path(path: &Path) -> Result<String> {
    Ok(quote(&absolute_path(path)?.display().to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_directories_become_absolute_and_urls_are_unchanged() {
        let current_dir = std::path::absolute(".").unwrap().display().to_string();
        for (input, suffix) in [("file:repo", "/repo"), ("./a:b", "/a:b"), ("/x/y", "/x/y")] {
            let printed = quote_repository_location(input).unwrap();
            let is_absolute = printed.starts_with('/') && printed.ends_with(suffix);
            assert!(
                is_absolute && (input.starts_with('/') || printed.contains(&current_dir)),
                "{printed}"
            );
        }

        for url in ["s3://bucket/etcd", "file:///x/y", "az://c"] {
            assert_eq!(quote_repository_location(url).unwrap(), url);
        }
    }
}
