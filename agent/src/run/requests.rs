//! Carries out what the agent is asked for through its admin interface.

use std::sync::Arc;

use etcdr_operations::capture::Saved;
use etcdr_schemas::Notice;
use etcdr_schemas::report::Verdict;
use tokio::task::JoinSet;

use super::{Shared, Shutdown, capturing, monitor, pauses, round};
use crate::command::Command;
use crate::event::Event;

/// Carries a request out in a task of its own. A caller that has gone away does not stop it.
pub(super) fn spawn(requests: &mut JoinSet<()>, shared: &Arc<Shared>, command: Command) {
    let shared = Arc::clone(shared);
    requests.spawn(async move {
        tokio::select! {
            () = serve(&shared, command) => {}
            () = shared.ends(Shutdown::Now) => {}
        }
    });
}

async fn serve(shared: &Arc<Shared>, command: Command) {
    // An answer that nobody waits for any more is dropped.
    match command {
        Command::Save { progress, reply, notices } => {
            let result = capturing::on_demand(shared, &progress).await;
            if let Err(error) = &result {
                shared.capture_failed(None, error, false);
            }
            shared.stored.notify_one();
            let result = result.map(|saved| {
                let typed: Vec<_> =
                    saved.iter().flat_map(Saved::all_notices).filter(Notice::is_warning).collect();
                let warnings = typed.iter().map(|notice| notice.text.clone()).collect();
                drop(notices.send(typed));
                (saved.into_iter().map(|saved| saved.manifest).collect(), warnings)
            });
            drop(reply.send(result));
        }
        Command::Verify { id, level, reply } => {
            let verified = async {
                let repository = shared.settings().open().await?;
                let (verdict, error) = capturing::deep(shared, &repository, id, level).await;
                shared.emit(&Event::Verified { id, level, verdict: verdict.clone() });
                match (verdict, error) {
                    (Verdict::Good, _) => Ok(Vec::new()),
                    (_, Some(error)) => Err(error),
                    (Verdict::Damaged(found) | Verdict::Unchecked(found), None) => Ok(vec![found]),
                }
            };
            drop(reply.send(verified.await));
        }
        Command::Pause { schedule, pause, all, reply } => {
            let schedule = schedule.as_deref();
            let changed = if all {
                pauses::change(shared, schedule, pause).await
            } else {
                Ok(set_paused(shared, schedule, pause))
            };
            shared.emit(&Event::Schedules(monitor::next_ticks(shared)));
            drop(reply.send(changed));
        }
        Command::Defragment { force, reply } => {
            drop(reply.send(round::asked(shared, force).await));
        }
        // Read by the loop itself.
        Command::Reload => {}
    }
}

/// Names of the schedules that changed.
fn set_paused(shared: &Shared, name: Option<&str>, pause: bool) -> Vec<String> {
    let settings = shared.settings();
    let Ok(mut paused) = shared.paused.lock() else { return Vec::new() };
    let names = settings.config.schedules.iter().map(|schedule| schedule.name.clone());
    let meant = names.filter(|one| name.is_none_or(|name| name == one));
    let changed = meant.filter(|one| paused.contains(one) != pause).collect::<Vec<_>>();
    for one in &changed {
        if pause {
            paused.insert(one.clone());
        } else {
            paused.remove(one);
        }
    }
    changed
}
