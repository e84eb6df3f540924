//! Decides once which saved host this machine is or replaces, and at which address.
//!
//! The facts are then read as if the files of that move were in place, so that a restore or a join
//! is planned and checked as on any other host.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use etcdr_platform::member::LocalMember;
use etcdr_platform::observed::record::Record;
use etcdr_platform::readdress::{AddressChange, first_address};
use etcdr_platform::relocation::{FileChanges, MoveObstacle, overlay};
use etcdr_platform::saved_search::SavedHost;
use etcdr_platform::swap::FileSwap;
use etcdr_platform::this_host::lacks_address;
use etcdr_platform::{SavedFiles, agent_config, rehearsal};
use etcdr_repository::HostFile;
use etcdr_schemas::address::host_of;
use etcdr_schemas::message::quote;
use etcdr_schemas::{Revision, SnapshotId};

use super::backups::AvailableBackups;
use super::connection::connect_options;
use super::facts::{ClusterFacts, HostFacts};
use super::host::read_host_facts;
use super::identity::{former_address, propose_takeover};
use super::new_address::LocalAddresses;
use super::rehearsal::choose_host;
use super::survey::read_members;
use crate::Error;
use crate::recover::context::Context;
use crate::recover::host::relocation::{MoveRecord, Proposal, Relocation, peer_address};
use crate::recover::request::{Action, Mode, Request};

/// The address of a member whose URLs have only names.
const NO_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The reader of this host's facts.
pub(super) struct HostReader<'a> {
    pub(super) request: &'a Request,
    pub(super) context: &'a Context<'a>,
    pub(super) backups: AvailableBackups,
    pub(super) record: Option<Record>,
}

impl HostReader<'_> {
    /// Returns the facts of this host, after the move that is unfinished, requested or needed.
    pub(super) async fn read(mut self) -> Result<HostFacts, Error> {
        let request = self.request;
        let mut facts = self.read_with(&[])?;
        if facts.is_rehearsal() {
            return self.read_rehearsed(&facts);
        }
        if request.rehearsal {
            return Box::pin(self.plan_rehearsal(&facts)).await;
        }
        if facts.member.is_some() && !facts.is_automated() || facts.external_etcd.is_some() {
            return Ok(facts);
        }
        if facts.member.is_none()
            && let Some(record) = self.adopt_interrupted_move()?
        {
            return self.read_resumed(record);
        }

        let may_move = request.action.replaces_data() && request.action != Action::Undo;
        let mut host = if may_move { request.move_from.clone() } else { None };
        let mut proposal = None;
        if may_move && host.is_none() && unfinished_move(request, &facts).is_none() {
            proposal = Box::pin(self.propose(&facts)).await?;
            host = proposal.as_ref().map(|proposal| proposal.host.clone());
        }

        if let Some(host) = &host
            && !has_own_settings(&facts)
            && self.adopt_saved_host(host)
        {
            facts = self.read_with(&[])?;
        }
        if let Some(record) = unfinished_move(request, &facts) {
            return self.read_resumed(record.clone());
        }
        if !may_move || !facts.host_health.default_settings.is_empty() {
            return Ok(facts);
        }

        let planned = match &host {
            // etcdr cannot control a member on this machine, so only the manual steps remain.
            Some(_) if facts.member.is_none() && proposal.is_some() => return Ok(facts),
            Some(host) => self.plan_move(&facts, host).await,
            None => self.plan_renewal(&facts).await,
        };
        match planned {
            Ok(Some(relocation)) => facts = self.read_moved(relocation)?,
            Ok(None) => {}
            Err(obstacle) => facts.move_obstacle = Some(obstacle),
        }
        facts.proposal = proposal;
        Ok(facts)
    }

    /// Returns the facts of this machine as a copy of a saved host that cannot reach its cluster.
    async fn plan_rehearsal(mut self, facts: &HostFacts) -> Result<HostFacts, Error> {
        let request = self.request;
        let is_set_up = has_own_settings(facts) || rehearsal::is_node(&request.manifests);
        let host = choose_host(facts, request.move_from.as_deref(), is_set_up)?;
        self.adopt_saved_host(&host);
        let saved = self.backups.saved_files().to_vec();
        self.set_saved_files(rehearsal::isolate(saved)?);

        let facts = self.read_with(&[])?;
        if !facts.host_health.default_settings.is_empty() {
            return Ok(facts);
        }
        let Some(relocation) = self.plan_move(&facts, &host).await? else { return Ok(facts) };
        let facts = self.read_moved(relocation)?;

        if let Some(member) = &facts.member
            && let Some(address) = first_address(&member.connect.endpoint)
            && lacks_address(address)
        {
            let reason = format!("the saved settings have {address} as the address for clients");
            return Err(MoveObstacle::new(reason, "See docs/how-to/rehearse.md.").into());
        }
        Ok(facts)
    }

    /// Returns the facts of a machine that has a rehearsal. It never gets the other saved files.
    fn read_rehearsed(mut self, facts: &HostFacts) -> Result<HostFacts, Error> {
        self.backups.host_files = None;
        match unfinished_move(self.request, facts) {
            Some(record) => self.read_resumed(record.clone()),
            None => self.read_with(&[]),
        }
    }

    fn read_with(&self, staged: &[HostFile]) -> Result<HostFacts, Error> {
        read_host_facts(
            self.request,
            self.context,
            self.backups.clone(),
            self.record.as_ref(),
            staged,
        )
    }

    /// Returns the move that this host needs, unless the operator has ordered something else.
    async fn propose(&self, facts: &HostFacts) -> Result<Option<Proposal>, Error> {
        let Self { request, context, .. } = *self;
        if request.mode == Mode::Execute && request.action != Action::Recover {
            return Ok(None);
        }

        if facts.member.as_ref().is_some_and(|member| member.profile.is_configured) {
            let Some(address) = former_address(facts) else { return Ok(None) };
            return Ok(Some(Proposal {
                host: facts.member_name.clone(),
                old_address: Some(address),
                is_bare: false,
                alternatives: Vec::new(),
            }));
        }

        let has_saved_settings = !facts.backups.saved_data_dirs.is_empty();
        if has_saved_settings || facts.backups.saved_hosts.is_empty() || request.data_dir.is_some()
        {
            return Ok(None);
        }

        // The package's member may have the name of a saved host, and is not that host.
        let blank = HostFacts { member: None, ..facts.clone() };
        let (connect, _credentials) = connect_options(context, &blank)?;
        let (blank, _) = read_members(request, context, &connect, blank).await;
        Ok(propose_takeover(&blank, &context.host_name))
    }

    /// Treats the files of a saved host as this machine's. Returns `false` if there are none.
    fn adopt_saved_host(&mut self, name: &str) -> bool {
        let hosts = &self.backups.saved_hosts;
        let Some(host) = hosts.iter().find(|host| host.member.name == name) else { return false };
        // The credentials of the newest snapshot are the least likely to have expired.
        let etcd_credentials = hosts.iter().find_map(|saved| saved.files.etcd_credentials.clone());
        self.backups.host_files = Some(SavedFiles { etcd_credentials, ..host.files.clone() });
        true
    }

    /// Adopts the saved host whose move to this blank machine was interrupted before it wrote the
    /// settings, and returns that move. Only the settings show where the journal is.
    fn adopt_interrupted_move(&mut self) -> Result<Option<MoveRecord>, Error> {
        let own_files = self.backups.host_files.clone();
        for SavedHost { member, .. } in self.backups.saved_hosts.clone() {
            self.adopt_saved_host(&member.name);
            let facts = self.read_with(&[])?;
            if let Some(record) = unfinished_move(self.request, &facts)
                && record.host == member.name
            {
                return Ok(Some(record.clone()));
            }
        }
        self.backups.host_files = own_files;
        Ok(None)
    }

    /// Plans the move of the member `host`. Returns `None` if this host needs none.
    async fn plan_move(
        &self,
        facts: &HostFacts,
        host: &str,
    ) -> Result<Option<Relocation>, MoveObstacle> {
        let Some(member) = select_member(facts, host)? else { return Ok(None) };
        let stored = facts.stored_member();
        let local = LocalAddresses::read().await;
        let mut record = unmoved_record(member, host);
        if record.from != NO_ADDRESS {
            record.to = local.choose(record.from, self.request.address)?;
        }
        record.is_rehearsal = self.request.rehearsal;
        check_names_lead_here(member, &local, record.is_rehearsal).await?;

        // Settings that have been updated already leave only the member list to change.
        let has_new_settings = record.from == record.to;
        let saved = facts.backups.members.iter().find(|listed| listed.name == host);
        if let Some(listed) = stored.or(saved) {
            record.old_peer_urls.clone_from(&listed.peer_urls);
            if has_new_settings && record.to != NO_ADDRESS {
                record.from = peer_address(listed).unwrap_or(record.from);
            }
        }
        record.is_new_machine = stored.is_none() || record.is_rehearsal;

        let trusts_settings = has_new_settings && record.from != record.to;
        record.peers = self.peer_changes(facts, member, trusts_settings)?;
        record.peers.remove(host);

        let changes = self.plan_files(facts, member, &record)?;
        if record.from == record.to
            && !record.is_rehearsal
            && record.peers.is_empty()
            && changes.edited.is_empty()
            && changes.reissued.is_empty()
        {
            return Ok(None);
        }
        self.check_issuer(facts, member, Relocation { record, changes, is_renewal: false }).await
    }

    /// Plans the renewal of expired certificates that the diagnosis of the files on this host's
    /// disk does not cover: the saved ones, and those in kubeconfigs. On a machine with the old
    /// address but another name, the Node also keeps its name.
    async fn plan_renewal(&self, facts: &HostFacts) -> Result<Option<Relocation>, MoveObstacle> {
        let health = &facts.host_health;
        let is_diagnosed = !health.expired_certificates.is_empty()
            || !health.expired_member_certificates.is_empty();
        let Some(member) = &facts.member else { return Ok(None) };
        if is_diagnosed || health.lost_address.is_some() || facts.interrupted_journal().is_some() {
            return Ok(None);
        }

        let record = unmoved_record(member, &member.name);
        let changes = self.plan_files(facts, member, &record)?;
        let has_other_node_name = match &changes.node_name {
            Some(node) => !node.eq_ignore_ascii_case(&self.context.host_name),
            None => false,
        };
        if changes.expired.is_empty() && !has_other_node_name {
            return Ok(None);
        }
        self.check_issuer(facts, member, Relocation { record, changes, is_renewal: true }).await
    }

    fn plan_files(
        &self,
        facts: &HostFacts,
        member: &LocalMember,
        record: &MoveRecord,
    ) -> Result<FileChanges, MoveObstacle> {
        let planned = facts.describe_move(member, record, (self.context.clock)());
        let mut changes = member.platform.plan_move(&planned)?;
        let agent_config = planned.saved.iter().find(|file| agent_config::is_restored_config(file));
        if let Some(file) = agent_config
            && let Some(edited) = planned.readdress(file)
        {
            changes.edited.push(edited);
        }
        Ok(changes)
    }

    async fn check_issuer(
        &self,
        facts: &HostFacts,
        member: &LocalMember,
        relocation: Relocation,
    ) -> Result<Option<Relocation>, MoveObstacle> {
        if !relocation.changes.reissued.is_empty() {
            let planned = facts.describe_move(member, &relocation.record, (self.context.clock)());
            member.platform.check_issuer(&planned, &relocation.changes).await?;
        }
        Ok(Some(relocation))
    }

    /// Returns the peers' new addresses, from the operator or else from `--initial-cluster`. That
    /// setting is often outdated, so it counts only if the settings have just been updated.
    fn peer_changes(
        &self,
        facts: &HostFacts,
        member: &LocalMember,
        trusts_settings: bool,
    ) -> Result<BTreeMap<String, AddressChange>, MoveObstacle> {
        let mut changes = BTreeMap::new();
        if trusts_settings {
            for peer in member.initial_members() {
                if let Some(old) = listed_address(facts, &peer.name)
                    && let Some(new) = peer_address(&peer)
                {
                    changes.insert(peer.name, (old, new));
                }
            }
        }

        for (name, new) in &self.request.peer_addresses {
            if let Some(old) = listed_address(facts, name)
                && old.is_ipv4() == new.is_ipv4()
            {
                changes.insert(name.clone(), (old, *new));
            } else {
                let reason = format!("no member is named {name} and has an address like {new}");
                return Err(MoveObstacle::new(reason, "Check the value of --peer-address."));
            }
        }

        changes.retain(|_, (old, new)| old != new);
        Ok(changes)
    }

    fn read_resumed(mut self, record: MoveRecord) -> Result<HostFacts, Error> {
        let mut changes = FileChanges::default();
        if let Some(path) = &record.swap {
            let swap = FileSwap::load(path)?;
            self.set_saved_files(swap.unchanged.0);
            changes.edited = swap.new.0;
        }
        self.read_moved(Relocation { record, changes, is_renewal: false })
    }

    fn read_moved(&mut self, relocation: Relocation) -> Result<HostFacts, Error> {
        let edited = &relocation.changes.edited;
        let mut files = self.backups.saved_files().to_vec();
        overlay(&mut files, edited);
        self.set_saved_files(files);
        let mut facts = self.read_with(edited)?;

        let name = &relocation.record.host;
        if facts.member_name != *name {
            let reason = format!("the saved settings would name the member {}", facts.member_name);
            let obstacle = MoveObstacle::new(reason, "Give this machine the old host name:");
            let command = format!("hostnamectl set-hostname {}", quote(name));
            facts.move_obstacle = Some(obstacle.with_command(command));
        }
        if !relocation.is_renewal {
            // The move renews the certificates, and restarts what starts etcd.
            let health = &mut facts.host_health;
            health.expired_certificates.clear();
            health.expired_member_certificates.clear();
            health.stopped_manager = None;
        }
        facts.relocation = Some(relocation);
        Ok(facts)
    }

    fn set_saved_files(&mut self, files: Vec<HostFile>) {
        let earlier = self.backups.host_files.take();
        let snapshot = match &earlier {
            Some(earlier) => earlier.snapshot,
            // No message names the snapshot of files that a move writes.
            None => SnapshotId::new((self.context.clock)(), Revision::FIRST, 0),
        };

        let mut saved = SavedFiles::of_move(snapshot, files);
        if let Some(earlier) = earlier
            && earlier.etcd_credentials.is_some()
        {
            saved.etcd_credentials = earlier.etcd_credentials;
        }
        self.backups.host_files = Some(saved);
    }
}

/// Returns the move of an interrupted recovery, unless this host's address has changed again.
fn unfinished_move<'f>(request: &Request, facts: &'f HostFacts) -> Option<&'f MoveRecord> {
    let record = facts.interrupted_journal()?.moved.as_ref()?;
    let is_same = request.move_from.as_ref().is_none_or(|host| *host == record.host)
        && request.address.is_none_or(|address| address == record.to)
        && !lacks_address(record.to);
    if is_same || record.is_reversed || request.action == Action::Undo {
        return Some(record);
    }
    None
}

/// Returns `true` if the member's settings are on this machine's disk.
fn has_own_settings(facts: &HostFacts) -> bool {
    let Some(member) = &facts.member else { return false };
    let restorable = &facts.host_health.restorable_files;
    let files = member.platform.commands(None, false).settings_files;
    member.profile.is_configured && !files.iter().any(|file| restorable.contains(file))
}

/// Returns the address of the member `name` in this host's database, or else in the backups.
fn listed_address(facts: &HostFacts, name: &str) -> Option<IpAddr> {
    let stored = facts.database.iter().flat_map(|data| &data.members);
    let member = stored.chain(&facts.backups.members).find(|member| member.name == name)?;
    peer_address(member)
}

/// Returns the member that has the settings of `host`, or `None` if this machine has been set up as
/// another member, and so takes over nothing.
fn select_member<'f>(
    facts: &'f HostFacts,
    host: &str,
) -> Result<Option<&'f LocalMember>, MoveObstacle> {
    if let Some(owner) = facts.stored_member()
        && owner.name != host
    {
        let reason = format!("{} has the data of {}", facts.data_dir.display(), owner.name);
        return Err(MoveObstacle::new(reason, "Check --move-from, or move that directory aside."));
    }

    if let Some(member) = &facts.member
        && has_own_settings(facts)
    {
        return if member.name == host { Ok(Some(member)) } else { Ok(None) };
    }
    if !facts.backups.saved_hosts.iter().any(|saved| saved.member.name == host) {
        return Err(missing_files_obstacle(&facts.backups, host));
    }

    match &facts.member {
        Some(member) => Ok(Some(member)),
        None => Err(MoveObstacle::new(
            facts.unit_problem.as_deref().unwrap_or("etcdr cannot control etcd on this machine"),
            format!("Install what {host} ran etcd with."),
        )),
    }
}

/// Reports that the backups have no files of `host`, with everything that may explain why.
fn missing_files_obstacle(backups: &AvailableBackups, host: &str) -> MoveObstacle {
    let mut advice = vec!["Check --move-from, --repository and --identity".to_owned()];
    advice.extend_from_slice(&backups.notes);
    for skipped in &backups.skipped {
        advice.push(skipped.entry.error.clone());
    }

    let saved: Vec<_> = backups.saved_hosts.iter().map(|saved| &*saved.member.name).collect();
    if !saved.is_empty() {
        advice.push(format!("The backups have the files of {}", saved.join(", ")));
    }
    MoveObstacle::new(format!("no files of {host} could be read"), advice.join(". ") + ".")
}

fn unmoved_record(member: &LocalMember, host: &str) -> MoveRecord {
    let address = member.lost_address().or(first_address(&member.peer_urls)).unwrap_or(NO_ADDRESS);
    MoveRecord {
        host: host.to_owned(),
        from: address,
        to: address,
        old_peer_urls: member.peer_urls.split(',').map(str::to_owned).collect(),
        is_new_machine: false,
        peers: BTreeMap::new(),
        swap: None,
        kept_cluster: None,
        is_reversed: false,
        is_rehearsal: false,
    }
}

/// Checks that the names in the peer URLs resolve to this host, because a move keeps them. A
/// rehearsal must not reach production through the name for clients either.
async fn check_names_lead_here(
    member: &LocalMember,
    local: &LocalAddresses,
    is_rehearsal: bool,
) -> Result<(), MoveObstacle> {
    let advice = if is_rehearsal {
        "Add that name to /etc/hosts on this machine only, with this machine's address."
    } else {
        "Power the old machine off, and point that name to this one."
    };
    let mut urls: Vec<_> = member.peer_urls.split(',').map(|url| ("peer", url)).collect();
    if is_rehearsal {
        urls.push(("client", &member.connect.endpoint));
    }

    for (kind, url) in urls {
        let Some(name) = host_of(url) else { continue };
        if first_address(url).is_some() {
            continue;
        }

        let leads_here = match tokio::net::lookup_host((name.as_str(), 0)).await {
            Ok(mut addresses) => addresses.any(|address| local.contains(address.ip())),
            Err(_) => false,
        };
        if !leads_here {
            let reason =
                format!("the member's {kind} URL has the name {name}, which does not lead here");
            return Err(MoveObstacle::new(reason, advice));
        }
    }
    Ok(())
}

/// Returns an obstacle if the member that is to move still runs on another machine.
pub(crate) fn find_running_old_machine(facts: &ClusterFacts) -> Option<MoveObstacle> {
    let peer = facts.running_old_machine()?;
    Some(MoveObstacle::new(
        format!("{} at {} {}", peer.member.name, peer.client_url(), peer.state.describe()),
        "For a rehearsal, leave it running, and pass --rehearsal. If this machine \
         replaces that one, power that one off first.",
    ))
}
