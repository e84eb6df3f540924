//! Restores this host's data directory in place, as a single-member cluster.

use std::sync::Arc;

use etcdr_backup::archive::BuiltPoint;
use etcdr_backup::lookup::{BuildOptions, Choice, Purpose, Reference};
use etcdr_platform::member::LocalMember;
use etcdr_recovery::restore;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::outfile;
use etcdr_restore_engine::plan::{Bump, DEFAULT_BUMP_MARGIN, RestoreOptions, Selection};
use etcdr_restore_engine::restore::{receipt_paths, receipt_text};
use etcdr_schemas::message::quote;
use etcdr_schemas::report::{History, RestoreReceipt};
use etcdr_schemas::{HasNotices as _, NoticeKind};

use crate::Error;
use crate::error::recover::RecoverError;
use crate::recover::context::Context;
use crate::recover::host::journal::{Journal, Origin};
use crate::recover::preflight::source::RESTORED_HISTORY;
use crate::recover::request::Request;

/// The longest TTL that etcd grants. Every lease has expired after this time.
const MAX_LEASE_TTL: chrono::TimeDelta = chrono::TimeDelta::seconds(9_000_000_000);

/// Restores the source recorded in `journal` into the data directory, and moves the old data aside.
/// `built` is that source, if its database has already been built.
pub(crate) async fn restore_in_place(
    request: &Request,
    context: &Context<'_>,
    host: &LocalMember,
    journal: &Journal,
    built: Option<Choice<BuiltPoint>>,
) -> Result<RestoreReceipt, Error> {
    let targets = vec![host.restore_target()?];

    let (reference, bump) = match &journal.origin {
        Origin::Point(name) => {
            let highest_seen = restore::highest_replaced(&targets).max(journal.highest_revision);
            let bump = Bump::Auto { highest_seen, margin: DEFAULT_BUMP_MARGIN };
            (Reference::Name(name.parse()?), bump)
        }
        Origin::Database { path, bump } => (Reference::Path(path.clone()), Bump::By(*bump)),
        Origin::Cluster(_) => return Err(RecoverError::NoSource.into()),
    };

    let secondary = journal.secondary_settings(context.settings);
    let resolver = context.resolver(secondary.as_ref().unwrap_or(context.settings));
    let new_file = context.new_file;
    let create_file = move || new_file(Some(&host.data_dir));
    let build_options = BuildOptions {
        purpose: Purpose::Restore,
        history: RESTORED_HISTORY,
        file: &create_file,
        progress: &resolver.progress,
    };
    let source = match built {
        Some(built) => built,
        None => resolver.choose(&reference, build_options).await.into_resolution().result?,
    };
    let (opened, point_in_time) = restore::open_source(&resolver, source, false).await?;

    let history = if point_in_time.is_some() { RESTORED_HISTORY } else { History::All };
    let mut selection = Selection {
        kubernetes: !journal.is_plain_etcd,
        history,
        drop_expired: journal.drops_leased_keys,
        ..Selection::default()
    };
    if journal.drops_leased_keys {
        selection.taken_at = Some(journal.began_at);
        selection.expired_at = Some(journal.began_at + MAX_LEASE_TTL);
    }

    let cluster = InitialCluster::parse(&host.single_member_initial_cluster())?;
    let command = "etcdr restore".to_owned();
    let token = journal.token.clone();
    let mut repository_flags = String::new();
    for argument in &request.global_arguments {
        repository_flags.push(' ');
        repository_flags.push_str(&quote(argument));
    }
    let options = RestoreOptions {
        bump,
        mark_compacted: matches!(bump, Bump::By(_)),
        replace: true,
        selection,
        repository_flags,
        ..RestoreOptions::new(command, cluster, token, targets, (context.clock)())
    };

    let clock = Arc::clone(&context.clock);
    let progress = Arc::clone(&resolver.progress);
    let receipt = opened.plan(options)?.carry_out(clock, progress, &context.stop).await?;

    // Drop the notices that the old WAL may be elsewhere. The member's settings specify the WAL
    // directory, so there is no other place where it could be.
    let mut notices = receipt.plan.notices();
    let wal_notice_kinds = [NoticeKind::RestoreOldWalElsewhere, NoticeKind::RestoreOldWalNotFound];
    notices.retain(|notice| !wal_notice_kinds.iter().any(|kind| notice.is(*kind)));
    context.report_warnings(&notices);
    remove_manual_steps(host, &receipt);
    Ok(receipt)
}

/// Rewrites the text receipt without the commands that the recovery itself takes the place of.
fn remove_manual_steps(host: &LocalMember, receipt: &RestoreReceipt) {
    let mut receipt = receipt.clone();
    receipt.undo_command = None;
    receipt.start_commands.clear();
    receipt.placeholders.clear();
    receipt.plan.join_commands.clear();

    let next = "\n`etcdr recover` did this restore, and starts etcd. Run it to see what is left to \
                do, or run\n`etcdr recover --undo` to go back.\n";
    let [_, path] = receipt_paths(&host.data_dir);
    // The restore has already warned if it could not write the receipt.
    let _ = outfile::replace(&path, (receipt_text(&receipt) + next).as_bytes());
}
