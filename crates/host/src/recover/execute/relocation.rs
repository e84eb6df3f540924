//! The steps that a move adds to a restore or a join, and the move of a member that keeps its data.

use std::fs;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, ConnectOptions};
use etcdr_platform::detect::detect;
use etcdr_platform::error::unconfirmed_recovery_error;
use etcdr_platform::member::LocalMember;
use etcdr_platform::readdress::{
    AddressChange, contains_address, first_address, replace_addresses,
};
use etcdr_platform::relocation::{
    FILES_WITH_ADDRESS, MoveChecklist, Moved, overlay, text_of, with_text,
};
use etcdr_platform::saved::HostView;
use etcdr_platform::swap::FileSwap;
use etcdr_platform::{agent_config, collection};
use etcdr_schemas::plural::counted;
use etcdr_schemas::{ClusterId, Revision};
use etcdr_setup::support::wait::PollTimer;

use super::RecoveryRun;
use crate::Error;
use crate::error::recover::RecoverError;
use crate::recover::confirm;
use crate::recover::host::journal::{Journal, RecoveryPhase};
use crate::recover::host::relocation::{MoveRecord, Relocation};
use crate::recover::outcomes::{Done, FollowUp};
use crate::recover::probe::{connect_options, member_search};
use crate::recover::step::Step;

impl RecoveryRun<'_> {
    /// Issues the certificates, and stores both versions of every file, before anything is stopped.
    pub(super) async fn prepare_move(&mut self, host: &LocalMember) -> Result<Done, Error> {
        let Self { context, facts, .. } = *self;
        let mut done = Done::default();
        let Some(Relocation { record, changes, .. }) = &facts.relocation else { return Ok(done) };
        if record.swap.is_some() {
            self.prepared_move =
                Some(MoveRecord { kept_cluster: None, is_reversed: false, ..record.clone() });
            return Ok(done);
        }

        let planned = facts.describe_move(host, record, (context.clock)());
        let mut changed = changes.edited.clone();
        if !changes.reissued.is_empty() {
            let issue = host.platform.issue_certificates(&planned, changes);
            let issued =
                PollTimer::start(context.on_event).run_attempt("the certificates", issue).await?;
            overlay(&mut changed, &issued);
            done.did
                .push(format!("Prepared {}", counted(changes.reissued.len(), "new certificate")));
        }

        // The last journal must remain usable until the next one has been written.
        let mut path = planned.layout.journal_dir.join("files-1.json");
        if let Some(journal) = &facts.journal
            && let Some(last_move) = &journal.moved
            && last_move.swap.as_ref() == Some(&path)
        {
            path = planned.layout.journal_dir.join("files-2.json");
        }
        FileSwap::plan(planned.layout, planned.saved, &changed)?.store(&path)?;
        self.prepared_move = Some(MoveRecord { swap: Some(path), ..record.clone() });
        Ok(done)
    }

    /// Holds etcd down, and then puts the files of any move in place, or puts the old ones back.
    pub(super) async fn hold_and_swap(
        &self,
        host: &LocalMember,
        moved: Option<&MoveRecord>,
    ) -> Result<Done, Error> {
        // An unreadable record must not leave etcd stopped.
        let swap = match moved {
            Some(MoveRecord { swap: Some(path), .. }) => Some(FileSwap::load(path)?),
            _ => None,
        };
        let mut done = Done::with(host.platform.hold(self.context.on_event).await?);

        let (Some(record), Some(swap)) = (moved, swap) else { return Ok(done) };
        let layout = &host.profile.layout;
        let paths = swap.paths();
        let verb = if record.is_reversed {
            swap.revert(layout)?;
            "Put back"
        } else {
            swap.apply(layout)?;
            "Wrote"
        };
        host.platform.reload(&paths).await?;
        if !paths.is_empty() {
            done.did.push(format!("{verb} {}", counted(paths.len(), "host file")));
        }
        Ok(done)
    }

    /// Gives the member its peer URLs after the move, or after its reversal, if the cluster serves.
    pub(super) async fn update_serving_cluster(
        &self,
        host: &LocalMember,
        journal: &Journal,
    ) -> Result<Done, Error> {
        let Self { context, facts, .. } = *self;
        let Some(record) = &journal.moved else { return Ok(Done::default()) };
        let Some(cluster_id) = record.kept_cluster else { return Ok(Done::default()) };
        if !facts.is_cluster_serving() {
            return Ok(Done::default());
        }

        let (mut connect, _credentials) = connect_options(context, facts)?;
        if let Some((peer, _)) = facts.serving_peer() {
            connect = connect.with_endpoint(peer.client_url());
        }
        let urls = if record.is_reversed { record.old_peer_urls.clone() } else { peer_urls(host) };
        update_peer_urls(&connect, &host.name, &urls, cluster_id).await?;

        // The host may not have its old address again, so this can be the last chance to tell it.
        let has_api_server =
            facts.own_status_if_serving().is_some() && !host.platform.is_api_server_held();
        if !record.is_reversed || !has_api_server {
            return Ok(Done::default());
        }
        Ok(self.announce(host, (record.to, record.from), DateTime::UNIX_EPOCH).await)
    }

    /// Starts the member on its own data, at its new address.
    pub(super) async fn start_moved(
        &self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<Done, Error> {
        let Some(MoveRecord { kept_cluster: Some(cluster_id), .. }) = journal.moved else {
            return Err(RecoverError::NoSource.into());
        };

        host.platform.start_restored().await?;
        let client = confirm::wait_for_etcd(host, self.context.on_event).await?;
        let revision = journal.own_revision.unwrap_or_default();
        confirm::check_cluster_identity(&client, cluster_id, revision).await?;
        update_peer_urls(&host.connect, &host.name, &peer_urls(host), cluster_id).await?;

        self.host_control.complete_phase(journal, RecoveryPhase::Confirmed)?;
        Ok(Done::with(format!("Started etcd on its existing data, at {}", host.peer_urls)))
    }

    /// Starts etcd with the files from before the move, and marks the journal as finished.
    pub(super) async fn return_to_old_address(
        &mut self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<Done, Error> {
        let Self { request, context, facts, .. } = *self;
        let record = journal.moved.take().ok_or(Error::NothingToUndo)?;
        let old = detect(member_search(request, context), HostView::OnDisk)?.member;

        // Without data, etcd would start an empty cluster.
        let has_data = facts.database.is_some() && !record.is_new_machine;
        let done = if has_data && let Some(old) = old {
            Box::pin(self.start_at_old_address(&old, &record, journal.began_at)).await?
        } else if record.is_rehearsal {
            self.set_rehearsal_aside(host)?
        } else if host.platform.is_held() {
            Done::with("Left etcd held down, because it has no data from before the move")
        } else {
            Done::default()
        };
        self.host_control.complete_phase(journal, RecoveryPhase::Started)?;

        if let Some(swap) = &record.swap {
            // The next move replaces a record that remains.
            let _ = fs::remove_file(swap);
        }
        Ok(done)
    }

    async fn start_at_old_address(
        &mut self,
        old: &LocalMember,
        record: &MoveRecord,
        began_at: DateTime<Utc>,
    ) -> Result<Done, Error> {
        old.platform.release().await?;
        if old.lost_address().is_some() || old.peer_urls != record.old_peer_urls.join(",") {
            let task =
                format!("Give this host and etcd's settings the address {} again", record.from);
            return Ok(Done::default().and_tasks([task]));
        }
        let Some(cluster_id) = record.kept_cluster else { return Ok(Done::default()) };

        confirm::wait_for_etcd(old, self.context.on_event).await?;
        update_peer_urls(&old.connect, &old.name, &record.old_peer_urls, cluster_id).await?;
        self.record(Done::with(format!("Started etcd on its existing data, at {}", old.peer_urls)));
        let confirmed = self.confirm_platform(old, false).await?;

        // This announcement repeats the steps of an earlier one.
        self.total.urgent.clear();
        Ok(confirmed.and(self.announce(old, (record.to, record.from), began_at).await).running())
    }

    /// Tells the cluster the new address, and lists what only the operator can change.
    pub(super) async fn announce_move(&self, host: &LocalMember, journal: &Journal) -> Done {
        let Some(MoveRecord { from, to, is_new_machine, .. }) = journal.moved else {
            return Done::default();
        };
        let mut done = self.announce(host, (from, to), journal.began_at).await;
        if is_new_machine {
            let fence = format!("Keep the old machine, which had {from}, powered off");
            done.urgent.push(FollowUp::Task(fence));
        }

        let mut selection = collection::FileSelection::of(self.context.settings);
        selection.paths.extend(host.profile.existing_host_files());
        selection.paths.extend(
            FILES_WITH_ADDRESS.into_iter().chain([agent_config::CONFIG_PATH]).map(Into::into),
        );
        let mut files = collection::collect(selection).files;
        files.retain(|path, file| {
            !path.starts_with(&host.profile.layout.journal_dir)
                && contains_address(&text_of(file), from)
        });
        if !files.is_empty() {
            let names: Vec<_> = files.keys().map(|path| path.to_string_lossy()).collect();
            let edit = format!("Update the files that contain {from}: {}", names.join(", "));
            done.left.push(FollowUp::Task(edit));
        }

        done.and_tasks([format!("Replace {from} with {to} in firewalls and monitoring")])
    }

    async fn announce(
        &self,
        host: &LocalMember,
        change: AddressChange,
        since: DateTime<Utc>,
    ) -> Done {
        if change.0 == change.1 {
            return Done::default();
        }
        let moved = Moved { change, since, on_event: self.context.on_event };
        let MoveChecklist { done, redirections, instructions, tasks } =
            host.platform.announce_move(&moved).await;

        let mut announced = Done::default();
        if !done.is_empty() {
            announced.did.push(format!("Announced {}: {}", change.1, done.join(", ")));
        }
        for instruction in instructions {
            let step = Step::from_instruction(instruction, &host.name);
            announced.urgent.push(FollowUp::Offered(step));
        }
        announced.and_urgent_tasks(redirections).and_tasks(tasks)
    }

    /// Leaves another host's agent settings for `agent install`, if this machine has none.
    pub(super) fn borrow_agent_settings(&self, host: &LocalMember) -> Result<(), Error> {
        let mut hosts: Vec<_> = self.facts.backups.saved_hosts.iter().collect();
        hosts.sort_by_key(|saved| !self.request.give_up.contains(&saved.member.name));

        let mut borrowed = Vec::new();
        for saved in hosts {
            let mut files = saved.files.files.iter();
            let Some(file) = files.find(|file| agent_config::is_restored_config(file)) else {
                continue;
            };
            let mut changes = Vec::new();
            if let Some(old) = first_address(&saved.member.peer_urls)
                && let Some(new) = first_address(&host.peer_urls)
            {
                changes.push((old, new));
            }
            borrowed.push(with_text(file, replace_addresses(&text_of(file), &changes)));
            break;
        }
        host.profile.layout.restore_missing_files(&borrowed)?;
        Ok(())
    }
}

fn peer_urls(host: &LocalMember) -> Vec<String> {
    host.peer_urls.split(',').map(str::to_owned).collect()
}

/// Sets the peer URLs of the member `name`, through a serving member of `cluster_id`.
async fn update_peer_urls(
    connect: &ConnectOptions,
    name: &str,
    peer_urls: &[String],
    cluster_id: ClusterId,
) -> Result<(), Error> {
    let client = Client::connect(connect).await?;
    confirm::check_cluster_identity(&client, cluster_id, Revision(0)).await?;
    let members = client.member_list(true).await?;
    let Some(member) = members.iter().find(|member| member.name == name) else {
        return Err(unconfirmed_recovery_error(format!("the cluster does not list {name}")).into());
    };
    if member.peer_urls != peer_urls {
        client.membership().update_peer_urls(member.id, peer_urls.to_vec()).await?;
    }
    Ok(())
}
