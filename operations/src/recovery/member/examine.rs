//! Whether a member can be started on its data directory.
//!
//! Only what was looked at and found wrong is damaged, and only what is provably gone is lost. What
//! could not be looked at is neither: a person, or time, may change it.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::check::data_dir::{self, DataDir};
use etcdr_restore_engine::{findings, local};
use etcdr_schemas::report::{Finding, Severity};
use etcdr_schemas::{
    ClusterId, EtcdVersion, MemberId, Message, MessagePart, Progress, Subcommand, message,
};

use super::etcd_settings::EtcdSettings;
use super::record::{Disk, MemberRecord};

/// The file beside the data that says which disk this is.
const MARK: &str = ".etcdr-disk";

const COMPARE: &str = "Compare the members with `etcdctl endpoint hashkv --cluster`. If only this \
                       member differs, run `etcdr node replace` to rebuild it from the other \
                       members.";

/// What became of a member's data.
#[derive(Debug)]
pub enum Condition {
    /// There are none, and there never were.
    Fresh,
    /// A member can be started on them.
    Sound {
        /// What a person must know all the same.
        remark: Option<Finding>,
    },
    /// They are gone.
    Lost(String),
    /// They are there and cannot be used.
    Damaged(String),
    /// They are sound, and those of another member.
    Foreign {
        /// That member.
        member: MemberId,
        /// Its cluster.
        cluster: ClusterId,
        /// The same in words.
        why: String,
    },
    /// That could not be found out, or a person must decide.
    Unchecked {
        /// Why.
        why: String,
        /// What to do.
        next: String,
        /// The parts of `next`; empty if it is plain text.
        next_parts: Vec<MessagePart>,
    },
}

/// What a data directory is compared with.
pub struct Examination<'a> {
    /// etcd's settings.
    pub settings: &'a EtcdSettings,
    /// What this machine remembers.
    pub record: Option<&'a MemberRecord>,
    /// Version of the etcd that is to be started.
    pub etcd: EtcdVersion,
    /// Follows a check of every page; `None`: only what etcd reads when it starts is checked.
    pub pages: Option<&'a dyn Progress>,
}

fn unchecked(why: impl Into<String>, next: impl Into<Message>) -> Condition {
    let (next, next_parts) = next.into().into_fields();
    Condition::Unchecked { why: why.into(), next, next_parts }
}

impl Examination<'_> {
    /// Looks at the directory.
    #[must_use]
    pub fn run(&self) -> Condition {
        let dir = self.settings.data_dir();
        match dir.join("member").symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => return self.absent(),
            Err(error) => {
                let why = format!("cannot access {}: {error}", dir.display());
                return unchecked(
                    why,
                    "Check the owner, permissions and mount of the data directory.",
                );
            }
            Ok(_) => {}
        }
        match data_dir::is_in_use(dir) {
            Ok(false) => {}
            Ok(true) => {
                let why = format!("another etcd process is using {}", dir.display());
                return unchecked(why, "Stop that process. The supervisor starts etcd itself.");
            }
            Err(error) => {
                return unchecked(
                    error.to_string(),
                    "Check that the data directory is mounted and readable.",
                );
            }
        }
        let wal = self.settings.wal_dir();
        let found = match self.pages {
            Some(progress) => data_dir::data_dir(dir, wal.as_deref(), progress),
            None => data_dir::data_dir_quickly(dir, wal.as_deref()),
        };
        match found {
            Ok(found) => self.judge(found),
            Err(error) if is_damage(&error) => Condition::Damaged(error.to_string()),
            Err(error) => unchecked(
                error.to_string(),
                "Check that the data directory and the WAL are mounted and readable.",
            ),
        }
    }

    /// The data are not there: were they ever, and is it their disk that is looked at?
    fn absent(&self) -> Condition {
        let Some(record) = self.record else { return Condition::Fresh };
        let dir = self.settings.data_dir();
        let marked = fs::read_to_string(dir.join(MARK)).is_ok_and(|id| id.trim() == record.disk.id);
        let here = file_system(dir);
        if marked || here == Some(record.disk.file_system) {
            let (member, dir) = (record.member_id, dir.display());
            return Condition::Lost(format!("the data of member {member} is missing from {dir}"));
        }
        unchecked(
            format!("{} is not on the disk that previously held this member's data", dir.display()),
            message![
                "Mount the original disk. If it is permanently lost, run ",
                Subcommand::NodeReplace,
                "."
            ],
        )
    }

    fn judge(&self, found: DataDir) -> Condition {
        let minds = |one: &&Finding| {
            one.severity == Severity::Damage
                && !(one.code == findings::SNAP_MISSING.code && begins_with_log(self.etcd))
        };
        if let Some(damage) = found.findings.iter().find(minds) {
            return Condition::Damaged(format!("{}: {}", damage.place, damage.message));
        }
        if let Some(record) = self.record
            && (record.member_id, record.cluster_id) != (found.member, found.cluster)
        {
            let why = format!(
                "the data directory belongs to member {} of cluster {}, not to member {} of \
                 cluster {}",
                found.member, found.cluster, record.member_id, record.cluster_id
            );
            return Condition::Foreign { member: found.member, cluster: found.cluster, why };
        }
        let differ = found.findings.iter().find(|one| one.code == findings::MEMBERS_DIFFER.code);
        if let Some(differ) = differ
            && reads_database(self.etcd)
            && !found.cluster_version.is_some_and(reads_database)
        {
            let (etcd, what) = (self.etcd, &differ.message);
            let why = format!("etcd {etcd} would start with the wrong member list: {what}");
            return unchecked(why, differ.advice.clone());
        }
        let version = found.cluster_version;
        let sound = Condition::Sound { remark: remark(found) };
        let Some(data) = version else { return sound };
        match self.unfit(data) {
            Some(rule) => unchecked(
                format!("etcd {} cannot start on data from version {data}: {rule}", self.etcd),
                format!("Install etcd 3.{} or the next minor version.", data.minor),
            ),
            None => sound,
        }
    }

    /// The rule that the etcd at hand breaks on data of this version.
    fn unfit(&self, data: EtcdVersion) -> Option<&'static str> {
        let (etcd, data) = ((self.etcd.major, self.etcd.minor), (data.major, data.minor));
        match () {
            () if etcd < data => Some("etcd does not downgrade data automatically"),
            () if etcd.0 != data.0 || etcd.1 > data.1 + 1 => {
                Some("upgrades cannot skip a minor version")
            }
            () => None,
        }
    }
}

/// What is said of sound data. A row that etcd cannot have written is no reason to keep the member
/// down: etcd serves it, and after a power cut all members would stay down that have it from one
/// snapshot.
fn remark(found: DataDir) -> Option<Finding> {
    let DataDir { findings, rows, .. } = found;
    let warning = findings.into_iter().find(|finding| finding.severity == Severity::Warning);
    warning.or_else(|| {
        let first = rows.into_iter().find(|finding| finding.severity == Severity::Damage)?;
        let message = format!("the member has invalid data at {}: {}", first.place, first.message);
        let commands = vec![Subcommand::NodeReplace.command()];
        Some(Finding { message, advice: COMPARE.to_owned(), commands, ..first })
    })
}

/// Whether this etcd takes the members of its cluster from the database, and not from the log.
const fn reads_database(version: EtcdVersion) -> bool {
    version.major > 3 || version.minor >= 6
}

/// Whether this etcd reads no raft snapshot when it starts: the log names one, and that is enough.
const fn begins_with_log(version: EtcdVersion) -> bool {
    version.major > 3 || version.minor >= 7
}

/// Errors that say that something is missing or damaged, and not that it could not be read.
fn is_damage(error: &EngineError) -> bool {
    match error {
        EngineError::Wal { .. } | EngineError::Snap { .. } => true,
        EngineError::Local { source, .. } => source.kind() == ErrorKind::NotFound,
        _ => false,
    }
}

/// Marks the disk of a data directory, which exists, and gives how it is recognised.
///
/// # Errors
/// When the mark cannot be written.
pub fn mark(data_dir: &Path, id: &str) -> std::io::Result<Disk> {
    let file = data_dir.join(MARK);
    let known = fs::read_to_string(&file).map(|text| text.trim().to_owned()).unwrap_or_default();
    let id = if known.is_empty() { id.to_owned() } else { known };
    fs::write(&file, format!("{id}\n"))?;
    Ok(Disk { id, file_system: file_system(data_dir).unwrap_or_default() })
}

/// The number of the file system that a path is on, or would be on.
fn file_system(path: &Path) -> Option<u64> {
    let mut place: PathBuf = path.to_owned();
    while !place.exists() {
        place = place.parent()?.to_owned();
    }
    local::file_system_id(&place).ok()
}
