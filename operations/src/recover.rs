//! Recovers the control plane of a host that kubeadm has set up ([`crate::kubeadm`]).
//!
//! [`Survey`] looks and changes nothing; [`advice`] says where a restore is the wrong answer. Then
//! a [`Recovery`] stops etcd and API server, and starts them on restored data, in between of which
//! the caller restores. Its journal lies beside the folder of the manifests. Each step can be made
//! again: whoever was killed runs the whole again, and finds either the old state or the new one.

use std::borrow::Borrow;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::{certificate_expires, runs};
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::restore::free_space;
use etcdr_restore_engine::stream::Source;
use etcdr_schemas::Revision;
use etcdr_schemas::manifest::Alarm;
use etcdr_schemas::report::Instead;

pub use crate::Error;
use crate::kubeadm::{Host, is_shared};

pub use checklist::checklist;
pub use files::SavedFiles;
pub use members::{Answer, Members};
pub use steps::{Done, Journal, Origin, Recovery, end_kubelet, receipt};

mod checklist;
mod files;
mod members;
mod steps;

/// Where the database is in a data directory.
pub const DATABASE: &str = "member/snap/db";

/// Longest wait for what the kubelet does: an API server takes half a minute to end.
pub(crate) const PATIENCE: Duration = Duration::from_secs(180);
/// Room below which a disk counts as full, in bytes.
pub const FULL: u64 = 64 << 20;

/// The kubelet, and an argument that kubeadm gives it.
const KUBELET: (&str, &str) = ("kubelet", "--config=/var/lib/kubelet/config.yaml");

/// How etcd is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Etcd {
    /// The cluster takes writes, as the member of this host says.
    Serves {
        /// How far it is.
        revision: Revision,
        /// What it has raised.
        alarms: Vec<Alarm>,
    },
    /// This member answers, and the cluster has no leader.
    NoQuorum,
    /// This member does not serve, and the one at this URL does.
    ServesElsewhere(String),
    /// The same, and this member runs as one of another cluster.
    Replaced(String),
    /// Nobody answers.
    Down(String),
}

impl Etcd {
    fn of(members: &Members, known: Option<Revision>) -> Self {
        let elsewhere = members.serving_at(known).map(str::to_owned);
        match (&members.own, elsewhere) {
            (Ok(Answer { revision: Some(revision), alarms, .. }), elsewhere)
                if elsewhere.is_none() || Some(*revision) >= known =>
            {
                Self::Serves { revision: *revision, alarms: alarms.clone() }
            }
            (_, Some(url)) if members.are_split() => Self::Replaced(url),
            (_, Some(url)) => Self::ServesElsewhere(url),
            (Ok(_), None) => Self::NoQuorum,
            (Err(reason), None) => Self::Down(reason.clone()),
        }
    }
}

/// What is found before anything is changed.
#[derive(Debug, Clone)]
pub struct Survey {
    /// How etcd is.
    pub etcd: Etcd,
    /// How far the cluster was, as the repository knows.
    pub known: Option<Revision>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// How far the data directory reaches; `None` where it has no database that can be read.
    pub data: Option<Revision>,
    /// Certificates of etcd and the API server that have expired.
    pub expired: Vec<PathBuf>,
    /// Files that the manifests name, and that neither the host nor a snapshot has.
    pub missing: Vec<PathBuf>,
    /// Files that the host has lost and a snapshot has.
    pub restorable: Vec<PathBuf>,
    /// Authorities that are not those of the snapshots.
    pub other_authorities: Vec<PathBuf>,
    /// Bytes that are free on the disk of the data.
    pub free: u64,
    /// Whether the kubelet runs, without which nothing starts.
    pub kubelet: bool,
}

impl Survey {
    /// Looks at an etcd whose cluster had reached a revision.
    #[must_use]
    pub fn of(members: &Members, data_dir: &Path, known: Option<Revision>) -> Self {
        let there = data_dir.ancestors().find(|dir| dir.is_dir());
        Self {
            etcd: Etcd::of(members, known),
            known,
            data_dir: data_dir.to_owned(),
            data: revision_of(&data_dir.join(DATABASE)),
            expired: Vec::new(),
            missing: Vec::new(),
            restorable: Vec::new(),
            other_authorities: Vec::new(),
            free: there.and_then(|dir| free_space(dir).ok()).unwrap_or(u64::MAX),
            kubelet: true,
        }
    }

    /// Adds what only a host of kubeadm has.
    pub fn add_host(&mut self, host: &Host, now: DateTime<Utc>) {
        let is_expired =
            |path: &PathBuf| certificate_expires(path).is_ok_and(|ends| ends < now.timestamp());
        self.expired = host.certificates().into_iter().filter(is_expired).collect();
        self.missing = host.missing_files();
        self.missing.retain(|path| !self.restorable.contains(path));
        // Where etcd serves, something has started it.
        self.kubelet = matches!(self.etcd, Etcd::Serves { .. }) || runs(KUBELET.0, KUBELET.1);
    }

    /// Where etcd has less than the cluster had: a member that loses its directory begins an empty
    /// cluster, which looks healthy.
    #[must_use]
    pub fn went_back(&self) -> Option<(Revision, Revision)> {
        let Etcd::Serves { revision, .. } = self.etcd else { return None };
        self.known.filter(|known| *known > revision).map(|known| (revision, known))
    }

    /// What was found, a sentence each, the worst first.
    #[must_use]
    pub fn sentences(&self, members: &Members) -> Vec<String> {
        let data_dir = self.data_dir.display();
        let mut found = vec![match &self.etcd {
            Etcd::Serves { .. } if self.went_back().is_some() => {
                let (revision, known) = self.went_back().unwrap_or_default();
                format!(
                    "etcd has lost its data and began anew: it is at revision {revision}, and was \
                     at {known}"
                )
            }
            Etcd::Serves { alarms, .. } if alarms.is_empty() => {
                "etcd works, and takes writes".to_owned()
            }
            Etcd::Serves { alarms, .. } => {
                let kinds: Vec<_> = alarms.iter().map(|alarm| alarm.kind.as_str()).collect();
                format!("etcd has raised an alarm: {}", kinds.join(", "))
            }
            Etcd::NoQuorum => "etcd answers here, and its cluster has no quorum".to_owned(),
            Etcd::ServesElsewhere(url) => {
                format!("etcd does not work on this host, and works at {url}")
            }
            Etcd::Replaced(url) => {
                format!("the cluster goes on without this host, at {url}: etcd here is out of date")
            }
            Etcd::Down(reason) => format!("etcd does not answer: {reason}"),
        }];
        let others = members.others.iter().map(|(member, answer)| {
            format!("{} {}", member.name, if answer.is_some() { "answers" } else { "is silent" })
        });
        if !members.others.is_empty() {
            found.push(format!("members: {}", others.collect::<Vec<_>>().join(", ")));
        }
        if members.are_split() {
            found.push("two clusters run at once: clients see different data".to_owned());
        }
        found.push(match self.data {
            Some(revision) => format!("{data_dir} has data up to revision {revision}"),
            None => format!("{data_dir} has no database that can be read"),
        });
        if self.free < FULL {
            found.push(format!("the disk of {data_dir} is full: {} KiB are free", self.free >> 10));
        }
        let list = |what: &str, files: &[PathBuf]| {
            let names: Vec<_> = files.iter().map(|file| file.display().to_string()).collect();
            (!names.is_empty()).then(|| format!("{what}: {}", some_of(&names)))
        };
        found.extend(list("expired certificates", &self.expired));
        found.extend(list("files that are missing", &self.missing));
        found.extend(list("lost files that a snapshot has", &self.restorable));
        found
            .extend(list("authorities that are not those of the backups", &self.other_authorities));
        if !self.kubelet {
            found.push("the kubelet does not run".to_owned());
        }
        found
    }
}

/// The first few names, and how many more there are.
fn some_of(names: &[impl Borrow<str>]) -> String {
    let (shown, more) = names.split_at(names.len().min(3));
    match more.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

fn instead(why: &str, command: &str) -> Option<Instead> {
    Some(Instead { why: why.to_owned(), command: command.to_owned() })
}

/// What is to be done where a restore is the wrong answer. The first cause counts: what follows
/// from it ends with it. `undelete` is the command that brings the last deleted objects back.
#[must_use]
pub fn advice(survey: &Survey, undelete: Option<&str>) -> Option<Instead> {
    let join = |url| format!("etcdr recover --join {url} --yes");
    if let Etcd::Replaced(url) = &survey.etcd {
        let why = "Do this now: the API server of this host may serve old data until then.";
        return instead(why, &join(url));
    }
    advice_for_host(survey).or_else(|| match &survey.etcd {
        _ if survey.went_back().is_some() => None,
        Etcd::Serves { alarms, .. } if alarms.iter().any(|alarm| alarm.kind == "NOSPACE") => {
            instead(
                "etcd has reached its quota and takes no writes. Compact it, defragment each \
                 member, and then:",
                "etcdctl alarm disarm",
            )
        }
        Etcd::Serves { alarms, .. } if !alarms.is_empty() => instead(
            "A member has damaged data, and the others have not. Replace that member.",
            "etcdctl alarm list",
        ),
        Etcd::Serves { .. } => instead(
            "Was something deleted? It comes back without a restore, and all else stays:",
            undelete.unwrap_or("etcdr stream history / --prefix --within 1h"),
        ),
        Etcd::ServesElsewhere(url) | Etcd::Replaced(url) => {
            instead("Only this member is lost. It gets its data from the others:", &join(url))
        }
        Etcd::NoQuorum | Etcd::Down(_) => None,
    })
}

fn advice_for_host(survey: &Survey) -> Option<Instead> {
    let works = matches!(survey.etcd, Etcd::Serves { .. }) && survey.went_back().is_none();
    if survey.missing.iter().any(|file| is_shared(file)) {
        return instead(
            "Without these files neither etcd nor the API server starts. They are not in etcd, and \
             new ones would not fit the cluster: bring them back from another control-plane host, \
             or from your backup of /etc/kubernetes. What there is:",
            "ls -lR /etc/kubernetes/pki",
        );
    }
    if !survey.other_authorities.is_empty() && !works {
        return instead(
            "No node and no token of the restored cluster would be trusted here. Unless you have \
             replaced the authorities on purpose, move these files aside, and the old ones come \
             back:",
            "mv -T /etc/kubernetes /etc/kubernetes.new && etcdr recover",
        );
    }
    let has_data = survey.data.is_some() && survey.went_back().is_none();
    if !survey.restorable.is_empty() && (has_data || !survey.missing.is_empty()) {
        return instead("Put the lost files back first:", "etcdr recover --files --yes");
    }
    if !survey.missing.is_empty() {
        return instead(
            "These certificates are missing, and their authorities are there. They can be made \
             anew:",
            "kubeadm init phase certs all",
        );
    }
    // One that has lost its files is started when they are back.
    if !survey.kubelet && survey.restorable.is_empty() {
        return instead("Nothing starts without the kubelet.", "systemctl restart kubelet");
    }
    if !survey.expired.is_empty() {
        return instead(
            "Expired certificates look like a lost cluster. Its data is as it was. Renew them, \
             then move the files of /etc/kubernetes/manifests away for 20 s and back, so that \
             all start with the new ones.",
            "kubeadm certs renew all",
        );
    }
    if survey.free < FULL {
        let why = "etcd cannot write on a full disk. Its data is as it was. Make room:";
        return instead(why, &format!("df -h {}", survey.data_dir.display()));
    }
    None
}

// Databases that have survived on this host.

/// Most entries of a folder that are looked at.
const MAX_ENTRIES: usize = 1000;

/// The databases in a data directory and beside it: its own, those that were moved aside, and the
/// copies that people make under a name that begins like its own.
#[must_use]
pub fn databases(data_dir: &Path) -> Vec<PathBuf> {
    let name = data_dir.file_name().unwrap_or_default().to_string_lossy();
    let folders = [
        (data_dir.with_file_name(""), &*name),
        (data_dir.into(), ""),
        (data_dir.join("member"), ""),
    ];
    let mut found = Vec::new();
    for (folder, prefix) in folders {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten().take(MAX_ENTRIES);
        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with(prefix) && !name.contains(".etcdr-partial") {
                found.extend(database_in(&entry.path()));
            }
        }
    }
    found.sort();
    found.dedup();
    found
}

/// The database in a data directory or in a part of one.
#[must_use]
pub fn database_in(path: &Path) -> Option<PathBuf> {
    let places = [DATABASE, "snap/db", "db"].map(|place| path.join(place));
    places.iter().find(|place| place.is_file())?.canonicalize().ok()
}

/// How far a database reaches; `None` where it cannot be read.
#[must_use]
pub fn revision_of(database: &Path) -> Option<Revision> {
    let source = Source::inspect(String::new(), LocalFile::open(database).ok()?, None, true);
    Some(source.ok()?.facts.revision)
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::MemberId;

    use super::*;

    fn survey(etcd: Etcd) -> Survey {
        Survey {
            etcd,
            known: Some(Revision(9)),
            data: None,
            data_dir: "/var/lib/etcd".into(),
            restorable: Vec::new(),
            other_authorities: Vec::new(),
            expired: Vec::new(),
            missing: Vec::new(),
            free: u64::MAX,
            kubelet: true,
        }
    }

    #[test]
    fn a_restore_is_advised_only_where_nothing_else_helps() {
        let down = || survey(Etcd::Down("refused".into()));
        let alarm = |kind: &str| {
            let alarm = Alarm { member_id: MemberId(1), kind: kind.to_owned() };
            survey(Etcd::Serves { revision: Revision(9), alarms: vec![alarm] })
        };
        let serves = |at| survey(Etcd::Serves { revision: Revision(at), alarms: Vec::new() });
        let path = |name: &str| vec![PathBuf::from("/etc/kubernetes/pki").join(name)];
        let rows = [
            (down(), None),
            (survey(Etcd::NoQuorum), None),
            (serves(9), Some("stream history")),
            // It began anew.
            (serves(1), None),
            (survey(Etcd::ServesElsewhere("https://b:2379".into())), Some("--join https://b:2379")),
            (alarm("NOSPACE"), Some("alarm disarm")),
            (alarm("CORRUPT"), Some("alarm list")),
            (Survey { expired: path("a.crt"), ..down() }, Some("certs renew")),
            (
                Survey { missing: path("apiserver.key"), expired: path("a.crt"), ..down() },
                Some("phase certs"),
            ),
            // A new authority would end the trust of every node and token.
            (Survey { missing: path("ca.crt"), ..down() }, Some("ls -lR")),
            (Survey { missing: path("front-proxy-ca.crt"), ..down() }, Some("ls -lR")),
            (Survey { missing: path("sa.pub"), ..down() }, Some("ls -lR")),
            (Survey { missing: path("encryption.yaml"), ..down() }, Some("ls -lR")),
            (Survey { restorable: path("ca.crt"), kubelet: false, ..down() }, None),
            (
                Survey { restorable: path("ca.crt"), data: Some(Revision(9)), ..down() },
                Some("--files"),
            ),
            (Survey { other_authorities: path("ca.crt"), ..serves(1) }, Some("mv -T")),
            (survey(Etcd::Replaced("https://b:2379".into())), Some("--join https://b:2379")),
            (Survey { free: 100, ..down() }, Some("df")),
            (Survey { kubelet: false, ..down() }, Some("kubelet")),
        ];
        for (survey, command) in rows {
            let found = advice(&survey, None).map(|instead| instead.command);
            assert_eq!(found.is_some(), command.is_some(), "{survey:?}");
            let named = found.zip(command).is_none_or(|(found, part)| found.contains(part));
            assert!(named, "{survey:?}");
        }
    }
}
