//! Runs a revert: checks the cluster, previews each step as a dry run, writes, and reads back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use etcdr_schemas::report::{RevertAction, RevertOutcome};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;

use crate::api::{Answer, Api};
use crate::decision::{Decision, Write, danger, decide, undone_by};
use crate::error::Error;
use crate::handover::{self, hand_over};
use crate::history::{Intent, Obstacle};
use crate::object_id::ObjectId;
use crate::owners::managed_fields;
use crate::rules::{Advice, Change, Changes, Request, may_need};
use crate::view::{uid, view};

const MAX_CONCURRENT_REQUESTS: usize = 16;
/// The number of times that a request is computed again after it has lost a race.
const MAX_ATTEMPTS: usize = 8;
const LOST_RACES: &str = "it changes faster than it can be written";
/// The namespace that identifies a cluster.
const SYSTEM_NAMESPACE: &str = "kube-system";

/// The steps that take back a change, and their results so far.
#[derive(Debug)]
pub struct Revert {
    /// One step for each object, sorted.
    pub steps: Vec<Step>,
    /// The number of objects with writes that are not selected, by manager.
    pub left_out: BTreeMap<String, u64>,
    /// What the operator must do beside the revert.
    pub advice: BTreeSet<Advice>,
    deleted_containers: Vec<(ObjectId, String)>,
    namespace_uids: BTreeMap<String, BTreeSet<String>>,
}

/// What a revert does with one object.
#[derive(Debug)]
pub struct Step {
    /// The state of the step.
    pub outcome: RevertOutcome,
    /// The reason for the outcome, or a warning.
    pub reason: Option<String>,
    /// The fields that have changed again, and so keep their values.
    pub conflicts: Vec<String>,
    /// For an edit, the fields that a revert may change, before and after it.
    pub views: Option<[Value; 2]>,
    change: Change,
    allows_danger: bool,
    /// The request that has passed its dry run.
    request: Option<Write>,
    /// Whether the live object has the `managedFields` entry of an interrupted revert.
    needs_handover: bool,
}

impl Revert {
    /// Chooses the objects, without access to the cluster.
    #[must_use]
    pub fn new(request: Request) -> Self {
        let Request { selected, related, namespace_uids, writers, names_kinds } = request;
        let Changes { mut all, deleted_containers, left_out, advice } =
            Changes::of(selected, &related, &writers);
        all.sort_by(|first, second| first.id.cmp(&second.id));
        let steps = all.into_iter().map(|change| Step::new(change, names_kinds)).collect();
        Self { steps, left_out, advice, deleted_containers, namespace_uids }
    }

    /// Returns `true` if there is an object to write, or a release whose later revisions matter.
    #[must_use]
    pub fn needs_cluster(&self) -> bool {
        !self.steps.is_empty() || !self.advice.is_empty()
    }

    /// Compares each object with the live one, and sends its request as a dry run.
    ///
    /// # Errors
    /// Fails if the API server cannot be used, or belongs to another cluster.
    pub async fn preview(&mut self, api: &Api) -> Result<(), Error> {
        self.check_cluster(api).await?;
        self.check_later_releases(api).await?;
        self.skip_containers(api).await?;

        let planned = self.steps.iter_mut().filter(|step| step.outcome == RevertOutcome::Planned);
        let previews = stream::iter(planned).map(Ok);
        previews.try_for_each_concurrent(MAX_CONCURRENT_REQUESTS, |step| step.preview(api)).await?;

        for step in &self.steps {
            if matches!(step.change.intent, Intent::Impossible(Obstacle::Unreadable)) {
                self.advice.insert(Advice::Unreadable(step.id().clone()));
            } else if step.outcome == RevertOutcome::Unnamed {
                self.advice.insert(Advice::NameKind(step.id().clone()));
            }
        }
        Ok(())
    }

    /// Returns `true` if a field or an object is a conflict, or has failed its dry run.
    #[must_use]
    pub fn has_conflicts(&self) -> bool {
        let stopping = [RevertOutcome::Conflict, RevertOutcome::Refused];
        self.steps.iter().any(|step| stopping.contains(&step.outcome) || !step.conflicts.is_empty())
    }

    /// Returns `true` if an interrupted revert has left its entry in `managedFields`.
    #[must_use]
    pub fn needs_handover(&self) -> bool {
        self.steps.iter().any(|step| step.needs_handover && step.action() != RevertAction::Delete)
    }

    /// Sends the requests that have passed the preview, and reads the objects again after `watch`.
    /// Returns `false` without a write if there are conflicts, unless `is_partial` is set.
    pub async fn write(&mut self, api: &Api, is_partial: bool, watch: Duration) -> bool {
        if self.has_conflicts() && !is_partial {
            return false;
        }

        for action in [RevertAction::Delete, RevertAction::Create, RevertAction::Edit] {
            let steps = self.steps.iter_mut().filter(|step| step.action() == action);
            stream::iter(steps)
                .for_each_concurrent(MAX_CONCURRENT_REQUESTS, |step| step.write(api, is_partial))
                .await;
        }

        let is_written = |step: &Step| step.outcome == RevertOutcome::Written;
        if !watch.is_zero() && self.steps.iter().any(is_written) {
            tokio::time::sleep(watch).await;
            let written = self.steps.iter_mut().filter(|step| is_written(step));
            stream::iter(written)
                .for_each_concurrent(MAX_CONCURRENT_REQUESTS, |step| step.read_back(api))
                .await;
        }
        true
    }

    /// Compares the UID of each namespace with the backups. If one was deleted, `kube-system`
    /// decides.
    async fn check_cluster(&self, api: &Api) -> Result<(), Error> {
        let mut namespaces = BTreeSet::new();
        let records = self.advice.iter().filter_map(|advice| match advice {
            Advice::Helm { record, .. } => Some(record),
            _ => None,
        });
        for id in self.steps.iter().map(Step::id).chain(records) {
            namespaces.insert(id.namespace.as_deref().unwrap_or(SYSTEM_NAMESPACE));
        }

        let checks = stream::iter(namespaces).map(Ok);
        let check = async |namespace: &str| {
            if self.has_known_uid(api, namespace).await?
                || matches!(self.has_known_uid(api, SYSTEM_NAMESPACE).await, Ok(true))
            {
                return Ok(());
            }
            let (context, server) = (api.context.clone(), api.server.clone());
            Err(Error::OtherCluster { context, server, namespace: namespace.to_owned() })
        };
        checks.try_for_each_concurrent(MAX_CONCURRENT_REQUESTS, check).await
    }

    async fn has_known_uid(&self, api: &Api, namespace: &str) -> Result<bool, Error> {
        let live = read_for_check(api, &ObjectId::of_namespace(namespace), "v1").await?;
        let known = self.namespace_uids.get(namespace);
        Ok(live.zip(known).is_some_and(|(live, known)| known.contains(uid(&live))))
    }

    /// Offers no rollback of a release that may have a later revision.
    async fn check_later_releases(&mut self, api: &Api) -> Result<(), Error> {
        for mut advice in std::mem::take(&mut self.advice) {
            if let Advice::Helm { record, previous } = &mut advice
                && let Some(next) = record.next_helm_record()
                && api.get(&next, "v1").await? != Answer::Missing
            {
                *previous = None;
            }
            self.advice.insert(advice);
        }
        Ok(())
    }

    /// Skips the steps that delete or create a container, and every creation while a container
    /// that one of them may need is missing.
    async fn skip_containers(&mut self, api: &Api) -> Result<(), Error> {
        let is_creation = |step: &Step| matches!(step.change.intent, Intent::Create { .. });
        let mut missing = Vec::new();
        for (container, api_version) in &self.deleted_containers {
            let mut creations = self.steps.iter().filter(|step| is_creation(step)).map(Step::id);
            if creations.any(|id| id == container || may_need(id, container)) {
                let live = read_for_check(api, container, api_version).await?;
                if live.is_none_or(|live| crate::view::is_terminating(&live)) {
                    missing.push(container.clone());
                }
            }
        }

        for step in &mut self.steps {
            let id = step.id();
            if is_creation(step) && missing.contains(id) {
                step.end(RevertOutcome::Skipped, "it comes back only through `etcdr undelete`");
            } else if is_creation(step) && id.is_container() {
                step.outcome = RevertOutcome::Unchanged;
            } else if is_creation(step) && !missing.is_empty() {
                step.end(RevertOutcome::Skipped, format!("{} must come back first", missing[0]));
            } else if step.action() == RevertAction::Delete && id.is_container() {
                step.end(RevertOutcome::Skipped, "it may hold what others have put there since");
            }
        }
        if !missing.is_empty() {
            self.advice.insert(Advice::Undelete(missing));
        }
        Ok(())
    }
}

/// Reads an object on which a check depends.
async fn read_for_check(api: &Api, id: &ObjectId, version: &str) -> Result<Option<Value>, Error> {
    let cause = match api.get(id, version).await? {
        Answer::Done(object) => return Ok(Some(object)),
        Answer::Missing => return Ok(None),
        Answer::Raced => LOST_RACES.to_owned(),
        Answer::Refused(cause) => cause,
    };
    Err(Error::Unreadable { object: id.to_string(), context: api.context.clone(), cause })
}

impl Step {
    fn new(change: Change, allows_danger: bool) -> Self {
        let mut step = Self {
            outcome: RevertOutcome::Planned,
            reason: None,
            conflicts: change.conflicts.clone(),
            views: None,
            change,
            allows_danger,
            request: None,
            needs_handover: false,
        };
        if let Intent::Impossible(obstacle) = step.change.intent {
            step.end(RevertOutcome::Conflict, obstacle.text());
        }
        step
    }

    /// Returns the object.
    #[must_use]
    pub const fn id(&self) -> &ObjectId {
        &self.change.id
    }

    /// Returns the kind of request that takes back the change.
    #[must_use]
    pub const fn action(&self) -> RevertAction {
        match self.change.intent {
            Intent::Delete { .. } => RevertAction::Delete,
            Intent::Create { .. } => RevertAction::Create,
            Intent::Edit { .. } | Intent::Impossible(_) => RevertAction::Edit,
        }
    }

    fn end(&mut self, outcome: RevertOutcome, reason: impl Into<String>) {
        (self.outcome, self.reason, self.request) = (outcome, Some(reason.into()), None);
    }

    /// Reads the live object, or returns the API server's reason for refusing that.
    async fn read(&self, api: &Api) -> Result<Result<Option<Value>, String>, Error> {
        let object = match &self.change.intent {
            Intent::Edit { after, .. } | Intent::Delete { after } => after,
            Intent::Create { manifest } => manifest,
            Intent::Impossible(_) => &Value::Null,
        };
        Ok(match api.get(self.id(), object["apiVersion"].as_str().unwrap_or_default()).await? {
            Answer::Done(live) => Ok(Some(live)),
            Answer::Missing => Ok(None),
            Answer::Raced => Err(LOST_RACES.to_owned()),
            Answer::Refused(reason) => Err(reason),
        })
    }

    /// Computes the request from the live object. Leaves none if the step has ended.
    async fn plan(&mut self, api: &Api) -> Result<(), Error> {
        let live = match self.read(api).await? {
            Ok(live) => live,
            Err(reason) => {
                self.end(RevertOutcome::Refused, reason);
                return Ok(());
            }
        };
        let live = live.as_ref();
        let Change { id, intent, first, conflicts: earlier } = &self.change;
        let Decision { write, conflicts, refusal } = decide(intent, first, live);
        let danger = write.as_ref().and_then(|write| danger(id, write, live));

        self.conflicts =
            BTreeSet::from_iter([earlier.clone(), conflicts].concat()).into_iter().collect();
        self.needs_handover = live.is_some_and(handover::has_pending_handover);
        self.views = match (&write, live) {
            (Some(Write::Replace(target)), Some(live)) => Some([view(live), view(target)]),
            _ => None,
        };
        self.request = write;

        if let Some(reason) = refusal {
            self.end(RevertOutcome::Conflict, reason);
        } else if let Some(reason) = danger
            && !self.allows_danger
        {
            self.end(RevertOutcome::Unnamed, reason);
        } else if self.request.is_none() && self.conflicts.is_empty() {
            self.outcome = RevertOutcome::Unchanged;
        } else if self.request.is_none() {
            self.outcome = RevertOutcome::Conflict;
        }
        Ok(())
    }

    /// Sends the request, and computes it again whenever it loses a race. Returns the API server's
    /// answer, or `None` if the step has ended.
    async fn send(&mut self, api: &Api, mode: Mode) -> Result<Option<Value>, Error> {
        for _ in 0..MAX_ATTEMPTS {
            let Some(request) = &self.request else { return Ok(None) };
            match api.write(self.id(), request, mode == Mode::DryRun).await? {
                Answer::Done(answer) => return Ok(Some(answer)),
                Answer::Refused(reason) => {
                    self.end(RevertOutcome::Refused, reason);
                    return Ok(None);
                }
                Answer::Raced | Answer::Missing => self.plan(api).await?,
            }
            if mode == Mode::Whole && !self.conflicts.is_empty() {
                self.end(RevertOutcome::Conflict, "it has changed since the dry run");
            }
        }
        self.end(RevertOutcome::Refused, LOST_RACES);
        Ok(None)
    }

    async fn preview(&mut self, api: &Api) -> Result<(), Error> {
        self.plan(api).await?;
        let Some(answer) = self.send(api, Mode::DryRun).await? else { return Ok(()) };

        if let Some(manager) = self.undone_in(&answer) {
            self.reason = Some(format!("{manager} would put the change back"));
        } else if self.action() == RevertAction::Create && self.id().is("serviceaccounts") {
            self.reason = Some("it will not accept the tokens of running pods".to_owned());
        }
        Ok(())
    }

    /// Checks the answer to an edit. That to a deletion may be a status or the object.
    fn undone_in(&self, answer: &Value) -> Option<String> {
        if self.action() != RevertAction::Edit {
            return None;
        }
        undone_by(&self.change.intent, &self.change.first, Some(answer))
    }

    async fn write(&mut self, api: &Api, is_partial: bool) {
        let was_planned = self.outcome == RevertOutcome::Planned;
        let mode = if is_partial { Mode::Partial } else { Mode::Whole };
        if let Err(error) = self.try_write(api, mode).await {
            self.end(RevertOutcome::Failed, error.to_string());
        }

        let is_done = [RevertOutcome::Written, RevertOutcome::Unchanged, RevertOutcome::Undone];
        if was_planned && !is_done.contains(&self.outcome) {
            self.outcome = RevertOutcome::Failed;
        }
    }

    async fn try_write(&mut self, api: &Api, mode: Mode) -> Result<(), Error> {
        let answer = self.send(api, mode).await?;
        if let Some(answer) = &answer {
            self.outcome = RevertOutcome::Written;
            self.needs_handover = handover::has_pending_handover(answer);
            if let Some(manager) = self.undone_in(answer) {
                self.end(RevertOutcome::Undone, format!("{manager} has put the change back"));
            }
        }

        let is_reverted = answer.is_some() || self.outcome == RevertOutcome::Unchanged;
        if is_reverted && self.needs_handover && self.action() != RevertAction::Delete {
            self.hand_over(api, answer).await?;
        }
        Ok(())
    }

    /// Gives the written fields to their earlier managers. That needs a request of its own, because
    /// the API server records every change of a field.
    async fn hand_over(&mut self, api: &Api, mut known: Option<Value>) -> Result<(), Error> {
        let mut cause = LOST_RACES.to_owned();
        for _ in 0..MAX_ATTEMPTS {
            let live = match known.take() {
                Some(answer) => Ok(Some(answer)),
                None => self.read(api).await?,
            };
            let live = match live {
                Ok(Some(live)) if handover::has_pending_handover(&live) => live,
                Ok(_) => return Ok(()),
                Err(reason) => {
                    cause = reason;
                    break;
                }
            };

            let request = Write::Replace(hand_over(&live, managed_fields(&self.change.first)));
            match api.write(self.id(), &request, false).await? {
                Answer::Done(_) | Answer::Missing => return Ok(()),
                Answer::Raced => {}
                Answer::Refused(reason) => {
                    cause = reason;
                    break;
                }
            }
        }
        let reason = format!("it is written, but etcdr still manages its fields: {cause}");
        self.end(RevertOutcome::Failed, reason);
        Ok(())
    }

    async fn read_back(&mut self, api: &Api) {
        let cause = match self.read(api).await {
            Ok(Ok(live)) => {
                let Change { intent, first, .. } = &self.change;
                if let Some(manager) = undone_by(intent, first, live.as_ref()) {
                    self.end(RevertOutcome::Undone, format!("{manager} has put the change back"));
                }
                return;
            }
            Ok(Err(reason)) => reason,
            Err(error) => error.to_string(),
        };
        self.end(RevertOutcome::Failed, format!("it is written, but cannot be read back: {cause}"));
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    DryRun,
    /// A conflict stops the write of the object.
    Whole,
    /// The fields with conflicts are left out.
    Partial,
}
