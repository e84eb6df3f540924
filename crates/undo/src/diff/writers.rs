//! Adds the time and the writer of each difference from the change archive.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use chrono::TimeDelta;
use etcdr_backup::archive::{
    ChangeQuery, ScannedChange, SurveyedTimeline, scan_timelines, survey_period,
};
use etcdr_backup::lookup::keyspace::{KeysPosition, Keyspace};
use etcdr_repository::Repository;
use etcdr_schemas::Revision;
use etcdr_schemas::report::ObjectWrite;
use etcdr_setup::settings::Settings;
use tokio::task::JoinSet;

use super::content::{Content, Digest};
use super::{DiffRules, Differences};
use crate::Error;

/// The maximum number of listed writes of one object.
const MAX_LISTED_WRITES: usize = 10;
/// The margin around the times of the two points. A snapshot's time is only near that of its last
/// change, so revisions decide which changes count.
pub(crate) const TIME_MARGIN: TimeDelta = TimeDelta::minutes(2);

/// The writes that have changed the compared content of one key.
struct WriteLog {
    digest: Digest,
    writes: Vec<ObjectWrite>,
}

/// The part of the change archive between two points. It is surveyed while they are compared.
pub struct ArchivedWrites {
    settings: Settings,
    points: [KeysPosition; 2],
    repository: Repository,
    survey: JoinSet<Result<Vec<SurveyedTimeline>, etcdr_repository::Error>>,
}

impl ArchivedWrites {
    /// Starts the survey in the background, in the repository of `later`. Dropping the result ends
    /// it. Returns `None` unless both points are in a repository, and in this order.
    #[must_use]
    pub fn between(settings: &Settings, earlier: &Keyspace, later: &Keyspace) -> Option<Self> {
        let (from, to) = (earlier.position?, later.position?);
        let repository = later.repository()?;
        if from.revision >= to.revision {
            return None;
        }

        let mut survey = JoinSet::new();
        let (surveyed, cluster) = (repository.clone(), settings.config.cluster.clone());
        let since = from.at - TIME_MARGIN;
        survey.spawn(async move { survey_period(&surveyed, &cluster, since, to.revision).await });
        let (settings, repository) = (settings.clone(), repository.clone());
        Some(Self { settings, points: [from, to], repository, survey })
    }

    /// Visits the changes of `keys` between the two points. Returns the stretches that have every
    /// change between them. A rollback repeats revisions, so there can be several.
    pub(crate) async fn scan(
        self,
        keys: HashSet<Vec<u8>>,
        rules: &DiffRules,
        mut visit: impl FnMut(ScannedChange),
    ) -> Result<Vec<usize>, Error> {
        let Self { settings, points: [from, to], repository, mut survey } = self;
        let Some(surveyed) = survey.join_next().await else { return Ok(Vec::new()) };
        let timelines = surveyed??;
        let identities = settings.identities()?;

        let query = ChangeQuery {
            selects: Arc::new(move |key| keys.contains(key)),
            since: from.at - TIME_MARGIN,
            to: Some(to.at + TIME_MARGIN),
            encryption: rules.encryption.first().cloned().unwrap_or_default(),
            loads_values: true,
        };
        let period = scan_timelines(&repository, &identities, &timelines, query, |change| {
            if from.revision < change.id.revision && change.id.revision <= to.revision {
                visit(change);
            }
        })
        .await?;

        let first_change = Revision(from.revision.0.saturating_add(1));
        let mut complete = Vec::new();
        for (index, stretch) in period.stretches.iter().enumerate() {
            let is_covered = stretch.first <= first_change && to.revision <= stretch.last;
            if is_covered && period.damaged.is_empty() {
                complete.push(index);
            }
        }
        Ok(complete)
    }
}

impl Differences {
    /// Adds the writes between two points to the listed objects. Adds none unless every change
    /// between the points is archived, because an edit in a gap would be attributed to the next
    /// write.
    ///
    /// # Errors
    /// Fails if the change archive cannot be read.
    pub async fn add_writes(
        &mut self,
        archived: ArchivedWrites,
        rules: &DiffRules,
    ) -> Result<(), Error> {
        if self.listed.is_empty() {
            return Ok(());
        }

        let mut logs = HashMap::<(usize, Vec<u8>), WriteLog>::new();
        let scan = archived.scan(self.listed.keys().cloned().collect(), rules, |change| {
            let Some(listed) = self.listed.get(&change.key) else { return };
            let content = if change.is_deletion {
                Content::Absent
            } else {
                rules.content_of_value(&change.key, &change.value)
            };
            let (revision, at, late) = (change.id.revision, change.id.at, change.is_late);
            let log = logs.entry((change.stretch, change.key));
            log.or_insert(WriteLog { digest: listed.digests[0], writes: Vec::new() })
                .add(content.digest(), ObjectWrite { revision, at, late, manager: change.writer });
        });
        let complete = scan.await?;

        for ((stretch, key), log) in logs {
            if let Some(listed) = self.listed.get_mut(&key)
                && complete.contains(&stretch)
                && log.digest == listed.digests[1]
            {
                listed.difference.writes = log.writes;
            }
        }
        Ok(())
    }
}

impl WriteLog {
    fn add(&mut self, digest: Digest, write: ObjectWrite) {
        if digest == self.digest {
            return;
        }
        self.digest = digest;
        if self.writes.len() == MAX_LISTED_WRITES {
            self.writes.remove(0);
        }
        self.writes.push(write);
    }
}
