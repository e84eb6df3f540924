//! The public forms of the request and the entry point. They only convert.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use super::context::Context;
use super::request::{Action, LeaseChoice, Mode, RecoveryRequest};
use super::verdict::{Situation, to_situation};
use super::{Conclusion, Outcome, run_request};
use crate::Error;
use crate::lookup::LeftBehind;

/// Diagnoses this host, and runs the recovery if the request's mode is [`Mode::Execute`].
///
/// # Errors
/// Returns an error if the host cannot be examined, or if a step of the recovery fails. After a
/// failed step, repeating the request resumes the recovery from the journal.
pub async fn run(request: &Request, context: &Context<'_>) -> Result<Outcome, Error> {
    run_with_diagnosis(request, context).await.map(|(outcome, _)| outcome)
}

/// Like [`run`], but also returns the diagnosis as a [`Situation`]. The report contains only the
/// code of the diagnosis.
///
/// # Errors
/// Returns the same errors as [`run`].
pub async fn run_with_diagnosis(
    request: &Request,
    context: &Context<'_>,
) -> Result<(Outcome, Situation), Error> {
    let request = to_private(request, &Options::default());
    let (conclusion, assessment) = run_request(&request, context).await?;
    Ok((conclusion.outcome, to_situation(assessment.cluster)))
}

/// Like [`run`], with the options for a systemd host. Also returns the verdict and the cause.
///
/// # Errors
/// Returns the same errors as [`run`].
pub async fn run_to_conclusion(
    request: &Request,
    options: &Options,
    context: &Context<'_>,
) -> Result<Conclusion, Error> {
    Ok(run_request(&to_private(request, options), context).await?.0)
}

/// The options for one run of `etcdr recover`.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The action that the operator selected.
    pub action: Action,
    /// The mode, which determines whether the action is executed or only previewed.
    pub mode: Mode,
    /// `true` to proceed even if the diagnosis recommends a different action.
    pub force: bool,
    /// The names of the members that the operator declares lost (`--give-up`).
    pub give_up: Vec<String>,
    /// `true` if the operator declares that all other members are stopped (`--others-stopped`).
    pub others_stopped: bool,
    /// The absolute path of the static pod manifests directory.
    pub manifests: PathBuf,
    /// The etcd data directory of a host without static pods, or `None` to detect it.
    pub data_dir: Option<PathBuf>,
    /// The command-line arguments that select the repository and the keys. They are appended to
    /// every suggested command.
    pub global_arguments: Vec<String>,
}

/// Further options, most of them for a host whose etcd runs as a systemd unit.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent flag")]
pub struct Options {
    /// The unit that runs etcd, or `None` to detect it.
    pub unit: Option<String>,
    /// `true` to treat this host as one without systemd.
    pub ignores_systemd: bool,
    /// The treatment of the source's leased keys.
    pub leases: Option<LeaseChoice>,
    /// `true` if the operator declares that the API servers or the lease holders are stopped.
    pub clients_stopped: bool,
    /// `true` if the operator accepts the loss of the v2 keys.
    pub discard_v2_keys: bool,
    /// The newer data outside the selected repository.
    pub left_behind: LeftBehind,
    /// The member that this machine runs at another address from now on (`--move-from`).
    pub move_from: Option<String>,
    /// That address, or `None` if this host has only one.
    pub address: Option<IpAddr>,
    /// The new addresses of other members, by name.
    pub peer_addresses: BTreeMap<String, IpAddr>,
    /// `true` to restore a copy that runs only etcd and the API server (`--rehearsal`).
    pub rehearsal: bool,
    /// The flags of the etcd login, which every suggested recovery repeats.
    pub login_arguments: Vec<String>,
}

fn to_private(request: &Request, options: &Options) -> RecoveryRequest {
    let (request, options) = (request.clone(), options.clone());
    RecoveryRequest {
        action: request.action,
        mode: request.mode,
        force: request.force,
        give_up: request.give_up,
        others_stopped: request.others_stopped,
        manifests: request.manifests,
        data_dir: request.data_dir,
        global_arguments: request.global_arguments,
        login_arguments: options.login_arguments,
        unit: options.unit,
        ignores_units: options.ignores_systemd,
        leases: options.leases,
        clients_stopped: options.clients_stopped,
        discard_v2_keys: options.discard_v2_keys,
        move_from: options.move_from,
        address: options.address,
        peer_addresses: options.peer_addresses,
        rehearsal: options.rehearsal,
        left_behind: options.left_behind.skipped,
        manual_stop: None,
    }
}
