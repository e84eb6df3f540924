//! What a restore will do: its source is compared with the newest state in the repository.

use std::cmp::Reverse;
use std::time::Duration;

use etcdr_operations::archive::{Finder, FoundMoment, MomentName};
use etcdr_operations::get::KeySource;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::plan::Selection;
use etcdr_schemas::report::{Comparison, KindChanges};
use etcdr_schemas::{NoticeKind, Revision, SnapshotId, escape};

use super::inspect::PlainFile;
use super::objects::NameOrFile;
use crate::failure::{Context as _, Failure, Result};
use crate::options::Global;
use crate::{moments, output, prose};

/// How long the store may take to answer at all: whoever restores a file may have lost it.
const PATIENCE: Duration = Duration::from_secs(5);
/// Most rows of the table.
const MOST_ROWS: usize = 20;

/// Compares what a restore of `source`, a name or a file, keeps with the newest state. `None`
/// without a repository, and when it cannot be done: a note says why, and no restore depends on it.
pub(super) async fn compare(
    global: &Global,
    source: &str,
    selection: Selection,
) -> Option<Comparison> {
    if !global.names_repository() {
        return None;
    }
    let compared = Box::pin(try_compare(global, source, selection)).await;
    if let (Err(error), false) = (&compared, global.quiet) {
        output::notice(
            &NoticeKind::RestoreNotCompared
                .with(format!("not compared with the newest state: {error}")),
        );
    }
    compared.ok()
}

async fn try_compare(global: &Global, source: &str, selection: Selection) -> Result<Comparison> {
    let repository = tokio::time::timeout(PATIENCE, global.open()).await;
    let repository = repository.map_err(Failure::other).context("the store does not answer")??;
    let identities = global.identities()?;
    let finder = moments::finder(global, &repository, &identities);
    let newest = Located::find(&finder, &"now".parse()?).await?;
    let newest_at =
        newest.moment.as_ref().and_then(|moment| moment.at).unwrap_or(newest.base.time());
    let same = Comparison { newest_revision: newest.revision(), newest_at, kinds: Vec::new() };
    let restored = match NameOrFile::parse(global, source)? {
        NameOrFile::File(path) => KeySource::file(&PlainFile::open(global, &path).await?.path())?,
        NameOrFile::Name(name) => {
            let found = Located::find(&finder, &name).await?;
            let is_whole =
                selection.only_prefixes.is_empty() && selection.exclude_prefixes.is_empty();
            if is_whole && (found.base, found.revision()) == (newest.base, newest.revision()) {
                return Ok(same);
            }
            found.open(&finder).await?
        }
    };
    Ok(Comparison {
        kinds: restored.compare(newest.open(&finder).await?, selection).await?,
        ..same
    })
}

/// A snapshot, or a moment that is built from it.
struct Located {
    base: SnapshotId,
    moment: Option<FoundMoment>,
}

impl Located {
    async fn find(finder: &Finder<'_>, name: &SnapshotName) -> Result<Self> {
        if let Some(moment) = MomentName::of(name)
            && let Some(moment) = finder.find(moment, name.cluster_id()).await?
        {
            return Ok(Self { base: moment.base, moment: Some(moment) });
        }
        let base = finder.repository.resolve(finder.cluster, name, finder.now).await?;
        Ok(Self { base, moment: None })
    }

    fn revision(&self) -> Revision {
        self.moment.as_ref().map_or(self.base.revision(), |moment| moment.revision)
    }

    async fn open(&self, finder: &Finder<'_>) -> Result<KeySource> {
        Ok(match &self.moment {
            Some(moment) => KeySource::moment(finder, moment).await?,
            None => KeySource::snapshot(finder, &self.base).await?,
        })
    }
}

/// Lines for people, with names escaped: the sums, and the kinds that lose and gain most.
pub(super) fn render(Comparison { newest_revision, newest_at, kinds }: &Comparison) -> Vec<String> {
    let sum = |count: fn(&KindChanges) -> u64| kinds.iter().map(count).sum::<u64>();
    let sums = match (sum(|one| one.vanish), sum(|one| one.come_back), sum(|one| one.change)) {
        (0, 0, 0) => "no key differs".to_owned(),
        (vanish, back, change) => format!("{vanish} vanish, {back} come back, {change} change"),
    };
    let at = newest_at.format("%Y-%m-%d %H:%M:%S UTC");
    let head =
        format!("compared      with the newest backup (revision {newest_revision}, {at}): {sums}");
    let mut lines: Vec<_> = prose::hanging(&head, 14).lines().map(str::to_owned).collect();
    let mut largest: Vec<_> = kinds.iter().collect();
    // Events come and go by the thousand, and nobody misses them.
    largest.sort_by_key(|one| {
        (one.kind == "events", Reverse((one.vanish + one.come_back, one.change)))
    });
    let row = |one: &&KindChanges| {
        let namespace = escape(one.namespace.as_deref().unwrap_or_default()).into_owned();
        let [vanish, back, change] = [one.vanish, one.come_back, one.change].map(|n| n.to_string());
        [namespace, escape(&one.kind).into_owned(), vanish, back, change]
    };
    let rows: Vec<_> = largest.iter().take(MOST_ROWS).map(row).collect();
    if !rows.is_empty() {
        let columns =
            [("NAMESPACE", 0), ("KIND", 0), ("VANISH", 0), ("COME BACK", 0), ("CHANGE", 1)];
        lines.extend(output::table(columns, &rows).lines().map(str::to_owned));
    }
    if kinds.len() > MOST_ROWS {
        lines.push(format!("and {} more rows: see --output json", kinds.len() - MOST_ROWS));
    }
    lines
}
