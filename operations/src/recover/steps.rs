//! The steps of a recovery: stop, start again, join.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, ask_to_end, runs};
use etcdr_repository::HostFile;
use etcdr_restore_engine::outfile;
use etcdr_restore_engine::restore::{old_member, receipt_paths};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::report::{OfflineHash, Report, RestoreReceipt};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{DATABASE, Error, KUBELET, Members, PATIENCE, checklist, database_in, databases};
use crate::kubeadm::{API_SERVER, ETCD, Host, StaticPod};
use crate::member::aside::move_aside;
use crate::{host_files, state};

/// Longest wait for a member that gets all data from the others.
const CATCH_UP: Duration = Duration::from_secs(3600);
/// etcd takes no member until the one before has been connected for 5 s.
const SETTLE: Duration = Duration::from_secs(15);
/// Marks manifests that wait because they were put back.
const RESTORED: &str = "manifests-restored";
/// The program of the API server.
const API: &str = "kube-apiserver";
/// Time in which it ends by itself.
const GRACE: Duration = Duration::from_secs(2);
/// How often it is looked.
const POLL: Duration = Duration::from_millis(200);

fn file(path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::HostFile { path, source }
}

/// What is written down of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    /// When it began.
    pub began_at: DateTime<Utc>,
    /// The flag that chose the data, as it was typed: the same command goes on with this recovery.
    pub request: Option<String>,
    /// Where the data comes from.
    pub origin: Origin,
    /// Inode of the database that is replaced. It is found by that wherever a kill has left it.
    pub inode: Option<u64>,
    /// Token of the new cluster.
    pub token: String,
    /// Members that were known to be stopped when it began.
    #[serde(default)]
    pub stopped: Vec<String>,
    /// How far it is.
    pub done: Done,
    /// The database that was there before, once it is moved aside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<PathBuf>,
}

/// Where the data of a recovery comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// A moment of the repository, by its name.
    Moment(String),
    /// A database on this host.
    Database {
        /// Its file.
        path: PathBuf,
        /// By how much its revision is raised.
        bump: i64,
    },
    /// The cluster that answers at this URL.
    Cluster(String),
}

impl Journal {
    /// That of a recovery which has not changed anything yet.
    #[must_use]
    pub fn new(
        host: &Host,
        request: Option<String>,
        origin: Origin,
        token: String,
        began_at: DateTime<Utc>,
    ) -> Self {
        let inode = inode(&host.data_dir.join(DATABASE));
        Self {
            began_at,
            request,
            origin,
            inode,
            token,
            stopped: Vec::new(),
            done: Done::Decided,
            before: None,
        }
    }

    /// Whether steps are left.
    #[must_use]
    pub fn is_unfinished(&self) -> bool {
        self.done != Done::Started
    }

    /// Whether the data directory still has the database that it had.
    #[must_use]
    pub fn is_untouched(&self, host: &Host) -> bool {
        self.done == Done::Decided && self.inode == inode(&host.data_dir.join(DATABASE))
    }

    /// The database that this recovery has moved aside.
    #[must_use]
    pub fn moved_aside(&self, host: &Host) -> Option<PathBuf> {
        if self.done > Done::Decided || self.is_untouched(host) {
            return self.before.clone();
        }
        let old = self.inode?;
        databases(&host.data_dir).into_iter().find(|path| inode(path) == Some(old)).or_else(|| {
            // A defragmentation may have replaced the file before etcd was stopped.
            let moved = receipt(host, self)?.moved_aside;
            moved.iter().find_map(|moved| database_in(Path::new(&moved.to)))
        })
    }
}

fn inode(path: &Path) -> Option<u64> {
    Some(path.metadata().ok()?.ino())
}

/// How far a recovery is. Each step can be made again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Done {
    /// It is decided what is restored.
    Decided,
    /// The data directory is the new one.
    Restored,
    /// The control plane runs on it.
    Started,
}

/// A recovery of a host that is carried out.
#[derive(Debug)]
pub struct Recovery {
    manifests: PathBuf,
    /// Where manifests wait meanwhile, and the journal lies: on the same disk, so that a manifest
    /// is in one of the two folders, whole, at every moment.
    folder: PathBuf,
}

impl Recovery {
    /// That of the host with this folder of manifests.
    #[must_use]
    pub fn at(manifests: &Path) -> Self {
        let folder = manifests.parent().unwrap_or(Path::new("/")).join("etcdr-recovery");
        Self { manifests: manifests.to_owned(), folder }
    }

    /// The manifests of the host, also where they wait.
    ///
    /// # Errors
    /// When one cannot be read.
    pub fn host(&self) -> Result<Option<Host>, Error> {
        Host::read(&[&self.manifests, &self.folder]).map_err(file(&self.manifests))
    }

    fn journal_file(&self) -> PathBuf {
        self.folder.join("journal.json")
    }

    /// The last recovery of this host.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn journal(&self) -> Result<Option<Journal>, Error> {
        state::read(&self.journal_file()).map_err(file(&self.journal_file()))
    }

    /// Writes down how far it is.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn note(&self, journal: &Journal) -> Result<(), Error> {
        state::write(&self.journal_file(), journal).map_err(file(&self.journal_file()))
    }

    /// Keeps other recoveries away as long as the file is open, also in a child process. It waits
    /// for a while: the restore of one that was killed may still run.
    ///
    /// # Errors
    /// [`Error::RecoveryRuns`], [`Error::HostFile`].
    pub async fn lock(&self) -> Result<File, Error> {
        let path = self.folder.join("lock");
        let open = || {
            fs::create_dir_all(&self.manifests)?;
            DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
            File::create(&path)
        };
        let lock = open().map_err(file(&path))?;
        until(|| !matches!(lock.try_lock(), Err(TryLockError::WouldBlock)), || Error::RecoveryRuns)
            .await?;
        Ok(lock)
    }

    /// Where a saved file is written. The manifests of etcd and API server wait: without its data,
    /// etcd would begin an empty cluster.
    fn place_of(&self, path: &Path) -> PathBuf {
        let waits = [ETCD, API_SERVER].into_iter().find(|name| path == self.manifests.join(name));
        waits.map_or_else(|| path.to_owned(), |name| self.folder.join(name))
    }

    /// Whether this host lacks a file.
    #[must_use]
    pub fn lacks(&self, file: &HostFile) -> bool {
        let is_absent = |path: &Path| {
            path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        };
        let is_ours = file.path.starts_with(&self.folder);
        !is_ours && is_absent(&file.path) && is_absent(&self.place_of(&file.path))
    }

    /// Writes the files that this host lacks, and returns how many.
    ///
    /// # Errors
    /// [`Error::HostFile`].
    pub fn put_back(&self, files: &[HostFile]) -> Result<usize, Error> {
        let mut lost: Vec<_> = files.iter().filter(|file| self.lacks(file)).collect();
        // Pods start when their keys are there.
        lost.sort_by_key(|file| file.path.starts_with(&self.manifests));
        if lost.iter().any(|file| file.path == self.manifests.join(ETCD)) {
            outfile::replace(&self.folder.join(RESTORED), b"").map_err(Error::HostWrite)?;
        }
        for one in &lost {
            host_files::write(one, &self.place_of(&one.path)).map_err(file(&one.path))?;
        }
        Ok(lost.len())
    }

    /// Whether the manifest of etcd waits.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.folder.join(ETCD).exists()
    }

    /// Whether the manifests wait only because they came out of a snapshot: nobody stopped this
    /// host.
    #[must_use]
    pub fn has_restored_manifests(&self) -> bool {
        self.is_stopped() && self.folder.join(RESTORED).exists()
    }

    /// Puts the manifests back as they are, and forgets a recovery that has replaced nothing.
    ///
    /// # Errors
    /// [`Error::RestoredAt`], [`Error::HostFile`].
    pub fn resume(&self, host: &Host, members: &Members) -> Result<(), Error> {
        let own = old_member(&host.data_dir, host.wal_dir.as_deref());
        members.check_same_cluster(own.and_then(|own| own.cluster_id))?;
        for name in [API_SERVER, ETCD] {
            move_file(&self.folder.join(name), &self.manifests.join(name))?;
        }
        match self.journal()? {
            Some(journal) if journal.done == Done::Decided => {
                self.note(&Journal { done: Done::Started, ..journal })
            }
            _ => Ok(()),
        }
    }

    /// Copies a database of the stopped host into the folder of the journal, and returns the copy.
    ///
    /// # Errors
    /// [`Error::HostFile`], [`Error::HostWrite`].
    pub fn copy_database(&self, database: &Path) -> Result<PathBuf, Error> {
        let mut out =
            outfile::OutFile::in_place_of(&self.copied_database()).map_err(Error::HostWrite)?;
        let copied = File::open(database).and_then(|mut from| io::copy(&mut from, &mut out));
        copied.map_err(file(database))?;
        out.commit().map_err(Error::HostWrite)?;
        Ok(self.copied_database())
    }

    /// Where [`Recovery::copy_database`] writes.
    #[must_use]
    pub fn copied_database(&self) -> PathBuf {
        self.folder.join("survivor.db")
    }

    /// Takes the manifests of API server and etcd away, and waits until both have ended.
    ///
    /// # Errors
    /// [`Error::HostFile`], [`Error::StillRuns`].
    pub async fn stop(&self, host: &Host) -> Result<(), Error> {
        // Mostly there is none.
        let _ = fs::remove_file(self.folder.join(RESTORED));
        for name in [API_SERVER, ETCD] {
            move_file(&self.manifests.join(name), &self.folder.join(name))?;
        }
        // By an argument, too: this machine may run other clusters, in containers.
        let etcd = host.etcd.argument("data-dir");
        until(|| !runs("etcd", &etcd), || Error::StillRuns { program: "etcd" }).await?;
        let Some(api_server) = &host.api_server else { return Ok(()) };
        let (argument, began) = (api_server.argument("advertise-address"), Instant::now());
        let has_ended = || {
            // It waits half a minute for its clients. Asked once more, it ends at once.
            !runs(API, &argument) || began.elapsed() > GRACE && ask_to_end(API, &argument) == 0
        };
        until(has_ended, || Error::StillRuns { program: API }).await
    }

    /// Puts the manifest of etcd back, waits until it answers, and compares its data with what was
    /// restored. Its cluster is said to exist: an etcd that loses its data then does not begin an
    /// empty one.
    ///
    /// # Errors
    /// [`Error::PodSilent`], [`Error::OtherData`], and those of files.
    pub async fn start_etcd(
        &self,
        host: &Host,
        restored: Option<OfflineHash>,
    ) -> Result<(), Error> {
        self.place_etcd(&host.alone())?;
        let client = self.answers(host).await?;
        let Some(OfflineHash { revision, hash, .. }) = restored else { return Ok(()) };
        match client.hash_kv(Some(revision)).await {
            Ok(reply) if reply.hash != hash => {
                Err(Error::OtherData { revision, found: reply.hash, wanted: hash })
            }
            _ => Ok(()),
        }
    }

    /// Waits until the member of this host answers, with the agreement of its cluster.
    async fn answers(&self, host: &Host) -> Result<Client, Error> {
        let began = Instant::now();
        loop {
            let asked = async {
                let client = Client::connect(&host.connect()).await?;
                client.current_revision().await.map(|_| client)
            };
            match asked.await {
                Ok(client) => return Ok(client),
                Err(error) if began.elapsed() > PATIENCE => {
                    return Err(Error::PodSilent { program: "etcd", reason: error.to_string() });
                }
                Err(_) => sleep(POLL).await,
            }
        }
    }

    /// Puts the manifest of etcd back, if it is not there yet, with the members of its cluster.
    /// That is said to exist: an etcd that loses its data then does not begin an empty one.
    fn place_etcd(&self, cluster: &str) -> Result<(), Error> {
        let waiting = self.folder.join(ETCD);
        let Some(pod) = StaticPod::read(&waiting).map_err(file(&waiting))? else { return Ok(()) };
        let pod = pod.with_flag("initial-cluster", cluster, "name");
        let pod = pod
            .and_then(|pod| pod.with_flag("initial-cluster-state", "existing", "initial-cluster"));
        let pod = pod.ok_or(Error::OtherManifest)?;
        let new = self.folder.join("etcd.new.yaml");
        outfile::replace(&new, pod.text().as_bytes()).map_err(Error::HostWrite)?;
        let place = || {
            let old = fs::metadata(&waiting)?;
            fs::set_permissions(&new, fs::Permissions::from_mode(old.mode()))?;
            chown(&new, Some(old.uid()), Some(old.gid()))?;
            fs::rename(&new, self.manifests.join(ETCD))?;
            // As it was, for whoever wants to compare.
            fs::rename(&waiting, self.folder.join("etcd.before.yaml"))
        };
        place().map_err(file(&waiting))
    }

    /// Stops this host, moves the data of its member aside, and adds it to the cluster that answers
    /// at `url`, where it does not vote yet. Where nobody answers, nothing is stopped.
    ///
    /// # Errors
    /// [`Error::Join`], and those of [`Recovery::stop`].
    pub async fn add_member(
        &self,
        host: &Host,
        url: &str,
        now: DateTime<Utc>,
    ) -> Result<(), Error> {
        let refused = |source| Error::Join { url: url.to_owned(), source };
        let client = Client::connect(&host.connect().at(url)).await.map_err(refused)?;
        // The member that was lost, or one of an earlier try: nobody knows whether its data is
        // whole.
        let members = client.member_list(true).await.map_err(refused)?;
        self.stop(host).await?;
        for member in members.iter().filter(|member| is_own(host, member)) {
            client.membership().remove(member.id).await.map_err(refused)?;
        }
        let why = "the member joined a cluster, which gives it its data";
        move_aside(&host.data_dir, host.wal_dir.as_deref(), why, None, now)
            .map_err(file(&host.data_dir))?;
        let urls: Vec<_> = host.peer_urls.split(',').map(str::to_owned).collect();
        let began = Instant::now();
        while let Err(error) = client.membership().add_learner(urls.clone()).await {
            if began.elapsed() > SETTLE {
                return Err(refused(error));
            }
            sleep(POLL).await;
        }
        let members = client.member_list(true).await.map_err(refused)?;
        let pairs = members.iter().flat_map(|member| {
            // It has no name until it has started.
            let name = if is_own(host, member) { &host.name } else { &member.name };
            member.peer_urls.iter().map(move |url| format!("{name}={url}"))
        });
        self.place_etcd(&pairs.collect::<Vec<_>>().join(","))
    }

    /// Waits until a member that was added has all data, and lets it vote.
    ///
    /// # Errors
    /// [`Error::Join`], [`Error::PodSilent`].
    pub async fn promote(&self, host: &Host, url: &str) -> Result<(), Error> {
        let refused = |source| Error::Join { url: url.to_owned(), source };
        let client = Client::connect(&host.connect().at(url)).await.map_err(refused)?;
        let began = Instant::now();
        loop {
            let members = client.member_list(true).await.map_err(refused)?;
            let member = members.iter().find(|member| is_own(host, member) && member.learner);
            let Some(member) = member else { break };
            match client.membership().promote(member.id).await {
                Err(error) if began.elapsed() > CATCH_UP => return Err(refused(error)),
                _ => sleep(POLL).await,
            }
        }
        self.answers(host).await.map(drop)
    }

    /// Asks the controllers to end, which cache the state of before: the kubelet starts them again.
    /// `false` where this host has none.
    ///
    /// # Errors
    /// When a manifest cannot be read.
    pub fn restart_controllers(&self) -> Result<bool, Error> {
        let mut found = false;
        for program in ["kube-controller-manager", "kube-scheduler"] {
            let path = self.manifests.join(format!("{program}.yaml"));
            if let Some(pod) = StaticPod::read(&path).map_err(file(&path))? {
                found = true;
                let _ = ask_to_end(program, &pod.argument("kubeconfig"));
            }
        }
        Ok(found)
    }

    /// Puts the manifest of the API server back, and waits until it is ready.
    ///
    /// # Errors
    /// [`Error::PodSilent`], and those of files.
    pub async fn start_api_server(&self, host: &Host) -> Result<(), Error> {
        move_file(&self.folder.join(API_SERVER), &self.manifests.join(API_SERVER))?;
        let Some((url, authority)) = host.api_url() else { return Ok(()) };
        let url = format!("{url}/readyz");
        let silent = |reason: String| Error::PodSilent { program: "the API server", reason };
        let client = checklist::client(host, &authority).map_err(|why| silent(why.to_string()))?;
        let began = Instant::now();
        loop {
            let reason = match client.get(&url).send().await {
                Ok(answer) if answer.status().is_success() => return Ok(()),
                Ok(answer) => format!("{url} answers {}", answer.status()),
                Err(error) => error.to_string(),
            };
            if began.elapsed() > PATIENCE {
                return Err(silent(reason));
            }
            sleep(POLL).await;
        }
    }
}

/// The receipt of the restore that this recovery has made already.
#[must_use]
pub fn receipt(host: &Host, journal: &Journal) -> Option<RestoreReceipt> {
    let [path, _] = receipt_paths(&host.data_dir);
    let receipt: Report<RestoreReceipt> = state::read(&path).ok()??;
    (receipt.body.plan.cluster_token == journal.token).then_some(receipt.body)
}

/// Asks the kubelet to end, where no systemd restarts it.
pub fn end_kubelet() {
    let _ = ask_to_end(KUBELET.0, KUBELET.1);
}

fn is_own(host: &Host, member: &Member) -> bool {
    member.peer_urls.iter().any(|url| host.peer_urls.split(',').any(|own| own == url))
}

/// Moves a file, unless that was done before.
fn move_file(from: &Path, to: &Path) -> Result<(), Error> {
    if from.exists() { fs::rename(from, to).map_err(file(from)) } else { Ok(()) }
}

async fn until(is_so: impl Fn() -> bool, late: impl FnOnce() -> Error) -> Result<(), Error> {
    let began = Instant::now();
    while !is_so() {
        if began.elapsed() > PATIENCE {
            return Err(late());
        }
        sleep(POLL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_is_always_in_one_of_the_two_folders() {
        let root = tempfile::tempdir().unwrap();
        let manifests = root.path().join("manifests");
        fs::create_dir(&manifests).unwrap();
        let recovery = Recovery::at(&manifests);
        assert!(recovery.host().unwrap().is_none());
        let etcd =
            "- --name=a\n- --data-dir=/no/such\n- --initial-advertise-peer-urls=http://a:1\n";
        fs::write(manifests.join(ETCD), etcd).unwrap();
        assert_eq!(recovery.journal().unwrap(), None);
        let journal = Journal {
            stopped: Vec::new(),
            began_at: DateTime::UNIX_EPOCH,
            request: None,
            inode: None,
            origin: Origin::Moment("@r7".into()),
            token: "t".into(),
            done: Done::Decided,
            before: None,
        };
        recovery.note(&journal).unwrap();
        assert_eq!(recovery.journal().unwrap(), Some(journal));
        fs::rename(manifests.join(ETCD), recovery.folder.join(ETCD)).unwrap();
        assert_eq!(recovery.host().unwrap().unwrap().name, "a");
    }
}
