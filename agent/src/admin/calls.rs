//! The server-side handlers of the admin API calls.

use std::sync::Arc;
use std::time::Duration;

use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::pb::admin as pb;
use etcdr_schemas::report::{Level, Named as _};
use etcdr_schemas::{Notice, Progress, SnapshotId};
use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::api::admin_server::Admin as Api;
use super::{Admin, PROBE_HEADER, REFRESH_HEADER, SaveProgressPublisher, error};
use crate::command::{Command, Reply};

/// The maximum number of snapshots in a list response.
const MAX_LISTED_SNAPSHOTS: u32 = 1000;
/// The time within which the main loop must accept a command.
const COMMAND_ENQUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

type RpcResult<T> = Result<T, Status>;

#[tonic::async_trait]
impl Api for Admin {
    type SaveSnapshotStream = ReceiverStream<RpcResult<pb::SaveSnapshotResponse>>;

    async fn get_status(
        &self,
        request: Request<pb::GetStatusRequest>,
    ) -> RpcResult<Response<pb::GetStatusResponse>> {
        let upkeep = &self.status.upkeep;
        let has_header = |name: &str| request.metadata().contains_key(name);
        tokio::join!(
            OptionFuture::from(has_header(REFRESH_HEADER).then(|| upkeep.refresh())),
            OptionFuture::from(has_header(PROBE_HEADER).then(|| upkeep.member_probes.request())),
        );

        let report = self.status.report((self.clock)()).report();
        Ok(Response::new(pb::GetStatusResponse { report_json: to_json(&report)? }))
    }

    /// Starts a snapshot and streams its progress. The main loop continues the snapshot even if the
    /// client disconnects.
    async fn save_snapshot(
        &self,
        _: Request<pb::SaveSnapshotRequest>,
    ) -> RpcResult<Response<Self::SaveSnapshotStream>> {
        let (relay, state) = SaveProgressPublisher::new();
        let progress: Arc<dyn Progress> = Arc::new(relay);
        let reply_receiver = send_command(self, |reply| Command::Save { progress, reply }).await?;

        // The buffer holds the message that is being sent and the next one.
        let (sender, receiver) = mpsc::channel(2);
        tokio::spawn(stream_save_progress(sender, state, reply_receiver, self.signs));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn list_snapshots(
        &self,
        request: Request<pb::ListSnapshotsRequest>,
    ) -> RpcResult<Response<pb::ListSnapshotsResponse>> {
        let limit = request.into_inner().limit;
        let ids = self
            .repository
            .list()
            .await
            .map_err(|failure| error::to_grpc_status(failure.as_ref()))?;

        let limit = if limit == 0 { MAX_LISTED_SNAPSHOTS } else { limit.min(MAX_LISTED_SNAPSHOTS) };
        let snapshots = ids.iter().take(limit as usize).map(|id| pb::Snapshot {
            id: id.to_string(),
            time_unix_seconds: id.time().timestamp(),
            revision: id.revision().0,
        });
        let snapshots = snapshots.collect();
        let total = ids.len() as u64;
        Ok(Response::new(pb::ListSnapshotsResponse { snapshots, total }))
    }

    async fn verify_snapshot(
        &self,
        request: Request<pb::VerifySnapshotRequest>,
    ) -> RpcResult<Response<pb::VerifySnapshotResponse>> {
        let request = request.into_inner();
        let id: SnapshotId = request
            .id
            .parse()
            .map_err(|_| Status::invalid_argument("id must be a full snapshot ID"))?;
        let requested_level = Level::ALL.into_iter().find(|level| level.name() == request.level);
        let level = match requested_level {
            Some(level) => level,
            None if request.level.is_empty() => Level::Object,
            None => {
                return Err(Status::invalid_argument("unknown verification level"));
            }
        };

        let findings = execute_command(self, |reply| Command::Verify { id, level, reply }).await?;
        Ok(Response::new(pb::VerifySnapshotResponse { findings }))
    }

    async fn plan_prune(
        &self,
        _: Request<pb::PlanPruneRequest>,
    ) -> RpcResult<Response<pb::PlanPruneResponse>> {
        let plan = self.repository.plan_prune().await;
        let report_json = plan.map_err(|failure| error::to_grpc_status(failure.as_ref()))?;
        Ok(Response::new(pb::PlanPruneResponse { report_json }))
    }

    async fn pause_schedules(
        &self,
        request: Request<pb::PauseSchedulesRequest>,
    ) -> RpcResult<Response<pb::PauseSchedulesResponse>> {
        let pb::PauseSchedulesRequest { schedule, for_all_agents } = request.into_inner();
        let changed = set_schedules_paused(self, schedule, true, for_all_agents).await?;
        Ok(Response::new(pb::PauseSchedulesResponse { changed, for_all_agents }))
    }

    async fn resume_schedules(
        &self,
        request: Request<pb::ResumeSchedulesRequest>,
    ) -> RpcResult<Response<pb::ResumeSchedulesResponse>> {
        let pb::ResumeSchedulesRequest { schedule, for_all_agents } = request.into_inner();
        let changed = set_schedules_paused(self, schedule, false, for_all_agents).await?;
        Ok(Response::new(pb::ResumeSchedulesResponse { changed, for_all_agents }))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> RpcResult<Response<pb::DefragmentResponse>> {
        let force = request.into_inner().force;
        let round = execute_command(self, |reply| Command::Defragment { force, reply }).await?;
        let incomplete = !round.is_complete();
        Ok(Response::new(pb::DefragmentResponse { members: round.sentences, incomplete }))
    }
}

async fn set_schedules_paused(
    admin: &Admin,
    schedule: String,
    pause: bool,
    all: bool,
) -> RpcResult<Vec<String>> {
    let schedule = Some(schedule).filter(|name| !name.is_empty());
    execute_command(admin, |reply| Command::Pause { schedule, pause, all, reply }).await
}

type SaveResponseSender = mpsc::Sender<RpcResult<pb::SaveSnapshotResponse>>;
type SaveOutcome = Result<(Vec<Manifest>, Vec<Notice>), crate::Error>;

/// Streams progress updates to the client until the save finishes, and then sends its result.
async fn stream_save_progress(
    sender: SaveResponseSender,
    state: watch::Receiver<pb::SaveProgress>,
    mut reply_receiver: oneshot::Receiver<SaveOutcome>,
    signed: bool,
) {
    let mut ticks = interval(PROGRESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_sent = pb::SaveProgress::default();

    let final_response = loop {
        tokio::select! {
            biased;
            saved = &mut reply_receiver => break build_save_response(saved, signed),
            () = sender.closed() => return,
            _ = ticks.tick() => {
                let current = state.borrow().clone();
                if current != last_sent {
                    last_sent.clone_from(&current);
                    let step = Some(pb::save_snapshot_response::Step::Progress(current));
                    let _ = sender.send(Ok(pb::SaveSnapshotResponse { step })).await;
                }
            }
        }
    };
    let _ = sender.send(final_response).await;
}

fn build_save_response(
    saved: Result<SaveOutcome, oneshot::error::RecvError>,
    signed: bool,
) -> RpcResult<pb::SaveSnapshotResponse> {
    let (manifests, notices) = reply_to_rpc_result(saved)?;
    let snapshots = manifests.iter().map(|manifest| {
        let id = manifest.id.to_string();
        Ok(pb::SavedSnapshot { id, manifest_json: to_json(manifest)?, signed })
    });
    let snapshots = snapshots.collect::<RpcResult<_>>()?;

    let warnings = notices.iter().map(|notice| notice.text.to_string()).collect();
    let result = pb::SaveResult { snapshots, warnings, notices_json: to_json(&notices)? };
    Ok(pb::SaveSnapshotResponse { step: Some(pb::save_snapshot_response::Step::Result(result)) })
}

/// Sends a command to the main loop, and waits for its result.
async fn execute_command<T>(
    admin: &Admin,
    command: impl FnOnce(Reply<T>) -> Command,
) -> RpcResult<T> {
    let reply_receiver = send_command(admin, command).await?;
    reply_to_rpc_result(reply_receiver.await)
}

/// Sends a command to the main loop, and returns the channel on which its result will arrive.
async fn send_command<T>(
    admin: &Admin,
    command: impl FnOnce(Reply<T>) -> Command,
) -> RpcResult<oneshot::Receiver<Result<T, crate::Error>>> {
    let (reply, reply_receiver) = oneshot::channel();
    match timeout(COMMAND_ENQUEUE_TIMEOUT, admin.commands.send(command(reply))).await {
        Ok(Ok(())) => Ok(reply_receiver),
        Ok(Err(_)) => Err(Status::unavailable("the agent is stopping")),
        Err(_) => Err(Status::resource_exhausted("the agent is too busy to accept the request")),
    }
}

/// Converts the main loop's reply, or the lack of one, to a gRPC result.
fn reply_to_rpc_result<T>(
    reply: Result<Result<T, crate::Error>, oneshot::error::RecvError>,
) -> RpcResult<T> {
    match reply {
        Ok(result) => result.map_err(|error| error::to_grpc_status(&error)),
        Err(_) => Err(Status::unavailable("the agent stopped before the request completed")),
    }
}

fn to_json(value: &impl serde::Serialize) -> RpcResult<String> {
    serde_json::to_string(value).map_err(|error| Status::internal(error.to_string()))
}
