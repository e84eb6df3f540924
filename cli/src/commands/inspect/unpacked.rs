//! A file that a person names, as one that can be read at random.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use etcdr_repository::{Identities, unpack};
use etcdr_restore_engine::Error;
use etcdr_restore_engine::outfile::OutFile;

use crate::context::blocking;
use crate::failure::{Failure, Result};
use crate::moments;
use crate::options::Global;

/// The file itself or, where it is packed or encrypted, its content in the folder for temporary
/// files, which goes with this.
pub(in crate::commands) struct PlainFile {
    given: PathBuf,
    content: Option<OutFile>,
}

impl PlainFile {
    /// Opens a file; identities are read only for an encrypted one.
    pub(in crate::commands) async fn open(global: &Global, path: &Path) -> Result<Self> {
        let identities = unpack::identities_for(path, || global.identities())?;
        Self::open_with(path, &identities).await
    }

    /// The same, for whoever has read the identities.
    pub(in crate::commands) async fn open_with(
        path: &Path,
        identities: &Identities,
    ) -> Result<Self> {
        let given = path.to_owned();
        if unpack::is_plain(path)? {
            return Ok(Self { given, content: None });
        }
        let (chunks, mut out) = (unpack::open_with(path, identities)?, moments::temporary()?);
        let unpack = move || {
            for chunk in chunks {
                out.write_all(&chunk.map_err(|source| Error::Source { source })?)?;
            }
            Ok::<_, Failure>(out)
        };
        Ok(Self { given, content: Some(blocking(unpack).await??) })
    }

    /// Where the bytes can be read as long as this exists.
    pub(in crate::commands) fn path(&self) -> PathBuf {
        self.content.as_ref().map_or_else(|| self.given.clone(), OutFile::now_at)
    }
}
