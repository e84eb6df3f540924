//! Stores the locks that assign each scheduled run to one agent.
//!
//! A lock is a sequence of numbered records, called claims, that agents create with conditional
//! writes. Cluster-wide pauses and the agents' recipient lists use the same key layout.

use std::collections::BTreeSet;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::claim::ClaimRecord;
use etcdr_schemas::pause::PauseRecord;
use etcdr_schemas::repository::AgentRecipients;
use etcdr_schemas::{ClusterName, Sha256Digest};
use futures_util::TryStreamExt as _;
use object_store::ObjectMeta;
use object_store::path::Path;

use crate::error::{Error, Result};
use crate::layout;
use crate::newest::Lineage;
use crate::records::{JsonRecord as _, none_if_missing, was_created};
use crate::repository::Repository;
use crate::scan::KeyPosition;
use crate::store::overlap::Work;
use crate::store::retry::with_retries;

/// The highest lock record number for one scheduled run. At three renewals a minute, this lasts two
/// days.
pub const MAX_CLAIMS: u32 = 9_999;

/// The maximum number of schedules whose locks are read, far more than any real cluster has.
const MAX_SCHEDULES: usize = 1_000;

/// The age up to which a run is recent. No lock is renewed for longer (see [`MAX_CLAIMS`]).
const RECENT_RUN_PERIOD: TimeDelta = TimeDelta::days(3);

/// The identity of a scheduled run: an etcd cluster, a schedule and a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    /// The cluster name and etcd cluster. Two etcd clusters that share a name have separate locks.
    pub lineage: Lineage,
    /// The schedule name, which consists of letters, digits, `-` and `_`.
    pub schedule: String,
    /// The time for which the run is scheduled.
    pub tick: DateTime<Utc>,
}

/// The newest lock record of a scheduled run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The sequence number of the record, starting at 0.
    pub number: u32,
    /// The time at which the record was written, according to the storage backend's clock.
    pub stored_at: DateTime<Utc>,
    /// The contents of the record.
    pub record: ClaimRecord,
}

impl Repository {
    /// Returns the newest lock record of a scheduled run, or `None` if no agent has locked the run.
    ///
    /// # Errors
    /// Returns [`Error::Store`], or [`Error::Damaged`] if the newest record is invalid.
    pub async fn newest_claim(&self, slot: &Slot) -> Result<Option<Claim>> {
        let prefix = layout::claims(&slot.lineage, &slot.schedule, slot.tick);
        let newest = self.last_record(&prefix, |entry| {
            Some((layout::claim_number(&entry.location)?, entry.last_modified))
        });
        let Some((number, stored_at)) = newest.await? else { return Ok(None) };

        let key = layout::claim(&slot.lineage, &slot.schedule, slot.tick, number);
        // Garbage collection may delete the record between the two requests. Such an old lock has
        // no holder.
        let record = none_if_missing(self.read_record(&key).await)?;
        Ok(record.map(|record| Claim { number, stored_at, record }))
    }

    /// Returns the schedules that have lock records for this lineage, each with its own lineage.
    ///
    /// The names of the agents' internal tasks start with `_`. Schedules without an etcd cluster
    /// ID, which version 0.1 wrote, apply to every etcd cluster.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the listing fails.
    pub async fn claimed_schedules(&self, lineage: &Lineage) -> Result<Vec<(Lineage, String)>> {
        let prefix = layout::all_claims(&lineage.name);
        let directories = self.list_subdirectories(&prefix).await?;
        let parsed = directories.iter().filter_map(|directory| {
            let (schedule, cluster_id) = layout::parse_schedule_segment(directory.filename()?);
            // If either cluster ID is unknown, the schedule may belong to this cluster.
            let is_id_unknown = cluster_id.is_none() || lineage.cluster_id.is_none();
            let applies = is_id_unknown || cluster_id == lineage.cluster_id;
            let lineage = Lineage { name: lineage.name.clone(), cluster_id };
            applies.then(|| (lineage, schedule.to_owned()))
        });
        Ok(parsed.take(MAX_SCHEDULES).collect())
    }

    /// Returns the open locks among the newest `max_runs` runs of a schedule. A lock is open if its
    /// holder reports that it is still working. Invalid records are skipped.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails.
    pub async fn open_claims(
        &self,
        lineage: &Lineage,
        schedule: &str,
        max_runs: usize,
    ) -> Result<Vec<(Slot, Claim)>> {
        let prefix = layout::schedule_claims(lineage, schedule);
        let directories = self.list_subdirectories(&prefix).await?;
        let ticks = directories.iter().filter_map(layout::claimed_tick).collect();
        self.read_open_run_locks(lineage, schedule, ticks, max_runs).await
    }

    /// Like [`Repository::open_claims`], for a schedule that may have had thousands of runs. If it
    /// has run in the days before `now`, earlier runs are not listed.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails.
    pub async fn recent_open_claims(
        &self,
        lineage: &Lineage,
        schedule: &str,
        max_runs: usize,
        now: DateTime<Utc>,
    ) -> Result<Vec<(Slot, Claim)>> {
        let prefix = layout::schedule_claims(lineage, schedule);
        let after = layout::start_of(layout::claims(lineage, schedule, now - RECENT_RUN_PERIOD));
        let ticks = with_retries(&self.retry_policy, || async {
            let mut ticks = BTreeSet::new();
            let visit = |entry: ObjectMeta| {
                ticks.extend(layout::parse_claim(&lineage.name, &entry.location).map(|run| run.1));
                if ticks.len() > max_runs {
                    ticks.pop_first();
                }
                Ok(KeyPosition::Within)
            };
            self.scan(&prefix, Some(after.clone()), visit).await?;
            Ok(ticks)
        });

        let ticks = ticks.await?;
        if ticks.is_empty() {
            return self.open_claims(lineage, schedule, max_runs).await;
        }
        self.read_open_run_locks(lineage, schedule, ticks, max_runs).await
    }

    /// Returns the open locks of the newest `max_runs` of these runs.
    async fn read_open_run_locks(
        &self,
        lineage: &Lineage,
        schedule: &str,
        ticks: BTreeSet<DateTime<Utc>>,
        max_runs: usize,
    ) -> Result<Vec<(Slot, Claim)>> {
        let slots = ticks.into_iter().rev().take(max_runs).map(|tick| Slot {
            lineage: lineage.clone(),
            schedule: schedule.to_owned(),
            tick,
        });

        let reads = slots.map(|slot| self.read_open_run_lock(slot));
        let claims: Vec<_> = self.overlap(Work::Request).run(reads).try_collect().await?;
        Ok(claims.into_iter().flatten().collect())
    }

    /// Returns the newest lock record of `slot` if it is valid and open.
    async fn read_open_run_lock(&self, slot: Slot) -> Result<Option<(Slot, Claim)>> {
        match self.newest_claim(&slot).await {
            Ok(newest) => {
                let open = newest.filter(|claim| claim.record.stage.is_open());
                Ok(open.map(|claim| (slot, claim)))
            }
            Err(Error::Damaged { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Lists the directories directly under `prefix`.
    async fn list_subdirectories(&self, prefix: &Path) -> Result<Vec<Path>> {
        Ok(self.list_directory(Some(prefix)).await?.common_prefixes)
    }

    /// Writes the lock record with this sequence number. Returns `false` if another agent wrote it
    /// first.
    ///
    /// # Errors
    /// Returns [`Error::Store`], or [`Error::Damaged`] if `number` exceeds [`MAX_CLAIMS`].
    pub async fn write_claim(
        &self,
        slot: &Slot,
        number: u32,
        record: &ClaimRecord,
    ) -> Result<bool> {
        let key = run_lock_key(slot, number)?;
        // The conditional write is the entire protocol. The backend lets exactly one writer of each
        // number succeed, so no clocks are compared and nothing has to be released.
        self.create_record(&key, record).await
    }

    /// Writes a lock record like [`Repository::write_claim`], but without first checking whether it
    /// exists. This tests whether the storage backend enforces conditional writes.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::write_claim`].
    pub async fn write_claim_without_precheck(
        &self,
        slot: &Slot,
        number: u32,
        record: &ClaimRecord,
    ) -> Result<bool> {
        let key = run_lock_key(slot, number)?;
        was_created(self.create_without_precheck(&key, &record.encode(&key)?).await)
    }

    /// Deletes a lock record, and verifies that it is gone. Only the agent that wrote the record
    /// may call this.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails or the record still exists.
    pub async fn delete_claim(&self, slot: &Slot, number: u32) -> Result<()> {
        let key = layout::claim(&slot.lineage, &slot.schedule, slot.tick, number);
        self.delete_and_verify(&key).await.map(drop)
    }
}

/// Returns the key of a lock record, or an error if `number` exceeds [`MAX_CLAIMS`].
fn run_lock_key(slot: &Slot, number: u32) -> Result<Path> {
    let key = layout::claim(&slot.lineage, &slot.schedule, slot.tick, number);
    if number > MAX_CLAIMS {
        return Err(Error::damaged(&key, "the scheduled run has too many lock records"));
    }
    Ok(key)
}

// Cluster-wide pauses. To change the pause, an agent reads the newest record and writes the next.

impl Repository {
    /// Returns the number of the newest pause record, or `None` if the cluster has never been
    /// paused. The listing is short, because garbage collection deletes older records.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the listing fails.
    pub async fn newest_pause(&self, lineage: &Lineage) -> Result<Option<u32>> {
        let prefix = layout::schedule_claims(lineage, layout::PAUSE);
        self.last_record(&prefix, |entry| layout::pause_number(&lineage.name, &entry.location))
            .await
    }

    /// Returns `true` if the pause record with this number exists. This costs less than a listing.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the request fails.
    pub async fn has_pause(&self, lineage: &Lineage, number: u32) -> Result<bool> {
        Ok(self.head_object(&layout::pause(lineage, number)).await?.is_some())
    }

    /// Reads the pause record with this number.
    ///
    /// # Errors
    /// Returns [`Error::Store`], or [`Error::Damaged`] if the record is invalid.
    pub async fn read_pause(&self, lineage: &Lineage, number: u32) -> Result<PauseRecord> {
        self.read_record(&layout::pause(lineage, number)).await
    }

    /// Writes the pause record with this number. Returns `false` if another agent wrote it first.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the request fails.
    pub async fn write_pause(
        &self,
        lineage: &Lineage,
        number: u32,
        record: &PauseRecord,
    ) -> Result<bool> {
        self.create_record(&layout::pause(lineage, number), record).await
    }
}

// Recipient announcements. Each agent publishes its recipients in a small object among the lock
// records. Garbage collection deletes the objects of agents that no longer run.

/// The reserved schedule name for recipient announcements, which no user schedule can have.
const ANNOUNCEMENT_SCHEDULE_NAME: &str = "_recipients";

/// The maximum number of agents whose recipient announcements are read.
const MAX_ANNOUNCING_AGENTS: usize = 64;

impl Repository {
    /// Publishes the recipients that an agent encrypts to, replacing its previous announcement.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the request fails.
    pub async fn announce_recipients(
        &self,
        cluster: &ClusterName,
        announcement: &AgentRecipients,
    ) -> Result<()> {
        self.put_record(&recipient_announcement_key(cluster, &announcement.agent), announcement)
            .await
    }

    /// Returns the recipients that each agent of a cluster has announced.
    ///
    /// Announcements are unsigned, and an attacker with write access can forge them. Use them only
    /// as a hint for the user, never for decisions.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the listing fails.
    pub async fn announced_recipients(
        &self,
        cluster: &ClusterName,
    ) -> Result<Vec<AgentRecipients>> {
        let lineage = Lineage { name: cluster.clone(), cluster_id: None };
        let prefix = layout::schedule_claims(&lineage, ANNOUNCEMENT_SCHEDULE_NAME);
        let keys = self.list_records(&prefix, MAX_ANNOUNCING_AGENTS, |entry| Some(entry.location));

        let mut announcements = Vec::new();
        for key in keys.await? {
            // Skip objects that are invalid or cannot be read.
            announcements.extend(self.read_record::<AgentRecipients>(&key).await);
        }
        Ok(announcements)
    }
}

/// Returns the key of an agent's recipient announcement. A lock key must contain a time, so one is
/// derived from a hash of the agent's name.
fn recipient_announcement_key(cluster: &ClusterName, agent: &str) -> Path {
    let [a, b, c, d, ..] = *Sha256Digest::of(agent.as_bytes()).as_bytes();
    let seconds = TimeDelta::seconds(u32::from_be_bytes([a, b, c, d]).into());
    let lineage = Lineage { name: cluster.clone(), cluster_id: None };
    layout::claim(&lineage, ANNOUNCEMENT_SCHEDULE_NAME, DateTime::<Utc>::UNIX_EPOCH + seconds, 0)
}
