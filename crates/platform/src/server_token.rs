//! The server token of k3s and RKE2, which encrypts the CAs and keys that they keep in etcd.
//!
//! The name of that bootstrap key is derived from the token, so a token can be matched with data
//! without decrypting anything.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use etcdr_node::Client;
use etcdr_repository::{FileContent, HostFile};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::outfile;
use etcdr_restore_engine::scan::Rows;
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::{ReadAt, Sha256Digest, SnapshotId};
use etcdr_setup::support::text_file::read_text;
use tokio::task::spawn_blocking;

use super::layout::{host_file_error, list_paths_with_prefix};
use super::snapshot_files::{SavedFileSearch, Searched};
use crate::Error;
use crate::instructions::quote_paths;

/// The reason why data without a bootstrap key does not fit a server.
pub const NO_BOOTSTRAP_KEY: &str = "the data has no bootstrap key, so it is not from k3s or RKE2";
const KEY_PREFIX: &str = "/bootstrap/";
const KEY_PREFIX_END: &str = "/bootstrap0";
const HASH_DIGITS: usize = 12;
/// A cluster has one bootstrap key, and two during a rotation.
const MAX_KEYS: u8 = 100;

/// A token, in its short form or as `K10<CA hash>::<user>:<secret>`. It cannot be printed.
#[derive(Clone)]
pub struct Token(String);

/// The bootstrap keys of a database. Other platforms have none.
#[derive(Debug, Default)]
pub struct BootstrapKeys(BTreeSet<String>);

/// The tokens of one server.
#[derive(Debug, Clone)]
pub struct TokenStore {
    /// The file that the server writes, and that it reads unless a token is configured.
    pub file: PathBuf,
    /// The token in the user's settings, and the files that may set it.
    pub configured: Option<(Token, Vec<PathBuf>)>,
    /// The directory in which recoveries keep every token that they have used or replaced.
    pub(crate) kept_dir: PathBuf,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TOKEN")
    }
}

impl Token {
    /// Reads the content of a token file. Returns `None` if it has no secret.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let token = Self(String::from_utf8_lossy(text).trim().to_owned());
        if token.secret().is_empty() { None } else { Some(token) }
    }

    fn read(path: &Path) -> Result<Option<Self>, Error> {
        match read_text(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(host_file_error(path)(error)),
            Ok(text) => Ok(Self::parse(text.as_bytes())),
        }
    }

    fn write(&self, path: &Path) -> Result<(), Error> {
        outfile::replace(path, format!("{}\n", self.0).as_bytes()).map_err(Error::HostWrite)
    }

    fn secret(&self) -> &str {
        if let Some(long_form) = self.0.strip_prefix("K10")
            && let Some(secret) = long_form.splitn(4, ':').nth(3)
        {
            return secret;
        }
        &self.0
    }

    fn hash(&self) -> String {
        Sha256Digest::of(self.secret().as_bytes()).to_string().chars().take(HASH_DIGITS).collect()
    }

    pub(crate) fn bootstrap_key(&self) -> String {
        format!("{KEY_PREFIX}{}", self.hash())
    }
}

/// Returns `true` if `path` is the token with which k3s or RKE2 encrypts its bootstrap data.
pub(super) fn is_k3s_or_rke2_token(path: &Path) -> bool {
    path.ends_with("server/token")
}

fn parse_bootstrap_key(key: &[u8]) -> Option<String> {
    let hash = key.strip_prefix(KEY_PREFIX.as_bytes())?;
    if hash.len() != HASH_DIGITS || !hash.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    Some(String::from_utf8_lossy(key).into_owned())
}

/// Returns a record's bootstrap key with `true` if the record deletes it, and the key's size.
fn select_bootstrap_key(row: RowKey, record: &KeyValue<'_>) -> Option<((String, bool), usize)> {
    let key = parse_bootstrap_key(record.key)?;
    Some(((key, row.tombstone), record.key.len()))
}

impl BootstrapKeys {
    /// Scans the records that `open` returns. That function may block.
    pub async fn of_database<R: ReadAt>(
        open: impl FnOnce() -> etcdr_restore_engine::Result<Rows<R>> + Send + 'static,
    ) -> Result<Self, Error> {
        spawn_blocking(move || {
            // Records arrive in revision order, so the last one of each key decides.
            let mut keys = BTreeSet::new();
            let unread =
                open()?.select_readable(&select_bootstrap_key, &mut |(key, is_deleted)| {
                    if is_deleted {
                        keys.remove(&key);
                    } else if keys.len() < MAX_KEYS.into() {
                        keys.insert(key);
                    }
                })?;
            if keys.is_empty() {
                unread.require_none()?;
            }
            Ok(Self(keys))
        })
        .await?
    }

    /// Reads the names of the bootstrap keys from a running cluster.
    pub async fn of_cluster(client: &Client) -> Result<Self, etcdr_node::Error> {
        let request = RangeRequest {
            key: KEY_PREFIX.into(),
            range_end: KEY_PREFIX_END.into(),
            limit: MAX_KEYS.into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        let records = client.range(request).await?.kvs;
        Ok(Self(records.iter().filter_map(|record| parse_bootstrap_key(&record.key)).collect()))
    }

    /// Returns `true` if the data has no bootstrap key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if `token` is the one from which one of the keys was derived.
    pub fn accept(&self, token: &Token) -> bool {
        self.0.contains(&token.bootstrap_key())
    }

    /// Searches the host files of every snapshot, newest first, because of token rotations.
    pub async fn find_saved_token(
        &self,
        search: SavedFileSearch<'_>,
    ) -> Result<Searched<(SnapshotId, Token)>, Error> {
        let ids = search.list().await?;
        search
            .run(ids, |id, files| match self.find_accepted_token(files) {
                Some(token) => ControlFlow::Break((id, token)),
                None => ControlFlow::Continue(()),
            })
            .await
    }

    fn find_accepted_token(&self, files: &[HostFile]) -> Option<Token> {
        for file in files {
            if is_k3s_or_rke2_token(&file.path)
                && let FileContent::Bytes(text) = &file.content
                && let Some(token) = Token::parse(text)
                && self.accept(&token)
            {
                return Some(token);
            }
        }
        None
    }
}

impl TokenStore {
    /// Reads the token that this host's server uses, if it has one.
    pub fn current(&self) -> Result<Option<Token>, Error> {
        Token::read(&self.file)
    }

    /// Returns the token on this host that matches `keys`. It may have been moved aside.
    pub fn find(&self, keys: &BootstrapKeys) -> Result<Option<Token>, Error> {
        let own = [self.file.clone(), self.file.with_extension("etcdr-before")];
        for path in own.into_iter().chain(list_paths_with_prefix(&self.kept_dir, "")) {
            if let Some(token) = Token::read(&path)?
                && keys.accept(&token)
            {
                return Ok(Some(token));
            }
        }

        if let Some((token, _)) = &self.configured
            && keys.accept(token)
        {
            return Ok(Some(token.clone()));
        }
        Ok(None)
    }

    /// Stores `token` for a start after an interruption, or for `--undo`.
    pub fn keep(&self, token: &Token) -> Result<(), Error> {
        token.write(&self.kept_dir.join(token.hash()))
    }

    /// Makes `token` the server's, and keeps the old one. The server must be held down.
    pub fn install(&self, token: &Token) -> Result<(), Error> {
        if let Some(old) = self.current()? {
            self.keep(&old)?;
        }
        token.write(&self.file)
    }

    /// Returns the command that disables a token in a configuration file or an environment file.
    pub fn removal_command(files: &[PathBuf]) -> String {
        let pattern = "^(token(-file)?:|(K3S|RKE2)_TOKEN(_FILE)?=)";
        format!("sed -Ei --follow-symlinks 's/{pattern}/# &/' {}", quote_paths(files))
    }

    /// Removes this server's secrets from a line of its log.
    pub(crate) fn redact(&self, line: &str) -> String {
        let mut line = line.to_owned();
        if let Some((token, _)) = &self.configured {
            line = line.replace(token.secret(), "TOKEN");
        }
        if let Ok(Some(token)) = self.current() {
            line = line.replace(token.secret(), "TOKEN");
        }
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_token_is_found_again_and_never_printed() {
        let root = tempfile::tempdir().unwrap();
        let [file, kept_dir] = ["token", "kept"].map(|name| root.path().join(name));
        let store = TokenStore { file, configured: None, kept_dir };
        let [old, new] =
            ["K10aa::server:abc\n", "s3cret"].map(|it| Token::parse(it.as_bytes()).unwrap());
        // The SHA-256 of "abc" is the first example of FIPS 180.
        let keys = BootstrapKeys(["/bootstrap/ba7816bf8f01".to_owned()].into());
        assert!(keys.accept(&old) && !keys.accept(&new));
        assert!(store.find(&keys).unwrap().is_none());

        store.install(&old).unwrap();
        store.install(&new).unwrap();
        assert_eq!(store.find(&keys).unwrap().unwrap().0, "K10aa::server:abc");
        assert_eq!(format!("{new:?}, {}", store.redact("bad s3cret")), "TOKEN, bad TOKEN");
    }
}
