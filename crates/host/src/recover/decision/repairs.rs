//! The steps that bring etcd back on its own data.

use std::path::Path;

use etcdr_platform::etcd_log::NewerData;
use etcdr_platform::instructions::quote_paths;
use etcdr_platform::status::{Removal, ServiceCommands, search_command};
use etcdr_recovery::restore::members::MemberState;

use super::Case;
use crate::recover::assessment::Cause;
use crate::recover::assessment::faults::Fault;
use crate::recover::assessment::start::StartCheck;
use crate::recover::request::Action;
use crate::recover::step::{Place, Step};

const UNVERIFIED_CONDITION: &str = "etcdr cannot compare this member with the backups. Continue \
    only if the cluster has not been restored on another host, because the old cluster must not \
    run next to a restored one. ";
const INTACT: &str = "The data is intact. ";
const READ_ONLY_ADVICE: &str =
    "If the kernel's log shows disk errors, repair the file system. Otherwise, remount it:";
const BLOCKED_ADVICE: &str = "Open the peer ports in the firewalls of all hosts, and check their \
    routes. etcd then elects a leader on its own. To check:";

/// The way to repair a fault.
enum Repair {
    /// Nothing on this host helps.
    Elsewhere,
    /// The service manager starts etcd once this is done.
    Start(Removal),
    /// Like [`Removal::Manual`], with advice that says itself what the fault means for the data.
    Explained(&'static str, String),
    /// etcd comes back on its own after these steps.
    Steps(Vec<Step>),
}

impl Repair {
    const fn by_hand(advice: &'static str, command: String) -> Self {
        Self::Start(Removal::Manual { advice, command })
    }

    fn only(step: Step) -> Self {
        Self::Steps(vec![step])
    }
}

impl Case<'_> {
    /// Returns the steps that fix a cause, if etcd may be started.
    pub(crate) fn fix_cause(self, Cause { fault, start }: &Cause) -> Vec<Step> {
        let mut steps = if start.allows_start() { self.repair(fault) } else { Vec::new() };
        let is_settled = matches!(fault, Fault::Starting(_)) && self.facts.has_running_majority();
        let needs_others =
            start.allows_start() || matches!(start, StartCheck::Behind | StartCheck::LogBehind);
        if needs_others
            && !is_settled
            && let Some(step) = self.check_other_hosts()
        {
            steps.push(step);
        }
        add_condition(&mut steps, start);
        steps
    }

    pub(super) fn first_repair(self, fault: &Fault) -> Vec<Step> {
        self.repair(fault).into_iter().take(1).collect()
    }

    /// Like [`Self::first_repair`], for a repair that every way forward needs. Adds what keeps etcd
    /// from then serving an old cluster next to a restored one.
    pub(super) fn guarded_repair(self, fault: Fault) -> Vec<Step> {
        let facts = self.facts;
        let mut steps = self.first_repair(&fault);
        if facts.service().is_none() || facts.is_held || facts.own_status_if_serving().is_some() {
            return steps;
        }

        let Cause { start, .. } = Cause::new(facts, fault);
        add_condition(&mut steps, &start);
        // A member that is only behind can catch up once the others are repaired too.
        if start != StartCheck::Behind
            && let Some(objection) = start.describe_objection()
        {
            let why =
                format!("This member must not come back as it is: {objection}. Stop it first:");
            steps.insert(0, self.order(why, Action::Stop));
        }
        steps
    }

    /// Returns the commands of the member's platform. They are empty if the member is unknown.
    pub(super) fn service(self) -> ServiceCommands {
        let facts = self.facts;
        let Some(member) = &facts.member else { return ServiceCommands::default() };
        member.platform.commands(facts.service(), facts.is_held)
    }

    /// Returns the steps on this host that repair a fault and start etcd.
    fn repair(self, fault: &Fault) -> Vec<Step> {
        let ServiceCommands { start, start_delay, .. } = self.service();
        let then_start = Step::here(format!("Then start etcd{start_delay}:"), start.clone());
        match self.find_repair(fault) {
            Repair::Elsewhere => Vec::new(),
            Repair::Start(Removal::Start(why)) => {
                vec![Step::here(format!("{why}{start_delay}:"), start)]
            }
            Repair::Start(Removal::Command { action, command }) => {
                let why = format!("{INTACT}{action}, and start etcd{start_delay}:");
                vec![Step::here(why, command).and_then(&start)]
            }
            Repair::Start(Removal::Manual { advice, command }) => {
                vec![Step::here(advice, command).prefaced(INTACT), then_start]
            }
            Repair::Explained(why, command) => vec![Step::here(why, command), then_start],
            Repair::Steps(steps) => steps,
        }
    }

    /// Returns the steps that repair a fault, if a restore or a join is to start etcd.
    pub(super) fn repair_without_start(self, fault: &Fault) -> Vec<Step> {
        match self.find_repair(fault) {
            Repair::Elsewhere | Repair::Start(Removal::Start(_)) => Vec::new(),
            Repair::Start(Removal::Command { action, command }) => {
                vec![Step::here(format!("{action}:"), command)]
            }
            Repair::Start(Removal::Manual { advice, command })
            | Repair::Explained(advice, command) => vec![Step::here(advice, command)],
            Repair::Steps(steps) => steps,
        }
    }

    fn find_repair(self, fault: &Fault) -> Repair {
        let service = self.service();
        match fault {
            Fault::Held | Fault::PeersDown => Repair::Elsewhere,
            Fault::Stopped => Repair::Start(Removal::Start("The data is intact. Start etcd")),
            Fault::CannotStart(obstacle) => Repair::Start(obstacle.removal.clone()),
            Fault::NotMounted(point) => {
                let why = "The data may be intact. Mount its disk, and check again:";
                let mount = Step::here(why, format!("mount {}", quote_paths(&[point])));
                Repair::only(mount.and_then(&self.diagnosis().render()))
            }
            Fault::DataMoved(directory) => Repair::Steps(self.move_back(directory)),
            Fault::PeerUrlsBlocked(_) => {
                Repair::only(self.check_again(BLOCKED_ADVICE).prefaced(INTACT))
            }
            Fault::Starting(seconds) => Repair::only(
                self.check_again(format!("Wait up to {seconds} seconds, and check again:")),
            ),
            Fault::Frozen(resume) => {
                Repair::only(Step::here("Resume etcd:", resume.clone()).prefaced(INTACT))
            }
            Fault::DatabaseLocked(pid, _) => {
                Repair::by_hand("End that process. To see it:", format!("ps -fp {pid}"))
            }
            Fault::PeerCertificate(file, _) => Repair::by_hand(
                "Replace the certificate, or correct the clock. To see it:",
                format!("openssl x509 -noout -text -in {}", quote_paths(&[file])),
            ),
            Fault::DiskReadOnly(directory) => {
                let find_mount = format!("findmnt -no TARGET -T {}", quote_paths(&[directory]));
                Repair::by_hand(
                    READ_ONLY_ADVICE,
                    format!("mount -o remount,rw \"$({find_mount} | tail -n 1)\""),
                )
            }
            Fault::CertificatesExpired(files) => match service.renew_certificates {
                Some((why, command)) => Repair::Explained(why, command),
                None => Repair::by_hand(
                    "Renew the certificates with the tool that issued them. To list the files:",
                    format!("ls -l {}", quote_paths(files)),
                ),
            },
            Fault::DiskFull => Repair::Explained(
                "etcd cannot write to a full disk, but its data is not affected. Free up space:",
                format!("df -h {}", quote_paths(&[&self.facts.data_dir])),
            ),
            Fault::FlagRejected { flag, .. } => Repair::by_hand(
                "Remove or correct the setting. To find it:",
                search_command(&service.settings_files, flag),
            ),
            Fault::EtcdTooOld(data) => Repair::Steps(self.return_to_newer_etcd(*data)),
            Fault::Exited(_) => Repair::Explained(
                "The database is intact. Fix the error. To read the log:",
                service.show_log,
            ),
            Fault::Killed(_) | Fault::StartLimit | Fault::Unknown => Repair::Explained(
                "The database is intact, and etcdr cannot determine why etcd does not serve. Read \
                 the log:",
                service.show_log,
            ),
        }
    }

    /// Returns the steps after a rollback of etcd that its data has not followed.
    fn return_to_newer_etcd(self, data: NewerData) -> Vec<Step> {
        let needed = data.needed_etcd();
        let ServiceCommands { start, start_delay, .. } = self.service();
        let why = format!(
            "{INTACT}An older etcd starts on it only after `etcdctl downgrade` on the running \
             cluster. Go back to {needed} on this host, and start it{start_delay}:"
        );
        let mut steps = vec![Step::here(why, start)];

        if self.facts.serving_peer().is_none() {
            let why = format!(
                "If {needed} cannot run, a restore converts the data for the older version. To \
                 see its steps:"
            );
            steps.push(Step::recover(Place::ThisHost, why, self.diagnosis().forced(true)));
        }
        steps
    }

    /// Returns the steps that point etcd at its data in `directory` again.
    fn move_back(self, directory: &Path) -> Vec<Step> {
        if !self.facts.is_held {
            let why = "On the wrong directory, this member can acknowledge writes, which it would \
                       forget after the correction. Hold it down, and check again:";
            return vec![self.order(why, Action::Stop).and_then(&self.diagnosis().render())];
        }

        let service = self.service();
        let current = self.facts.data_dir.to_string_lossy();
        let edit = format!(
            "Set {} back to {}. Anything that etcd has written since stays in {current}. To find \
             the setting:",
            service.data_dir_setting,
            directory.display(),
        );
        let start = "Then start etcd. Restart any clients that have seen an empty cluster:";
        vec![
            Step::here(edit, search_command(&service.settings_files, &current)),
            // The edit changes the facts, so this command cannot be checked against them.
            Step::here(start, self.request.follow_up(Action::Undo).confirmed().render()),
        ]
    }

    /// Returns the step for the other hosts, unless the cluster is serving. Each host must check
    /// its own data before it starts etcd.
    fn check_other_hosts(self) -> Option<Step> {
        let facts = self.facts;
        let mut others = Vec::new();
        let mut unreachable = Vec::new();
        for peer in facts.current_peers() {
            others.push(peer.member.name.as_str());
            if peer.state == MemberState::Unreachable {
                unreachable.push(peer.member.name.as_str());
            }
        }
        let others = others.join(" and ");
        let unreachable = unreachable.join(" and ");
        if others.is_empty() || facts.serving_peer().is_some() {
            return None;
        }

        let mut why = "etcd needs a majority of its members.".to_owned();
        if !unreachable.is_empty() {
            why += &format!(" Check the power and the network of {unreachable}.");
        }
        why += &format!(" Run this on {others}:");
        Some(Step::recover(Place::Described, why, self.diagnosis()))
    }
}

/// Makes the first of the steps conditional, if nothing proves that they may start etcd.
fn add_condition(steps: &mut [Step], start: &StartCheck) {
    if *start == StartCheck::Unverified
        && let Some(first) = steps.first_mut()
    {
        first.why.insert_str(0, UNVERIFIED_CONDITION);
    }
}
