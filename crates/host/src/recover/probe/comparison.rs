//! Reads the records of the backups, the members and the data directory, to find the breaks between
//! them.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_backup::lookup::records::RecordSummary;
use etcdr_node::{Client, ConnectOptions};
use etcdr_recovery::restore::members::{MemberState, Peer};
use etcdr_schemas::lineage::State;
use etcdr_schemas::report::RecoverPoint;
use futures_util::TryStreamExt as _;
use tokio::sync::OnceCell;

use super::facts::ClusterFacts;
use super::split::{Holder, ObservedSide, Split};
use crate::Error;
use crate::recover::context::Context;

/// The maximum time that a member's snapshot stream may deliver no data.
const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(10);

type SharedRecords = Option<Arc<RecordSummary>>;

/// A reader of records that reads the backups and this host's data at most once. Data that cannot
/// be read yields no records, which makes its relation unknown.
pub(crate) struct RecordReader<'a> {
    context: &'a Context<'a>,
    connect: &'a ConnectOptions,
    backup: OnceCell<SharedRecords>,
    own: OnceCell<SharedRecords>,
}

/// Data that the backups are compared with.
struct ComparedData {
    holder: Holder,
    state: State,
    records: SharedRecords,
    /// `true` if a break from the backups is known even without the records.
    is_apart: bool,
}

impl<'a> RecordReader<'a> {
    pub(crate) fn new(context: &'a Context<'a>, connect: &'a ConnectOptions) -> Self {
        Self { context, connect, backup: OnceCell::new(), own: OnceCell::new() }
    }

    /// Returns the states of this host's member and of its peers, after looking up samples of the
    /// backups in every one that responds.
    pub(crate) async fn sample_members(&self, facts: &ClusterFacts) -> (MemberState, Vec<Peer>) {
        let mut own = facts.own_member_state.clone();
        let mut peers = facts.peers.clone();
        if facts.member_states().all(|state| state.status().is_none()) {
            return (own, peers);
        }
        let Some(saved) = self.backup_records(facts).await else { return (own, peers) };

        for peer in &mut peers {
            let connect = self.connect.with_endpoint(peer.client_url());
            sample_member(&saved, &connect, &mut peer.state).await;
        }
        sample_member(&saved, self.connect, &mut own).await;
        (own, peers)
    }

    /// Compares this host's data with a member of another lineage, if there is one.
    pub(crate) async fn find_peer_split(&self, facts: &ClusterFacts) -> Option<Split> {
        let own_state = facts.own_state()?;
        let peer = facts.rival_peer()?;
        let own_records = self.own_records(facts).await;
        let peer_records = self.peer_records(peer).await;

        let own = observe(Holder::ThisHost(facts.own_label()), own_state, &own_records);
        let holder = Holder::Peer(facts.label_of(&peer.member.name));
        let other = observe(holder, peer.state.lineage_state()?, &peer_records);
        let (split, _) = Split::between(&own, &other);
        Some(split)
    }

    /// Compares the backups with this host's data, and with the members or the later backups that a
    /// break separates from them.
    pub(crate) async fn find_backup_splits(&self, facts: &ClusterFacts) -> Vec<Split> {
        let Some(saved_state) = facts.backup_state() else { return Vec::new() };
        let points = facts.backups.pinned_recovery_points();
        let others = self.read_compared_data(facts, &points).await;
        if others.is_empty() {
            return Vec::new();
        }

        let Some(point) = points.first() else { return Vec::new() };
        let saved_records = self.backup_records(facts).await;
        let saved = observe(backup_holder(point), saved_state, &saved_records);

        let mut splits = Vec::new();
        for ComparedData { holder, state, records, is_apart } in others {
            let (split, is_one_lineage) = Split::between(&saved, &observe(holder, state, &records));
            // A source that cannot be read fails its verification, which reports the cause.
            let is_compared = saved_records.is_some() && records.is_some();
            if is_apart || is_compared && !is_one_lineage {
                splits.push(split);
            }
        }
        splits
    }

    /// Reads the data that a break may separate from the first of the recovery `points`.
    async fn read_compared_data(
        &self,
        facts: &ClusterFacts,
        points: &[RecoverPoint],
    ) -> Vec<ComparedData> {
        let mut compared = Vec::new();
        let is_own_apart = is_apart(facts, &facts.own_member_state);
        if let Some(state) = facts.own_state()
            && (is_own_apart || facts.own_member_state.status().is_none())
        {
            let holder = Holder::ThisHost(facts.own_label());
            let records = self.own_records(facts).await;
            compared.push(ComparedData { holder, state, records, is_apart: is_own_apart });
        }

        // A member of this host's cluster would repeat this host's side.
        let furthest_peer = facts
            .peers
            .iter()
            .filter(|peer| is_apart(facts, &peer.state))
            .filter(|peer| !is_own_apart || facts.is_rival(peer))
            .max_by_key(|peer| peer.state.status().map(|status| status.revision));
        if let Some(peer) = furthest_peer
            && let Some(state) = peer.state.lineage_state()
        {
            let holder = Holder::Peer(facts.label_of(&peer.member.name));
            let records = self.peer_records(peer).await;
            compared.push(ComparedData { holder, state, records, is_apart: true });
        }

        if let Some(loss) = &facts.backups.loss
            && let Some(point_after_loss) = points.get(1)
            && !facts.member_states().any(|state| is_apart(facts, state))
        {
            let holder = backup_holder(point_after_loss);
            let state = loss.newest.clone();
            let records = self.read_backup(point_after_loss).await;
            compared.push(ComparedData { holder, state, records, is_apart: true });
        }
        compared
    }

    /// Returns the records of the recovery point that the other data is compared with.
    async fn backup_records(&self, facts: &ClusterFacts) -> SharedRecords {
        self.backup.get_or_init(|| self.read_first_backup(facts)).await.clone()
    }

    async fn own_records(&self, facts: &ClusterFacts) -> SharedRecords {
        self.own.get_or_init(|| self.read_own(facts)).await.clone()
    }

    async fn peer_records(&self, peer: &Peer) -> SharedRecords {
        let connect = self.connect.with_endpoint(peer.client_url());
        self.read_member(&connect).await.ok().map(Arc::new)
    }

    async fn read_own(&self, facts: &ClusterFacts) -> SharedRecords {
        if facts.own_member_state.status().is_some() {
            return self.read_member(self.connect).await.ok().map(Arc::new);
        }

        let database = facts.database.as_ref()?;
        if database.replayed_records.is_some() {
            return database.replayed_records.clone();
        }

        let keys = Keyspace::file(&database.path).ok()?;
        RecordSummary::read(keys).await.ok().map(Arc::new)
    }

    async fn read_first_backup(&self, facts: &ClusterFacts) -> SharedRecords {
        let points = facts.backups.pinned_recovery_points();
        self.read_backup(points.first()?).await
    }

    async fn read_backup(&self, point: &RecoverPoint) -> SharedRecords {
        let keys = self.context.open_backup(&point.name).await?;
        RecordSummary::read(keys).await.ok().map(Arc::new)
    }

    /// Reads a member's records from a snapshot in a temporary file, which needs no quorum.
    async fn read_member(&self, connect: &ConnectOptions) -> Result<RecordSummary, Error> {
        let client = Client::connect(connect).await?;
        let mut stream = client.snapshot(SNAPSHOT_STALL_TIMEOUT).await?;
        let mut file = (self.context.new_file)(None)?;
        while let Some(chunk) = stream.try_next().await? {
            file.write_all(&chunk)?;
        }

        file.end_write_behind()?;
        Ok(RecordSummary::read(Keyspace::file(&file.current_path())?).await?)
    }
}

/// Looks up samples of the `saved` records in a member that responds, and stores the result in its
/// `state`.
async fn sample_member(saved: &RecordSummary, connect: &ConnectOptions, state: &mut MemberState) {
    if let MemberState::Serving(status) | MemberState::NoQuorum(status) = state
        && let Ok(client) = Client::connect(connect).await
    {
        status.records = saved.compare_with_cluster(&client, status.revision).await;
    }
}

/// Returns `true` if a known break separates a member from the backups.
fn is_apart(facts: &ClusterFacts, member: &MemberState) -> bool {
    facts.break_from_backups(member).is_some()
}

fn backup_holder(point: &RecoverPoint) -> Holder {
    Holder::Backup(point.name.clone(), point.at)
}

fn observe(holder: Holder, state: State, records: &SharedRecords) -> ObservedSide<'_> {
    ObservedSide { holder, state, records: records.as_deref() }
}
