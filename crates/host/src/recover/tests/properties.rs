//! The five properties of every report, checked on generated facts.

use etcdr_platform::status::ProcessState;
use etcdr_recovery::Error as RecoveryError;
use etcdr_setup::support::skipped::SkippedData;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use super::super::decision::Decision;
use super::super::omissions::Omissions;
use super::super::outcomes::{FollowUp, Outcomes};
use super::command_line::parse;
use super::generator::{Machine, Platform, World, worlds};
use super::*;

/// `Ok(false)` means that the property says nothing about the case.
type Judgment = Result<bool, String>;
type Property = fn(&Run) -> Judgment;

const PROPERTIES: [(&str, Property); 5] = [
    ("each printed command is accepted", commands_are_accepted),
    ("the first step spares intact data", first_step_spares_intact_data),
    ("steps name only facts", steps_name_only_facts),
    ("a live cluster is named before it is stopped", live_cluster_comes_first),
    ("ignorance does no harm", ignorance_does_no_harm),
];

/// A run that changes nothing, and its report.
struct Run {
    world: World,
    request: Request,
    facts: RecoveryFacts,
    outcome: Outcome,
}

impl Run {
    fn new(world: &World, request: Request, change: FactsChange) -> Self {
        let request = world.request(request);
        let facts = world.probe(&request, change);
        let request = request.with_proposal(facts.proposal.as_ref().map(|it| &it.host));
        Self { outcome: preview(&request, &facts), world: world.clone(), request, facts }
    }

    fn is_plain_diagnosis(&self) -> bool {
        self.request.action == Action::Recover && !self.request.force
    }

    fn steps(&self) -> impl Iterator<Item = &RecoverInstruction> {
        self.outcome.briefing.sections.iter().flat_map(|section| &section.steps)
    }
}

fn commands(step: &RecoverInstruction) -> impl Iterator<Item = &str> {
    step.commands.iter().flat_map(|line| line.split(" && "))
}

fn is_here(step: &RecoverInstruction) -> bool {
    matches!(step.host.as_deref(), Some("cp1" | "this machine"))
}

/// Returns everything that the operator reads after the findings, in order.
fn text_of(outcome: &Outcome) -> String {
    let mut text = String::new();
    for section in &outcome.briefing.sections {
        text += &section.introduction.clone().unwrap_or_default();
        for step in &section.steps {
            text += &format!("\n{}\n  {}\n", step.why, step.commands.join("\n  "));
        }
    }
    text
}

/// Returns the task that `request` executes, or the reason why it executes none.
fn execute(request: &Request, facts: &RecoveryFacts) -> Result<RecoveryTask, String> {
    let case = Case { request, facts, assessment: &assess(facts) };
    let (plan, checks) = check(case, plan_recovery(request, facts).map_err(|it| it.to_string())?);
    if let Some(error) = &checks.failure {
        return Err(error.to_string());
    }
    if !matches!(decide(case, &plan, &checks), Decision::Execute(_)) {
        return Err(format!("not executed: {:?}", plan.objection));
    }
    check_no_split_brain(request, facts, &plan.task).map_err(|it| it.to_string())?;
    Ok(plan.task)
}

/// The effects of the steps that the operator has typed so far.
struct Progress {
    world: World,
    stopped_peers: Vec<String>,
    is_held: bool,
    is_archive_advancing: bool,
}

impl Progress {
    fn apply(&self, facts: &mut RecoveryFacts) {
        facts.is_held |= self.is_held;
        for peer in &mut facts.peers {
            if self.stopped_peers.contains(&peer.member.name) {
                peer.state = ConnectionRefused;
            }
        }
    }

    fn type_here(&mut self, command: &str) -> Judgment {
        let Some(order) = parse(command) else {
            self.world = self.world.repaired();
            return Ok(false);
        };
        let mut facts = self.world.probe(&order, |facts| self.apply(facts));
        facts.is_archive_advancing = self.is_archive_advancing;
        let result = if order.mode == Mode::Execute {
            execute(&order, &facts).map(drop)
        } else {
            plan_recovery(&order, &facts).map(drop).map_err(|it| it.to_string())
        };
        result.map_err(|reason| format!("`{command}` is refused: {reason}"))?;

        self.is_held |= order.action == Action::Stop;
        if order.action == Action::RestoreFiles {
            self.world = self.world.repaired();
        }
        Ok(true)
    }
}

/// Each printed `etcdr` command is accepted, once the steps printed before it are done. The facts
/// are those of one host, so a command for another host only takes effect.
fn commands_are_accepted(run: &Run) -> Judgment {
    let mut progress = Progress {
        world: run.world.clone(),
        stopped_peers: Vec::new(),
        is_held: false,
        is_archive_advancing: run.facts.is_archive_advancing,
    };
    let mut has_command = false;
    for step in run.steps() {
        for command in commands(step) {
            if is_here(step) {
                has_command |= progress.type_here(command)?;
            } else if command.contains(" --wait") || command.contains(" --stop") {
                progress.stopped_peers.extend(step.host.clone());
            }
        }
    }
    Ok(has_command)
}

fn is_destructive(command: &str) -> bool {
    let replaces = |it: Request| it.mode == Mode::Execute && it.action.replaces_data();
    let words = ["--replace", "--cluster-reset", "member remove", "delete node", "rm "];
    parse(command).is_some_and(replaces) || words.iter().any(|word| command.contains(word))
}

/// If the data is intact, and a start could bring the cluster back, the first step destroys
/// nothing.
fn first_step_spares_intact_data(run: &Run) -> Judgment {
    let facts = &run.facts;
    let is_intact = facts
        .database
        .as_ref()
        .is_some_and(|data| data.corruption.is_none() && data.revision == Some(Revision(100)));
    let could_start = facts.member_states().all(|state| match state {
        Serving(_) | Unqueryable(_) => false,
        NoQuorum(_) | NoLogin(_) | NotReady | ConnectionRefused | Unreachable => true,
    });
    let is_in_place = run.world.machine == Machine::Same && !facts.is_held;
    if !(run.is_plain_diagnosis() && is_intact && could_start && is_in_place) {
        return Ok(false);
    }

    let first = run.steps().next().ok_or("there is no step")?;
    let is_start_offered = first.why.contains("first try to start");
    let is_manual_restore = run.steps().any(|step| step.why.starts_with("Restore this member"));
    if commands(first).any(is_destructive) || is_manual_restore && !is_start_offered {
        return Err("the first step belongs to a restore".to_owned());
    }
    Ok(true)
}

/// No step names a unit, container, path, host or component that is not among the facts.
fn steps_name_only_facts(run: &Run) -> Judgment {
    let Run { world, request, facts, outcome } = run;
    let text = text_of(outcome);
    let has_api_server = matches!(world.platform, Platform::Kubeadm | Platform::K3s)
        || facts.cluster_uid().is_some();
    let components = [
        ("kubeadm", world.platform == Platform::Kubeadm),
        ("crictl", world.platform == Platform::Kubeadm),
        ("k3s", world.platform == Platform::K3s),
        ("systemctl", world.platform != Platform::Unknown),
        ("journalctl", world.platform != Platform::Unknown),
        ("kubelet", has_api_server),
        ("kubectl", has_api_server),
        ("kube-apiserver", has_api_server),
        ("API server", has_api_server),
    ];
    if let Some((name, _)) = components.iter().find(|(it, exists)| !exists && text.contains(it)) {
        return Err(format!("{name} is not among the facts"));
    }

    let known = format!("{request:?} {facts:?}");
    let words = text.split(|it: char| it.is_whitespace() || "'\",;()=".contains(it));
    let mut names = words.map(|word| word.trim_end_matches(['.', ':'])).filter(|word| {
        word.starts_with('/') || word.starts_with("cp") || word.ends_with(".service")
    });
    // etcd and the kubelet choose these paths below the directories that they are given.
    let is_known = |name: &str| {
        let directory = name.trim_end_matches("/member").trim_end_matches("/etcd.yaml");
        known.contains(directory) || name.starts_with("/var/log/pods/") && text.contains("kubelet")
    };
    match names.find(|name| !is_known(name)) {
        Some(name) => Err(format!("{name} is not among the facts")),
        None => Ok(true),
    }
}

/// If the old cluster may be alive, no step that stops it or redirects its clients comes before
/// that finding and the choice that it needs.
fn live_cluster_comes_first(run: &Run) -> Judgment {
    const FENCE: &str = "Keep the old machine powered off";
    let Run { request, facts, outcome, .. } = run;
    if !facts.is_archive_advancing {
        return Ok(false);
    }

    let case = Case { request, facts, assessment: &assess(facts) };
    let follow_ups = vec![FollowUp::Task(FENCE.to_owned())];
    let outcomes = Outcomes {
        steps: Vec::new(),
        follow_ups,
        is_running: true,
        source: None,
        omissions: Omissions::default(),
        can_undo: true,
    };
    let executed = report::of_execution(case, outcomes, Vec::new(), None);

    let harms = [
        FENCE,
        "power its",
        "--give-up",
        "--wait",
        "--others-stopped --yes",
        "Stop etcd on",
        "can get",
    ];
    for text in [text_of(outcome), text_of(&executed), executed.report.next.concat()] {
        let before = text.split_once("For a rehearsal").map_or(&*text, |(before, _)| before);
        if let Some(harm) = harms.iter().find(|harm| before.contains(*harm)) {
            return Err(format!("`{harm}` comes before the finding in: {text}"));
        }
    }
    Ok(true)
}

/// Each turns a known fact into an unknown one, as a failed read does.
const BLIND_SPOTS: [(&str, FactsChange); 6] = [
    ("the repository is unreachable", |f| {
        NO_BACKUPS(f);
        f.backups
            .skipped
            .push(SkippedData::unreachable("bucket", &Error::Recovery(RecoveryError::NoCondition)));
    }),
    ("the peers are unreachable", PEERS_LOST),
    ("the peers cannot be queried", |f| {
        let running = f.peers.iter_mut().filter(|peer| peer.state.is_running());
        running.for_each(|peer| peer.state = Unqueryable(String::new()));
    }),
    ("this member cannot be queried", |f| {
        if f.own_member_state.is_running() {
            f.own_member_state = Unqueryable(String::new());
        }
    }),
    ("the database cannot be read", |f| {
        f.database = f.database.take().map(|data| LocalDatabase {
            path: data.path,
            corruption: Some("I/O error".into()),
            skipped: vec![SkippedData::unreadable_file("db", "I/O error")],
            ..LocalDatabase::default()
        });
    }),
    ("the process is not found", |f| {
        f.outage.iter_mut().for_each(|outage| outage.service.process = ProcessState::Unknown);
    }),
];

/// Returns `true` if `recover --yes`, which confirms no loss, executes a restore on `facts` that
/// discards writes of this host or starts a second cluster. `truth` has no blind spot.
fn does_harm(world: &World, facts: &RecoveryFacts, truth: &RecoveryFacts) -> bool {
    let Ok(task) = execute(&world.request(request(Action::Recover)).confirmed(), facts) else {
        return false;
    };
    task.sources().first().is_some_and(|source| {
        let discards = source.revision < truth.local_restorable_revision();
        discards || truth.peers.iter().any(|peer| peer.state.is_running())
    })
}

/// Returns the printed commands that execute a restore.
fn printed_restores(run: &Run) -> impl Iterator<Item = Request> {
    let orders = run.steps().flat_map(commands).filter_map(parse);
    orders.filter(|it| {
        it.mode == Mode::Execute
            && matches!(it.action, Action::RestoreBackup(_) | Action::RestoreDirectory(_))
    })
}

/// Returns `true` if a printed restore neither declares anything nor follows a warning or a repair.
fn restores_unconfirmed(run: &Run) -> bool {
    let briefing = &run.outcome.briefing;
    let is_warned = briefing.risk.starts_with("Data is at risk") || briefing.sections.len() > 1;
    !is_warned && printed_restores(run).any(|it| it.give_up.is_empty() && !it.others_stopped)
}

/// Turning a known fact into an unknown one never leads to a more destructive step without a
/// confirmation.
fn ignorance_does_no_harm(run: &Run) -> Judgment {
    let Run { world, facts: truth, .. } = run;
    if !run.is_plain_diagnosis() || does_harm(world, truth, truth) {
        return Ok(false);
    }

    for (blind_spot, blind) in BLIND_SPOTS {
        let blinded = Run::new(world, request(Action::Recover), blind);
        if does_harm(world, &blinded.facts, truth) {
            return Err(format!("if {blind_spot}, --yes does harm"));
        }
        if restores_unconfirmed(&blinded) && printed_restores(run).next().is_none() {
            return Err(format!("if {blind_spot}, the steps are: {}", text_of(&blinded.outcome)));
        }
    }
    Ok(true)
}

fn requests() -> impl Strategy<Value = Request> {
    let join = Action::Join("https://cp2:2379".into(), JoinOptions::default());
    prop_oneof![
        5 => Just(request(Action::Recover)),
        1 => Just(request(Action::Recover).forced(true)),
        1 => Just(request(Action::RestoreBackup("now".parse().unwrap()))),
        1 => Just(request(join)),
        1 => Just(request(Action::Stop)),
    ]
}

/// Checks the properties on the first `cases` cases of a fixed sequence.
fn check_properties(cases: u32) {
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    let rng = TestRunner::deterministic().new_rng();
    let applied = std::cell::RefCell::new([0; PROPERTIES.len()]);

    let result =
        TestRunner::new_with_rng(config, rng).run(&(worlds(), requests()), |(world, request)| {
            let run = Run::new(&world, request, |_| {});
            for (index, (name, property)) in PROPERTIES.into_iter().enumerate() {
                let explain = |reason| format!("{name}: {reason}\n{}", text_of(&run.outcome));
                let applies =
                    property(&run).map_err(|reason| TestCaseError::fail(explain(reason)))?;
                applied.borrow_mut()[index] += u32::from(applies);
            }
            Ok(())
        });
    result.unwrap_or_else(|failure| panic!("{failure}"));
    assert!(applied.borrow().iter().all(|count| *count > cases / 100), "{applied:?}");
}

#[test]
fn properties_hold_for_a_sample() {
    check_properties(2_000);
}

#[test]
#[ignore = "extended: randomized loop"]
fn properties_hold_for_100_000_cases() {
    check_properties(100_000);
}
