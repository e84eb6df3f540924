//! The steps that a move adds to a restore or a join, and the move of a member that keeps its data.

use std::fs;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::plural::counted;
use etcdr_schemas::{ClusterId, Revision};

use super::RecoveryRun;
use crate::Error;
use crate::backup::host_files;
use crate::error::recover::unconfirmed_recovery_error;
use crate::platform::agent_config;
use crate::platform::detect::detect;
use crate::platform::member::LocalMember;
use crate::platform::readdress::{
    AddressChange, contains_address, first_address, replace_addresses,
};
use crate::platform::relocation::{Moved, overlay, text_of, with_text};
use crate::platform::saved::HostView;
use crate::platform::swap::FileSwap;
use crate::recovery::recover::confirm;
use crate::recovery::recover::host::journal::{Journal, RecoveryPhase};
use crate::recovery::recover::host::local::revision_of;
use crate::recovery::recover::host::relocation::{MoveRecord, Relocation};
use crate::recovery::recover::probe::{connect_options, member_search};
use crate::snapshots::resolve::DATABASE;
use crate::support::wait::PollTimer;

impl RecoveryRun<'_> {
    /// Issues the certificates, and stores both versions of every file, before anything is stopped.
    pub(super) async fn stage_move(&self) -> Result<Option<MoveRecord>, Error> {
        let Self { context, facts, .. } = *self;
        let (Some(host), Some(Relocation { record, changes, .. })) =
            (&facts.member, &facts.relocation)
        else {
            return Ok(None);
        };
        if record.swap.is_some() {
            return Ok(Some(MoveRecord {
                kept_cluster: None,
                is_reversed: false,
                ..record.clone()
            }));
        }

        let planned = facts.describe_move(host, record, (context.clock)());
        let mut changed = changes.edited.clone();
        if !changes.reissued.is_empty() {
            let issue = host.platform.issue_certificates(&planned, changes);
            let issued =
                PollTimer::start(context.on_event).run_attempt("the certificates", issue).await?;
            overlay(&mut changed, &issued);
            self.steps
                .record(format!("Prepared {}", counted(changes.reissued.len(), "new certificate")));
        }

        // The last journal must remain usable until the next one has been written.
        let [first, second] =
            ["files-1.json", "files-2.json"].map(|it| planned.layout.journal_dir.join(it));
        let in_use = facts.journal.as_ref().and_then(|it| it.moved.as_ref()?.swap.as_ref());
        let path = if in_use == Some(&first) { second } else { first };
        FileSwap::plan(planned.layout, planned.saved, &changed)?.store(&path)?;
        Ok(Some(MoveRecord { swap: Some(path), ..record.clone() }))
    }

    /// Holds etcd down, and then puts the files of any move in place, or puts the old ones back.
    pub(super) async fn hold_and_swap(
        &self,
        host: &LocalMember,
        moved: Option<&MoveRecord>,
    ) -> Result<(), Error> {
        let swap = moved.and_then(|it| it.swap.as_deref()).map(FileSwap::load).transpose()?;
        host.platform.hold(self.context.on_event).await?;
        self.steps.record(&host.profile.phrases.held);

        let Some((record, swap)) = moved.zip(swap) else { return Ok(()) };
        let (layout, paths) = (&host.profile.layout, swap.paths());
        let verb = if record.is_reversed {
            swap.revert(layout)?;
            "Put back"
        } else {
            swap.apply(layout)?;
            "Wrote"
        };
        host.platform.reload(&paths).await?;
        if !paths.is_empty() {
            self.steps.record(format!("{verb} {}", counted(paths.len(), "host file")));
        }
        Ok(())
    }

    /// Starts the member of `cluster_id` on its own data, at its new address.
    pub(super) async fn move_member(
        &self,
        host: &LocalMember,
        journal: &mut Journal,
        cluster_id: ClusterId,
    ) -> Result<(), Error> {
        let peer_urls: Vec<_> = host.peer_urls.split(',').map(str::to_owned).collect();
        self.update_serving_cluster(host, &peer_urls, cluster_id).await?;
        if journal.done == RecoveryPhase::Decided {
            self.hold_and_swap(host, journal.moved.as_ref()).await?;
            journal.own_revision = revision_of(&host.data_dir.join(DATABASE));
            journal.done = RecoveryPhase::Restored;
            self.host_control.write_journal(journal)?;
        }

        host.platform.start_restored().await?;
        let client = confirm::wait_for_etcd(host, self.context.on_event).await?;
        let revision = journal.own_revision.unwrap_or_default();
        confirm::check_cluster_identity(&client, cluster_id, revision).await?;
        update_peer_urls(&host.connect, &host.name, &peer_urls, cluster_id).await?;

        journal.done = RecoveryPhase::Confirmed;
        self.host_control.write_journal(journal)?;
        self.steps.record(format!("Started etcd on its existing data, at {}", host.peer_urls));
        Ok(())
    }

    /// Changes the member's peer URLs while a quorum exists, because the stop may end it.
    async fn update_serving_cluster(
        &self,
        host: &LocalMember,
        peer_urls: &[String],
        cluster_id: ClusterId,
    ) -> Result<(), Error> {
        let (connect, _credentials) = connect_options(self.context, self.facts)?;
        let connect = match self.facts.serving_peer() {
            Some((peer, _)) => connect.with_endpoint(peer.client_url()),
            None if self.facts.own_status_if_serving().is_some() => connect,
            None => return Ok(()),
        };
        update_peer_urls(&connect, &host.name, peer_urls, cluster_id).await
    }

    /// Returns the host to its files and its peer URLs from before the move in `journal`.
    pub(super) async fn undo_move(
        &mut self,
        host: &LocalMember,
        journal: Journal,
        record: &MoveRecord,
    ) -> Result<(), Error> {
        let Self { request, context, facts, .. } = *self;
        let back = (record.to, record.from);
        if let Some(cluster_id) = record.kept_cluster {
            self.update_serving_cluster(host, &record.old_peer_urls, cluster_id).await?;
            if facts.own_status_if_serving().is_some() && !host.platform.is_api_server_held() {
                self.announce(host, back, DateTime::UNIX_EPOCH).await;
            }
        }
        self.hold_and_swap(host, Some(record)).await?;

        // Without data, etcd would start an empty cluster.
        let old = detect(member_search(request, context), HostView::OnDisk)?.member;
        if let Some(old) = old
            && facts.database.is_some()
            && !record.is_new_machine
        {
            old.platform.release().await?;
            if old.lost_address().is_some() || old.peer_urls != record.old_peer_urls.join(",") {
                let task =
                    format!("Give this host and etcd's settings the address {} again", record.from);
                self.report.next.push(task);
            } else if let Some(cluster_id) = record.kept_cluster {
                confirm::wait_for_etcd(&old, context.on_event).await?;
                update_peer_urls(&old.connect, &old.name, &record.old_peer_urls, cluster_id)
                    .await?;
                self.steps
                    .record(format!("Started etcd on its existing data, at {}", old.peer_urls));
                self.confirm_platform(&old, false).await?;
                self.report.instructions.clear();
                self.announce(&old, back, journal.began_at).await;
                self.report.running = true;
            }
        }

        self.host_control.write_journal(&Journal {
            done: RecoveryPhase::Started,
            moved: None,
            ..journal
        })?;
        // The next move replaces a record that remains.
        let _ = record.swap.as_ref().map(fs::remove_file);
        Ok(())
    }

    /// Tells the cluster the new address, and lists what only the operator can change.
    pub(super) async fn finish_move(&mut self, host: &LocalMember, journal: &Journal) {
        let Some(record) = &journal.moved else { return };
        let MoveRecord { from, to, .. } = *record;
        if from == to {
            return;
        }
        if record.is_new_machine {
            self.report.next.push(format!("Keep the old machine, which had {from}, powered off"));
        }
        self.announce(host, (from, to), journal.began_at).await;

        let mut paths = host.profile.existing_host_files();
        paths.extend(
            ["/etc/hosts", "/etc/default/kubelet", agent_config::CONFIG_PATH].map(Into::into),
        );
        paths.extend(self.context.settings.config.files.iter().map(Into::into));
        let mut files = host_files::collect(&paths).files;
        files.retain(|path, file| {
            !path.starts_with(&host.profile.layout.journal_dir)
                && contains_address(&text_of(file), from)
        });
        if !files.is_empty() {
            let names: Vec<_> = files.keys().map(|path| path.to_string_lossy()).collect();
            self.report
                .next
                .push(format!("Update the files that contain {from}: {}", names.join(", ")));
        }
        self.report.next.push(format!("Replace {from} with {to} in firewalls and monitoring"));
    }

    async fn announce(&mut self, host: &LocalMember, change: AddressChange, since: DateTime<Utc>) {
        if change.0 == change.1 {
            return;
        }
        let moved = Moved { change, since, on_event: self.context.on_event };
        let checklist = host.platform.announce_move(&moved).await;
        if !checklist.done.is_empty() {
            self.steps.record(format!("Announced {}: {}", change.1, checklist.done.join(", ")));
        }
        self.report.next.extend(checklist.tasks);
        self.report.instructions.extend(checklist.instructions);
    }

    /// Leaves another host's agent settings for `agent install`, if this machine has none.
    pub(super) fn borrow_agent_settings(&self, host: &LocalMember) -> Result<(), Error> {
        let mut hosts: Vec<_> = self.facts.backups.saved_hosts.iter().collect();
        hosts.sort_by_key(|saved| !self.request.give_up.contains(&saved.member.name));
        let borrowed = hosts.iter().find_map(|saved| {
            let file = saved.files.files.iter().find(|it| agent_config::is_restored_config(it))?;
            let change = first_address(&saved.member.peer_urls).zip(first_address(&host.peer_urls));
            Some(with_text(file, replace_addresses(&text_of(file), change.as_slice())))
        });
        host.profile.layout.restore_missing_files(borrowed.as_slice()).map(drop)
    }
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
        return Err(unconfirmed_recovery_error(format!("the cluster does not list {name}")));
    };
    if member.peer_urls != peer_urls {
        client.membership().update_peer_urls(member.id, peer_urls.to_vec()).await?;
    }
    Ok(())
}
