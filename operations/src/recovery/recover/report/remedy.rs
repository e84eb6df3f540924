//! Builds the steps that bring etcd back on its own data, without side effects.

use std::path::Path;

use etcdr_schemas::Subcommand;
use etcdr_schemas::message::quote;
use etcdr_schemas::report::{RecoverCause, RecoverInstruction};

use crate::platform::status::ServiceCommands;
use crate::recovery::recover::cause::{Cause, StartCheck, check_start};
use crate::recovery::recover::probe::facts::RecoveryFacts;
use crate::recovery::recover::probe::members::MemberState;
use crate::recovery::recover::request::{Action, RecoveryRequest};
use crate::support::instructions::{host_instruction, quote_paths};

const UNVERIFIED_CONDITION: &str = "etcdr cannot compare this member with the backups. Continue \
    only if the cluster has not been restored on another host, because the old cluster must not \
    run next to a restored one. ";

/// A builder of the steps that fix a [`Cause`].
pub(crate) struct Remedy<'a> {
    pub(crate) request: &'a RecoveryRequest,
    pub(crate) facts: &'a RecoveryFacts,
}

impl Remedy<'_> {
    /// Describes a cause, with the steps that fix it if etcd may be started.
    pub(crate) fn report(&self, cause: &Cause) -> RecoverCause {
        let check = check_start(self.facts, cause);
        let mut report = RecoverCause::default();
        report.code = cause.code().to_owned();
        report.start = check.code().to_owned();
        report.summary = cause.describe();
        if let Some(objection) = describe_objection(&check).filter(|_| *cause != Cause::Held) {
            report.summary += &format!(". Do not bring this member back as it is: {objection}");
        }

        if check.allows_start() {
            report.steps = self.fix(cause);
        }
        if check.allows_start() || matches!(check, StartCheck::Behind | StartCheck::LogBehind) {
            let is_settled =
                matches!(cause, Cause::Starting(_)) && self.facts.has_running_majority();
            report.steps.extend(self.check_other_hosts().filter(|_| !is_settled));
        }
        if let Some(first) = report.steps.first_mut().filter(|_| check == StartCheck::Unverified) {
            first.why.insert_str(0, UNVERIFIED_CONDITION);
        }
        report
    }

    /// Returns `steps`, which repair `cause`, with what keeps etcd from then serving an old cluster
    /// next to a restored one.
    pub(crate) fn guard(
        &self,
        cause: &Cause,
        mut steps: Vec<RecoverInstruction>,
    ) -> Vec<RecoverInstruction> {
        let Self { request, facts } = self;
        let is_settled = facts.is_held || facts.own_status_if_serving().is_some();
        if facts.service.is_none() || is_settled {
            return steps;
        }

        let check = check_start(facts, cause);
        if let Some(first) = steps.first_mut().filter(|_| check == StartCheck::Unverified) {
            first.why.insert_str(0, UNVERIFIED_CONDITION);
        }
        // A member that is only behind can catch up once the others are repaired too.
        if let Some(objection) = describe_objection(&check).filter(|_| check != StartCheck::Behind)
        {
            let why =
                format!("This member must not come back as it is: {objection}. Stop it first:");
            let stop = request.render_confirmed_command(&Action::Stop);
            steps.insert(0, host_instruction(&facts.member_name, why, stop));
        }
        steps
    }

    /// Returns the steps on this host that fix a cause.
    pub(crate) fn fix(&self, cause: &Cause) -> Vec<RecoverInstruction> {
        let Self { request, facts } = self;
        let service = self.service_commands();
        let step = |why: &str, command: String| host_instruction(&facts.member_name, why, command);
        let again = request.render_command(Subcommand::Recover.command());
        let start = |why: &str, before: &str| {
            step(&format!("{why}{}:", service.start_delay), format!("{before}{}", service.start))
        };

        let (why, command) = match cause {
            Cause::Held | Cause::PeersDown => return Vec::new(),
            Cause::Stopped => return vec![start("The data is intact. Start etcd", "")],
            Cause::KubeletStopped => {
                return vec![start("Static pods cannot start without the kubelet. Restart it", "")];
            }
            Cause::RuntimeStopped(unit) => {
                let why = "The data is intact. Start the container runtime";
                return vec![start(why, &format!("systemctl start {unit} && "))];
            }
            Cause::UnitMasked(unit) => {
                let unmask = format!(
                    "systemctl unmask {0} && systemctl unmask --runtime {0} && ",
                    quote(unit)
                );
                return vec![start("The data is intact. Unmask and start etcd", &unmask)];
            }
            Cause::UserMissing(user) => {
                let why = "The data is intact. Create the user with the ID that owns the data:";
                (why.to_owned(), self.create_user_command(user))
            }
            Cause::CannotStart(obstacle) => {
                (format!("The data is intact. {}", obstacle.advice), obstacle.command.clone())
            }
            Cause::NotMounted(point) => {
                let why = "The data may be intact. Mount its disk, and check again:";
                return vec![step(why, format!("mount {} && {again}", quote_paths(&[point])))];
            }
            Cause::PeerUrlsBlocked(_) => {
                let why = "The data is intact. Open the peer ports in the firewalls of all hosts, \
                           and check their routes. etcd then elects a leader on its own. To check:";
                return vec![step(why, again)];
            }
            Cause::Starting(seconds) => {
                return vec![step(
                    &format!("Wait up to {seconds} seconds, and check again:"),
                    again,
                )];
            }
            Cause::Frozen(resume) => {
                return vec![step("The data is intact. Resume etcd:", resume.clone())];
            }
            Cause::DataMoved(directory) => return self.move_back(directory),
            cause => self.repair(cause, &service),
        };
        vec![step(&why, command), start("Then start etcd", "")]
    }

    /// Returns the commands of the member's platform. They are empty if the member is unknown.
    pub(super) fn service_commands(&self) -> ServiceCommands {
        let RecoveryFacts { member, service, is_held, .. } = self.facts;
        member
            .as_ref()
            .map(|it| it.platform.commands(service.as_ref(), *is_held))
            .unwrap_or_default()
    }

    /// Returns the steps that point etcd at its data in `directory` again.
    fn move_back(&self, directory: &Path) -> Vec<RecoverInstruction> {
        let Self { request, facts } = self;
        let step = |why: &str, command: String| host_instruction(&facts.member_name, why, command);
        if !facts.is_held {
            let why = "On the wrong directory, this member can acknowledge writes, which it would \
                       forget after the correction. Hold it down, and check again:";
            let stop = request.render_confirmed_command(&Action::Stop);
            let again = request.render_command(Subcommand::Recover.command());
            return vec![step(why, format!("{stop} && {again}"))];
        }

        let service = self.service_commands();
        let current = facts.data_dir.to_string_lossy();
        let edit = format!(
            "Set {} back to {}. Anything that etcd has written since stays in {current}. To find \
             the setting:",
            service.data_dir_setting,
            directory.display(),
        );
        let start = "Then start etcd. Restart any clients that have seen an empty cluster:";
        vec![
            step(&edit, search_command(&service, &current)),
            step(start, request.render_confirmed_command(&Action::Undo)),
        ]
    }

    /// Returns the explanation and the command for a cause that must be repaired before a start.
    fn repair(&self, cause: &Cause, service: &ServiceCommands) -> (String, String) {
        let data_dir = quote_paths(&[&self.facts.data_dir]);
        let search = |text| search_command(service, text);
        let (why, command) = match cause {
            Cause::DatabaseLocked(pid, _) => {
                ("The data is intact. End that process. To see it:", format!("ps -fp {pid}"))
            }
            Cause::PeerCertificate(file, _) => (
                "The data is intact. Replace the certificate, or correct the clock. To see it:",
                format!("openssl x509 -noout -text -in {}", quote_paths(&[file])),
            ),
            Cause::DiskReadOnly(directory) => (
                "The data is intact. If the kernel's log shows disk errors, repair the file \
                 system. Otherwise, remount it:",
                format!(
                    "mount -o remount,rw \"$(findmnt -no TARGET -T {} | tail -n 1)\"",
                    quote_paths(&[directory])
                ),
            ),
            Cause::CertificatesExpired(files) => match service.renew_certificates.clone() {
                Some(renewal) => renewal,
                None => (
                    "The data is intact. Renew the certificates with the tool that issued them. To \
                     list the files:",
                    format!("ls -l {}", quote_paths(files)),
                ),
            },
            Cause::DiskFull => (
                "etcd cannot write to a full disk, but its data is not affected. Free up space:",
                format!("df -h {data_dir}"),
            ),
            Cause::DuplicateManifest(path) => {
                let outside = self.request.manifests.parent().unwrap_or(Path::new("/"));
                let paths = quote_paths(&[outside, path]);
                (
                    "The data is intact. Move the copy away:",
                    format!("mv --backup=numbered -t {paths}"),
                )
            }
            Cause::ImageUnavailable(image) => (
                "The data is intact. Correct the image's name, or make its registry reachable. To \
                 find the name:",
                search(image),
            ),
            Cause::FlagRejected { flag, .. } => {
                ("The data is intact. Remove or correct the setting. To find it:", search(flag))
            }
            Cause::Exited(_) => (
                "The database is intact. Fix the error. To read the log:",
                service.show_log.clone(),
            ),
            _ => (
                "The database is intact, and etcdr cannot determine why etcd does not serve. Read \
                 the log:",
                service.show_log.clone(),
            ),
        };
        (why.to_owned(), command)
    }

    /// The ID that owns the data usually also owns its parent and etcd's keys.
    fn create_user_command(&self, user: &str) -> String {
        let id = format!("\"$(stat -Lc %u {})\"", quote_paths(&[&self.facts.data_dir]));
        format!("groupadd -rf {0} && useradd -r -g {0} -u {id} {0}", quote(user))
    }

    /// Returns the step for the other hosts, unless the cluster is serving. Each host must check
    /// its own data before it starts etcd.
    fn check_other_hosts(&self) -> Option<RecoverInstruction> {
        let facts = self.facts;
        let names = |applies: fn(&MemberState) -> bool| {
            let peers = facts.current_peers().filter(|peer| applies(&peer.state));
            peers.map(|peer| peer.member.name.as_str()).collect::<Vec<_>>().join(" and ")
        };
        let others = names(|_| true);
        if others.is_empty() || facts.serving_peer().is_some() {
            return None;
        }

        let unreachable = names(|state| *state == MemberState::Unreachable);
        let mut why = "etcd needs a majority of its members.".to_owned();
        if !unreachable.is_empty() {
            why += &format!(" Check the power and the network of {unreachable}.");
        }
        why += &format!(" Run this on {others}:");
        let commands = vec![self.request.render_command(Subcommand::Recover.command())];
        Some(RecoverInstruction { host: None, why, commands })
    }
}

/// Returns the reason why etcd must not be started, if there is one.
fn describe_objection(check: &StartCheck) -> Option<String> {
    Some(match check {
        StartCheck::Safe | StartCheck::Unverified => return None,
        StartCheck::Held => "a recovery has stopped a member".to_owned(),
        StartCheck::LaterRestore => "the backups show that the cluster was restored".to_owned(),
        StartCheck::OtherCluster(name) => format!("{name} is in another etcd cluster"),
        StartCheck::OtherData(name) => {
            format!("{name} is running with other data. If it started empty, stop it first")
        }
        StartCheck::NotAMember => "its data is not that of a current member".to_owned(),
        StartCheck::ForceNewCluster => "force-new-cluster would split the cluster".to_owned(),
        StartCheck::LogBehind => {
            "it has lost writes that it acknowledged, so it must rejoin".to_owned()
        }
        StartCheck::Behind => {
            "the backups have writes that it lacks. Start with a member that has them".to_owned()
        }
    })
}

/// Returns the command that finds `text` in etcd's settings.
fn search_command(service: &ServiceCommands, text: &str) -> String {
    format!("grep -Hni -e {} {}", quote(text), quote_paths(&service.settings_files))
}
