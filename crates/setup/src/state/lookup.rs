//! Finds the state directory of a repository, without accessing the repository.
//!
//! A directory is named after the repository's absolute location. Earlier versions named it after
//! the URL and the endpoint variables as they were written, so one such *legacy* directory can
//! match several locations, such as every `./repo`. It stays in use until one location claims it,
//! by opening a repository with the recorded ID.
//!
//! A claimed directory is not renamed, because a running agent may be writing its spool there.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use etcdr_schemas::file_watch::{self, Access};

use super::{MAX_STATE_FILE_BYTES, Pin, StateFolder, write_file};

/// The file in a legacy directory that contains the directory name of the location that claimed it.
const OWNER_FILE: &str = "claimed-by";
/// The file in a location's directory that contains the name of the legacy directory to use.
const LINK_FILE: &str = "stored-in";

/// The directories that may contain the local state of a repository.
#[derive(Debug, Clone)]
pub(crate) struct StateLookup {
    /// The directory that is named after the absolute location.
    pub(crate) current: StateFolder,
    /// The directory that earlier versions used for the same spelling. Often equal to `current`.
    pub(crate) legacy: StateFolder,
}

/// The directory to use.
enum Found {
    /// A directory that belongs to the location.
    Own(StateFolder),
    /// The legacy directory, with its recorded repository ID. It may belong to another location.
    Unclaimed(Option<String>),
}

impl StateLookup {
    /// Returns the directory that contains the local state.
    pub(crate) fn folder(&self) -> StateFolder {
        match self.find() {
            Found::Own(folder) => folder,
            Found::Unclaimed(_) => self.legacy.clone(),
        }
    }

    /// Returns the directory for a repository that was just created with the ID `id`. Its state
    /// must not replace the state of another repository with the same spelling.
    pub(crate) fn folder_for_new(&self, id: &str) -> StateFolder {
        match self.find() {
            Found::Own(folder) => folder,
            Found::Unclaimed(Some(recorded)) if recorded != id => self.current.clone(),
            Found::Unclaimed(_) => self.legacy.clone(),
        }
    }

    /// Claims the legacy directory for this location, whose repository has the ID `id`. Does
    /// nothing if another ID is recorded, so that a replaced repository is still reported.
    pub(crate) fn claim(&self, id: &str) -> io::Result<()> {
        let Found::Unclaimed(recorded) = self.find() else { return Ok(()) };
        if recorded.is_some_and(|recorded| recorded != id) {
            return Ok(());
        }

        // Other spellings follow the link, unless they have used `current` already.
        let is_used = file_watch::access(Access::Read, &self.current.0, Path::try_exists)?;
        if !is_used {
            write_file(&self.current.path_of(LINK_FILE), name_of(&self.legacy))?;
        }
        write_file(&self.legacy.path_of(OWNER_FILE), name_of(&self.current))
    }

    /// Selects the directory. The caller's next access reports a directory that cannot be read.
    fn find(&self) -> Found {
        let lookup = self.clone();
        file_watch::access(Access::Read, &self.current.0, move |_| lookup.read_directories())
            .unwrap_or_else(|_| Found::Own(self.current.clone()))
    }

    fn read_directories(&self) -> io::Result<Found> {
        let link = read_name(self.current.path_of(LINK_FILE))?;
        let own = StateFolder(
            link.map_or(self.current.0.clone(), |name| self.current.0.with_file_name(name)),
        );
        if self.legacy.0 == self.current.0 || !self.legacy.0.try_exists()? {
            return Ok(Found::Own(own));
        }

        if let Some(owner) = read_name(self.legacy.path_of(OWNER_FILE))? {
            let is_owner = owner == name_of(&self.current);
            return Ok(Found::Own(if is_owner { self.legacy.clone() } else { own }));
        }
        Ok(match (recorded_id(&self.legacy), recorded_id(&own)) {
            (Some(legacy_id), Some(own_id)) if legacy_id != own_id => Found::Own(own),
            (legacy_id, _) => Found::Unclaimed(legacy_id),
        })
    }
}

fn name_of(folder: &StateFolder) -> String {
    folder.0.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn recorded_id(folder: &StateFolder) -> Option<String> {
    let pin: Pin = serde_json::from_slice(&read(folder.pin_file()).ok()?).ok()?;
    Some(pin.repository_id)
}

/// Reads a file that contains a directory name. Returns `None` if it is missing or invalid.
fn read_name(path: PathBuf) -> io::Result<Option<String>> {
    let bytes = match read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let is_name = !bytes.is_empty() && bytes.iter().all(u8::is_ascii_hexdigit);
    Ok(String::from_utf8(bytes).ok().filter(|_| is_name))
}

fn read(path: PathBuf) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_STATE_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use chrono::DateTime;

    use super::*;

    /// A state directory in which an earlier version recorded the repository `prod` as `./repo`.
    struct Upgraded(tempfile::TempDir);

    impl Upgraded {
        fn new() -> Self {
            let state = Self(tempfile::tempdir().unwrap());
            write_pin(&state.lookup("/prod", "./repo").legacy, "prod");
            state
        }

        fn lookup(&self, location: &str, spelling: &str) -> StateLookup {
            let folder = |url| StateFolder::new(self.0.path(), url, &BTreeMap::new());
            StateLookup { current: folder(location), legacy: folder(spelling) }
        }

        fn id(&self, location: &str, spelling: &str) -> Option<String> {
            recorded_id(&self.lookup(location, spelling).folder())
        }
    }

    fn write_pin(folder: &StateFolder, id: &str) {
        let pin = Pin {
            url: String::new(),
            repository_id: id.to_owned(),
            recipients: Vec::new(),
            pinned_at: DateTime::UNIX_EPOCH,
            signed_at: None,
            earlier: Vec::new(),
        };
        folder.write_pin(&pin).unwrap();
    }

    #[test]
    fn legacy_directory_belongs_to_the_first_location_with_its_id() {
        let state = Upgraded::new();
        let prod = state.lookup("/prod", "./repo");
        state.lookup("/test", "./repo").claim("test").unwrap();
        assert_eq!(state.id("/prod", "./repo").as_deref(), Some("prod"));
        assert_eq!(state.id("/test", "./repo").as_deref(), Some("prod"), "it may be a replacement");

        prod.claim("prod").unwrap();
        for spelling in ["./repo", "./repo/", "/prod"] {
            assert_eq!(state.lookup("/prod", spelling).folder().0, prod.legacy.0, "{spelling}");
        }
        assert_eq!(state.id("/test", "./repo"), None);
    }

    #[test]
    fn new_repository_does_not_replace_legacy_state() {
        let state = Upgraded::new();
        write_pin(&state.lookup("/test", "./repo").folder_for_new("test"), "test");
        assert_eq!(state.id("/prod", "./repo").as_deref(), Some("prod"));
        assert_eq!(state.id("/test", "./repo").as_deref(), Some("test"));

        let prod = state.lookup("/prod", "./repo");
        assert_eq!(prod.folder_for_new("prod").0, prod.legacy.0);
    }

    #[test]
    fn each_existing_directory_of_one_repository_stays_in_use() {
        let state = Upgraded::new();
        let prod = state.lookup("/prod", "./repo");
        write_pin(&prod.current, "prod");
        prod.claim("prod").unwrap();
        assert_eq!(prod.folder().0, prod.legacy.0);
        assert_eq!(state.lookup("/prod", "/prod").folder().0, prod.current.0);
    }

    #[test]
    fn invalid_link_is_ignored() {
        let state = Upgraded::new();
        let lookup = state.lookup("/prod", "/prod");
        for link in ["", "../../elsewhere"] {
            write_file(&lookup.current.path_of(LINK_FILE), link).unwrap();
            assert_eq!(lookup.folder().0, lookup.current.0, "{link}");
        }
    }
}
