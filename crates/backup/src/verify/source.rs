//! Verifies every kind of [`Source`].

use std::path::Path;
use std::sync::Arc;

use etcdr_repository::{Identities, unpack};
use etcdr_schemas::Progress;
use etcdr_schemas::report::{Level, VerifyReport};
use etcdr_setup::support::file_stamp::FileStamp;
use etcdr_setup::support::stop::{StopFlag, StopOnDrop, StoppableProgress};

use crate::Error;
use crate::archive::{BuiltPoint, MakeFile};
use crate::lookup::files::FetchedFile;
use crate::lookup::local::{PlainDatabaseFile, database_path};
use crate::lookup::{Resolver, Source};
use crate::verify::{self, VerifyOptions};

impl Resolver<'_> {
    /// Verifies a source up to `level`, using `new_file` to create any temporary file.
    ///
    /// The levels below `content` apply only to snapshots in a repository.
    ///
    /// # Errors
    /// Fails if the check cannot run. Corruption is a finding in the report.
    pub async fn verify(
        &self,
        source: Source<BuiltPoint>,
        level: Level,
        new_file: &MakeFile<'_>,
        stop: &StopFlag,
    ) -> Result<VerifyReport, Error> {
        self.verify_borrowed(&source, level, new_file, stop).await
    }

    /// Like [`Self::verify`], but leaves the source available for a restore.
    pub async fn verify_borrowed(
        &self,
        source: &Source<BuiltPoint>,
        level: Level,
        new_file: &MakeFile<'_>,
        stop: &StopFlag,
    ) -> Result<VerifyReport, Error> {
        let options = VerifyOptions { level, scratch_dir: Some(self.scratch.clone()) };
        match source {
            Source::Snapshot(opened, snapshot) => {
                let settings = &opened.settings;
                let id = &snapshot.id;
                let identities = if level < Level::Content {
                    Identities::none()
                } else {
                    settings.identities()?
                };
                // The lower levels make a single pass.
                let cached = (level == Level::Semantic).then(|| opened.cached_in(&self.scratch));
                let report = verify::snapshot(
                    cached.as_ref().unwrap_or(&opened.repository),
                    &settings.config.cluster,
                    id,
                    options,
                    &identities,
                    &self.progress,
                    self.now,
                )
                .await?;
                verify::remember(settings, id, &report);
                Ok(report)
            }
            Source::PointInTime(_, built) => {
                let progress = Arc::clone(&self.progress);
                let progress = StoppableProgress { progress, stop: stop.clone() };
                verify::built_database(built, options, progress).await
            }
            Source::External(fetched) => fetched.verify(options, &self.progress).await,
            Source::File(path) | Source::DataDirectory(path) => {
                let path = database_path(path.clone())?;
                let stamp = FileStamp::of(&path);
                stamp.check(self.verify_file(&path, options, new_file, stop).await, |it| !it.ok)
            }
        }
    }

    async fn verify_file(
        &self,
        path: &Path,
        options: VerifyOptions,
        new_file: &MakeFile<'_>,
        stop: &StopFlag,
    ) -> Result<VerifyReport, Error> {
        let level = options.level;
        let identities = self.load_identities_for(path)?;
        let chunks = stop.guard(unpack::open_with(path, &identities)?);
        if level <= Level::Content || unpack::is_plain(path)? {
            return verify::file(path, chunks, options, &self.progress).await;
        }

        // Check the stream first, so that a corrupt compressed file is a finding and not an error.
        let content = verify::file(path, chunks, Level::Content, &self.progress).await?;
        if !content.ok {
            return Ok(VerifyReport { level, ..content });
        }

        let plain = PlainDatabaseFile::open(path, &identities, new_file).await?;
        let chunks = stop.guard(unpack::open(&plain.path())?);
        let report = verify::file(&plain.path(), chunks, options, &self.progress).await?;
        Ok(VerifyReport { subject: path.display().to_string(), ..report })
    }
}

impl FetchedFile {
    /// Verifies the file from level `content` up.
    ///
    /// # Errors
    /// Fails if the check cannot run. Corruption is a finding in the report.
    pub async fn verify(
        &self,
        options: impl Into<VerifyOptions>,
        progress: &Arc<dyn Progress>,
    ) -> Result<VerifyReport, Error> {
        let path = self.path();
        let name = &self.file.facts.name;
        let stop = StopOnDrop::default();
        let chunks = stop.0.guard(unpack::open(&path)?);
        let mut report = verify::file(&path, chunks, options, progress).await?;

        for finding in &mut report.findings {
            finding.place = if finding.place == report.subject {
                name.clone()
            } else {
                format!("{name}: {}", finding.place)
            };
        }
        Ok(VerifyReport { subject: name.clone(), ..report })
    }
}
