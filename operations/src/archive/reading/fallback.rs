//! Builds a moment from what is sound. A damaged snapshot makes way for another one, and a damaged
//! pack for the short segments in it, where there are any: that costs nothing but time.

use std::sync::Arc;

use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::report::History;
use etcdr_schemas::{ClusterId, HasNotices as _, Notice, NoticeKind, Progress};

use super::finder::Finder;
use super::recovery_point::{FoundMoment, MomentName};
use crate::Error;
use crate::archive::WrittenMoment;

/// Most damaged objects that are passed over for one moment.
const MOST_DAMAGED: usize = 8;
/// Tries while agents pack the short segments that a moment is built from.
const MOST_OUTDATED: usize = 10;

/// Makes the file that a database is written into.
pub type MakeFile<'a> = dyn Fn() -> Result<OutFile, Error> + Send + Sync + 'a;

/// A moment, and its database.
#[derive(Debug)]
pub struct BuiltMoment {
    /// Where it was found.
    pub found: FoundMoment,
    /// Its database.
    pub written: WrittenMoment,
    /// What is damaged, and was not used; and whether the cluster was set back.
    pub warnings: Vec<String>,
    /// Information that does not affect the exit code, such as guessed lease TTLs.
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
}

etcdr_schemas::has_notices!(BuiltMoment { warnings: Warning, notes: Note });

impl BuiltMoment {
    /// Creates the result, with a warning if the cluster was rolled back.
    pub(crate) fn new(found: FoundMoment, written: WrittenMoment) -> Self {
        let notices = found.set_back_warning().into_iter().chain(written.lease_notices());
        Self { found, written, warnings: Vec::new(), notes: Vec::new(), notices: Vec::new() }
            .with_notices(notices)
    }
}

impl Finder<'_> {
    /// Finds a moment, and writes its database into what `file` gives. `None` where nothing is
    /// archived.
    ///
    /// # Errors
    /// As [`Finder::find`] and [`Finder::write`]; the first of several.
    pub async fn build(
        &self,
        name: MomentName,
        cluster_id: Option<ClusterId>,
        history: History,
        file: &MakeFile<'_>,
        progress: &Arc<dyn Progress>,
    ) -> Result<Option<BuiltMoment>, Error> {
        let (mut search, mut passed_over) = (self.search(), Vec::new());
        let (mut first, mut outdated, mut differed) = (None, 0, false);
        loop {
            let tried = async {
                let Some(found) = search.find(name, cluster_id).await? else { return Ok(None) };
                let written = self.write(&found, history, file()?, Arc::clone(progress)).await?;
                Ok::<_, Error>(Some((found, written)))
            };
            let error = match tried.await {
                Err(error) => error,
                Ok(done) => {
                    return Ok(done.map(|(found, written)| {
                        let mut built = BuiltMoment::new(found, written);
                        built.prepend_notices(passed_over);
                        built
                    }));
                }
            };
            if error.is_outdated() && outdated < MOST_OUTDATED {
                outdated += 1;
                search.known.forget_listings();
                continue;
            }
            match &error {
                _ if passed_over.len() == MOST_DAMAGED => return Err(first.unwrap_or(error)),
                Error::Damaged { base, source, .. } => {
                    // Where two of them come to another hash, the changes do.
                    let differs = matches!(**source, Error::Differs { .. });
                    if differs && std::mem::replace(&mut differed, true) {
                        return Err(first.unwrap_or(error));
                    }
                    passed_over.push(
                        NoticeKind::ArchiveSnapshotSkipped.with(format!(
                            "skipping snapshot {base} and using another one: {error}"
                        )),
                    );
                    search.known.damaged_snapshots.insert(*base);
                }
                Error::DamagedSegment { key, .. } => {
                    passed_over.push(
                        NoticeKind::ArchiveSegmentSkipped
                            .with(format!("skipping segment {key} and using others: {error}")),
                    );
                    search.known.damaged_segments.insert(key.clone());
                }
                Error::NotCovered { before: reached, .. } => {
                    // What is damaged says more, and this says what is left.
                    let reached = *reached;
                    return Err(match first {
                        Some(Error::DamagedSegment { key, source, .. }) => {
                            Error::DamagedSegment { key, before: reached, source }
                        }
                        first => first.unwrap_or(error),
                    });
                }
                _ => {
                    drop(search);
                    return Err(first.unwrap_or(error.of_repository()));
                }
            }
            first.get_or_insert(error);
        }
    }
}
