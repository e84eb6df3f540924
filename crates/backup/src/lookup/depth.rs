//! The work that a lookup does for a point in time: locating, verifying or building it.

use std::sync::Arc;

use etcdr_schemas::report::History;
use etcdr_schemas::stream::StreamHash;
use etcdr_schemas::{Notice, NoticeKind, Progress};
use futures_util::future::BoxFuture;

use crate::archive::{BuiltPoint, Finder, FoundPoint, MakeFile, PointName, Search, SearchScope};

/// Makes a lookup only locate a point in time, without reading its records.
#[derive(Debug, Clone, Copy)]
pub struct Locate;

/// Makes a lookup check the records of a point in time and their HashKV, without writing them.
pub(crate) struct Verify<'a>(pub(crate) &'a Arc<dyn Progress>);

/// The options for building the database of a point in time.
#[derive(Clone, Copy)]
pub struct BuildOptions<'a> {
    /// What the database is built for.
    pub purpose: Purpose,
    /// The revisions to keep.
    pub history: History,
    /// The function that creates the database file.
    pub file: &'a MakeFile<'a>,
    /// The receiver of progress updates.
    pub progress: &'a Arc<dyn Progress>,
}

/// The use of the database of a point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The database is restored, which a summary of its records makes faster.
    Restore,
    /// The database is only read or exported, so the summary is not worth its work.
    Read,
}

/// A way to obtain a point in time as a `P`.
pub trait Depth<P> {
    /// Whether the caller reads the same objects again, so that the source keeps the downloads.
    const KEEPS_DOWNLOADS: bool = false;

    /// Finds the point `name`, and prepares it as far as this depth requires.
    fn search<'a>(
        &'a self,
        finder: &'a Finder<'_>,
        name: PointName,
        scope: SearchScope,
    ) -> BoxFuture<'a, Search<Prepared<P>>>;

    /// Returns the plan that `point` was prepared from.
    fn found(point: &P) -> &FoundPoint;
}

/// A point in time, with what its preparation has to report.
pub struct Prepared<P> {
    pub(super) point: P,
    /// The note about the check of its records, if they were read.
    pub(super) verification: Option<Notice>,
    pub(super) notices: Vec<Notice>,
}

impl Depth<FoundPoint> for Locate {
    fn search<'a>(
        &'a self,
        finder: &'a Finder<'_>,
        name: PointName,
        scope: SearchScope,
    ) -> BoxFuture<'a, Search<Prepared<FoundPoint>>> {
        Box::pin(async move {
            let search = finder.find_in_scope(name, scope).await;
            search.map(|point| Prepared { verification: None, notices: point.notices(), point })
        })
    }

    fn found(point: &FoundPoint) -> &FoundPoint {
        point
    }
}

impl Depth<FoundPoint> for Verify<'_> {
    const KEEPS_DOWNLOADS: bool = true;

    fn search<'a>(
        &'a self,
        finder: &'a Finder<'_>,
        name: PointName,
        scope: SearchScope,
    ) -> BoxFuture<'a, Search<Prepared<FoundPoint>>> {
        Box::pin(async move {
            finder.verify_in_scope(name, scope, self.0).await.map(|verified| Prepared {
                verification: Some(describe_verification(verified.output.as_ref())),
                notices: [verified.notices, verified.found.notices()].concat(),
                point: verified.found,
            })
        })
    }

    fn found(point: &FoundPoint) -> &FoundPoint {
        point
    }
}

impl Depth<BuiltPoint> for BuildOptions<'_> {
    fn search<'a>(
        &'a self,
        finder: &'a Finder<'_>,
        name: PointName,
        scope: SearchScope,
    ) -> BoxFuture<'a, Search<Prepared<BuiltPoint>>> {
        Box::pin(async move {
            let finder = match self.purpose {
                Purpose::Restore => finder,
                Purpose::Read => &finder.without_summary(),
            };
            let search = finder.build_in_scope(name, scope, self.history, self.file, self.progress);
            search.await.map(|built| Prepared {
                verification: Some(describe_verification(built.written.proven.as_ref())),
                notices: built.notices.clone(),
                point: built,
            })
        })
    }

    fn found(built: &BuiltPoint) -> &FoundPoint {
        &built.found
    }
}

fn describe_verification(matching_hash: Option<&StreamHash>) -> Notice {
    match matching_hash {
        Some(recorded) => NoticeKind::PitrHashVerified.with(format!(
            "the HashKV at revision {} matches the one recorded from a live member",
            recorded.revision
        )),
        None => NoticeKind::PitrChecksumsVerified
            .with("segment checksums match; no HashKV had been recorded yet for comparison"),
    }
}
