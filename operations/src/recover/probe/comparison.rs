//! Reads the records of the backups, the members and the data directory, to find the breaks between
//! them.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::lineage::State;
use etcdr_schemas::report::RecoverMoment;
use futures_util::TryStreamExt as _;
use tokio::sync::OnceCell;

use super::facts::RecoveryFacts;
use super::split::{Holder, ObservedSide, Split};
use crate::Error;
use crate::lookup::key_reader::KeySource;
use crate::lookup::records::RecordSummary;
use crate::recover::context::Context;
use crate::restore::members::{MemberState, Peer};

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

impl<'a> RecordReader<'a> {
    pub(crate) fn new(context: &'a Context<'a>, connect: &'a ConnectOptions) -> Self {
        Self { context, connect, backup: OnceCell::new(), own: OnceCell::new() }
    }

    /// Returns the states of this host's member and of its peers, after looking up samples of the
    /// backups in every one that responds.
    pub(crate) async fn sample_members(&self, facts: &RecoveryFacts) -> (MemberState, Vec<Peer>) {
        let (mut own, mut peers) = (facts.own_member_state.clone(), facts.peers.clone());
        if facts.member_states().all(|state| state.status().is_none()) {
            return (own, peers);
        }
        let Some(saved) = self.backup_records(facts).await else { return (own, peers) };

        let others = peers
            .iter_mut()
            .map(|peer| (self.connect.with_endpoint(peer.client_url()), &mut peer.state));
        for (connect, state) in others.chain([(self.connect.clone(), &mut own)]) {
            if let MemberState::Serving(status) | MemberState::NoQuorum(status) = state
                && let Ok(client) = Client::connect(&connect).await
            {
                status.records = saved.compare_with_cluster(&client, status.revision).await;
            }
        }
        (own, peers)
    }

    /// Compares this host's data with a member of another lineage, if there is one.
    pub(crate) async fn find_peer_split(&self, facts: &RecoveryFacts) -> Option<Split> {
        let own_state = facts.own_state()?;
        let peer = facts.rival_peer()?;
        let own_records = self.own_records(facts).await;
        let peer_records = self.peer_records(peer).await;

        let own = observe(Holder::ThisHost(facts.own_label()), own_state, &own_records);
        let holder = Holder::Peer(facts.label_of(&peer.member.name));
        Some(Split::between(&own, &observe(holder, peer.state.lineage_state()?, &peer_records)).0)
    }

    /// Compares the backups with this host's data, and with the members or the later backups that a
    /// break separates from them.
    pub(crate) async fn find_backup_splits(&self, facts: &RecoveryFacts) -> Vec<Split> {
        let mut others = Vec::new();
        let is_apart = |state: &MemberState| facts.break_from_backups(state).is_some();
        let is_own_apart = is_apart(&facts.own_member_state);
        let Some(saved_state) = facts.backup_state() else { return Vec::new() };
        if let Some(state) = facts.own_state()
            && (is_own_apart || facts.own_member_state.status().is_none())
        {
            others.push((
                Holder::ThisHost(facts.own_label()),
                state,
                self.own_records(facts).await,
                is_own_apart,
            ));
        }

        // A member of this host's cluster would repeat this host's side.
        let is_own_cluster = |peer: &Peer| is_own_apart && !facts.is_rival(peer);
        let peers =
            facts.peers.iter().filter(|peer| is_apart(&peer.state) && !is_own_cluster(peer));
        let peer = peers.max_by_key(|peer| peer.state.status().map(|status| status.revision));
        if let Some((peer, state)) = peer.and_then(|peer| Some((peer, peer.state.lineage_state()?)))
        {
            let holder = Holder::Peer(facts.label_of(&peer.member.name));
            others.push((holder, state, self.peer_records(peer).await, true));
        }

        let points = facts.backups.pinned_recovery_points();
        if let Some((loss, point)) = facts.backups.loss.as_ref().zip(points.get(1))
            && !facts.member_states().any(is_apart)
        {
            let records = self.read_backup(point).await;
            others.push((backup_holder(point), loss.newest.clone(), records, true));
        }

        let Some(point) = points.first().filter(|_| !others.is_empty()) else { return Vec::new() };
        let saved_records = self.backup_records(facts).await;
        let saved = observe(backup_holder(point), saved_state, &saved_records);
        let splits = others.into_iter().filter_map(|(holder, state, records, is_apart)| {
            let (split, is_one_lineage) = Split::between(&saved, &observe(holder, state, &records));
            // A source that cannot be read fails its verification, which reports the cause.
            let is_compared = saved_records.is_some() && records.is_some();
            (is_apart || is_compared && !is_one_lineage).then_some(split)
        });
        splits.collect()
    }

    /// Returns the records of the recovery point that the other data is compared with.
    async fn backup_records(&self, facts: &RecoveryFacts) -> SharedRecords {
        let read =
            || async { self.read_backup(facts.backups.pinned_recovery_points().first()?).await };
        self.backup.get_or_init(read).await.clone()
    }

    async fn own_records(&self, facts: &RecoveryFacts) -> SharedRecords {
        let read = || async {
            if facts.own_member_state.status().is_some() {
                return self.read_member(self.connect).await.ok().map(Arc::new);
            }

            let database = facts.database.as_ref()?;
            if database.replayed_records.is_some() {
                return database.replayed_records.clone();
            }
            RecordSummary::read(KeySource::file(&database.path).ok()?).await.ok().map(Arc::new)
        };
        self.own.get_or_init(read).await.clone()
    }

    async fn peer_records(&self, peer: &Peer) -> SharedRecords {
        self.read_member(&self.connect.with_endpoint(peer.client_url())).await.ok().map(Arc::new)
    }

    async fn read_backup(&self, point: &RecoverMoment) -> SharedRecords {
        RecordSummary::read(self.context.open_backup(&point.name).await?).await.ok().map(Arc::new)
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
        RecordSummary::read(KeySource::file(&file.current_path())?).await
    }
}

fn backup_holder(point: &RecoverMoment) -> Holder {
    Holder::Backup(point.name.clone(), point.at)
}

fn observe(holder: Holder, state: State, records: &SharedRecords) -> ObservedSide<'_> {
    ObservedSide { holder, state, records: records.as_deref() }
}
