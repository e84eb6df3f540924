//! Finds what may keep etcd or the API server from serving.

use std::path::PathBuf;

use etcdr_node::find_certificate_problem;
use etcdr_platform::layout::DATABASE;
use etcdr_platform::member::LocalMember;
use etcdr_platform::status::{ProcessState, ServiceStatus};
use etcdr_recovery::restore::members::find_blocked_peer_urls;
use etcdr_restore_engine::LockHolder;

use super::facts::{ClusterFacts, HistoryFacts, OutageFacts};
use super::former_data::find_former_database;
use crate::recover::context::Context;
use crate::recover::request::{Action, Request};

/// Reads the state of etcd's service, and the causes for which etcd waits without an error.
pub(super) async fn inspect_service(
    request: &Request,
    context: &Context<'_>,
    facts: &HistoryFacts,
) -> Option<OutageFacts> {
    let member = facts.member.as_ref()?;
    let mut service = member.platform.inspect().await;
    if let Some(port_holder) = &facts.port_holder {
        service.obstacles.insert(0, port_holder.clone());
    }
    if facts.own_member_state.status().is_none() {
        service.lock_holder = find_lock_holder(member, &service);
    }
    service.rejected_certificate = find_rejected_certificate(member).await;

    let mut outage = OutageFacts { service, blocked_peer_urls: Vec::new(), former_database: None };
    if facts.own_status_if_serving().is_none() {
        outage.blocked_peer_urls = find_blocked_peer_urls(facts.current_peers()).await;
        if request.action == Action::Recover {
            outage.former_database = find_former_database(context, facts).await;
        }
    }
    Some(outage)
}

/// Describes the API servers, if etcd serves here and this host's API server is not ready.
pub(super) async fn find_api_server_problems(
    context: &Context<'_>,
    facts: &ClusterFacts,
) -> Vec<String> {
    let Some(member) = &facts.member else { return Vec::new() };
    if facts.own_status_if_serving().is_none() {
        return Vec::new();
    }

    let peers: Vec<_> = facts.current_peers().map(|peer| &peer.member).collect();
    member.platform.api_server_problems(&peers, context.on_event).await
}

/// Returns the ID and the name of a process outside the service that has locked the database.
fn find_lock_holder(member: &LocalMember, service: &ServiceStatus) -> Option<(i32, String)> {
    let holder = LockHolder::of(&member.data_dir.join(DATABASE))?;
    let program = holder.program()?;

    // An etcd in a crash loop may have started since the service was read.
    let may_be_own = match service.pid {
        Some(pid) => pid == holder.pid,
        None => {
            program.trim_end_matches("-server") == member.profile.process.program
                && service.process != ProcessState::Stopped
        }
    };
    // etcdr takes the lock only for a moment, to test it.
    if may_be_own || program == "etcdr" {
        return None;
    }
    Some((holder.pid, program))
}

/// Returns the peer certificate and its problem, if members with the same CA would reject it.
async fn find_rejected_certificate(member: &LocalMember) -> Option<(PathBuf, &'static str)> {
    let url = member.peer_urls.split(',').find(|url| url.starts_with("https"))?;
    let cert = member.setting_path("peer-cert-file")?;
    let cacert = member.setting_path("peer-trusted-ca-file");
    let problem = find_certificate_problem(&cert, cacert.as_deref(), url).await?;
    Some((cert, problem))
}
