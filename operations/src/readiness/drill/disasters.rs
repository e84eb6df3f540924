//! The cluster is gone, and something else is not as it was: another etcd, a damaged image, a lost
//! key, a lost configuration.

use std::collections::BTreeMap;

use etcdr_node::{EtcdBinary, LocalCluster};
use etcdr_repository::{Identities, keys};
use etcdr_schemas::config::Config;
use etcdr_schemas::{ExitCode, TargetVersion};

use super::abort::{Abort, Blame};
use super::defects::Defect;
use super::names;
use super::rehearsal::Rehearsal;
use crate::setup::alias;
use crate::setup::settings::Settings;
use crate::setup::write_condition::By;

/// The key that is written before an upgrade.
const KEY: &str = "/etcdr/drill";
const NAMED: &str = "detection of the corrupt snapshot data";
const REFUSED: &str = "detection of the missing decryption key before any download";

impl Rehearsal<'_> {
    /// The snapshot goes into the next older etcd minor that is there.
    pub(super) async fn old_version(&mut self) -> Result<(), Abort> {
        let was = self.saved_minor().await?;
        let older = self.binaries.iter().map(|binary| binary.version().minor);
        let older = older.filter(|minor| *minor < was).max();
        self.minor = Some(self.target(older, &format!("an etcd version older than 3.{was}"))?);
        self.latest().await
    }

    /// The snapshot is restored, and the cluster upgraded member by member.
    pub(super) async fn new_version(&mut self) -> Result<(), Abort> {
        let was = self.saved_minor().await?;
        let newer = self.binaries.iter().map(|binary| binary.version().minor);
        let newer = newer.filter(|minor| *minor > was).min();
        let want = format!("an etcd version newer than 3.{was}");
        let newer = self.target(newer, &want)?.minor();
        let restored = self.restore().await?;
        let mut cluster = self.boot(&restored).await?;
        let binary = self.binaries.iter().filter(|binary| binary.version().minor == newer);
        let binary = binary.max_by_key(|binary| binary.version()).cloned();
        let binary = binary.unwrap_or_else(|| restored.binary.clone());
        let upgraded = self.upgrade(&mut cluster, &binary).await;
        let want = format!("all members on {} with unchanged data", binary.version());
        let (good, found) = upgraded.map_err(|error| Abort::of(names::UPGRADE, &*want, &error))?;
        self.checks.holds(names::UPGRADE, good, want, found);
        let _ = cluster.stop().await;
        Ok(())
    }

    async fn upgrade(
        &self,
        cluster: &mut LocalCluster,
        binary: &EtcdBinary,
    ) -> Result<(bool, String), etcdr_node::Error> {
        let client = cluster.client(0).await?;
        // Old versions hash no revision up to which everything is compacted.
        client.writer().put(KEY, "before the upgrade", 0).await?;
        let before = client.hash_kv(None).await?;
        cluster.use_binary(binary);
        let count = cluster.endpoints().len();
        let mut found = Vec::new();
        for index in 0..count {
            if !(self.breaks(Defect::NotUpgraded) && index + 1 == count) {
                cluster.stop_member(index).await?;
                cluster.start_member(index).await?;
            }
            let client = cluster.client(index).await?;
            let hash = client.hash_kv(Some(before.revision)).await?.hash;
            let version = client.status().await?.version;
            found.push((version, hash == before.hash));
        }
        let good = found.iter().all(|(version, same)| {
            *same && version.parse().is_ok_and(|version| binary.version() == version)
        });
        let text = |(version, same): &(String, bool)| {
            format!("{version}{}", if *same { "" } else { " with different data" })
        };
        Ok((good, found.iter().map(text).collect::<Vec<_>>().join(", ")))
    }

    /// The store gives the newest image with a wrong byte.
    pub(super) async fn corrupt_latest(&mut self) -> Result<(), Abort> {
        let (manifest, _) = self.open(None).await?;
        let sound = self.repository.clone();
        if !self.breaks(Defect::ImageSound) {
            self.repository = sound.clone().with_damaged_image(&manifest.image);
        }
        match self.restore_one(None).await {
            Err(abort) if abort.blame == Blame::Backup => {
                self.checks.holds(names::DAMAGE, true, NAMED, abort.found);
            }
            Err(other) => return Err(other),
            Ok(_) => {
                self.checks.holds(names::DAMAGE, false, NAMED, "a restore that succeeded anyway");
                return Ok(());
            }
        }
        if !self.request.fallback {
            return Ok(());
        }
        let Some(before) = self.before(&manifest.id).await? else {
            let next = "Take another snapshot and run the drill again.";
            let found = "no earlier snapshot";
            return Err(Abort::surroundings(
                names::OPENED,
                "an earlier snapshot to fall back to",
                found,
                next,
            ));
        };
        self.steps.restart();
        let restored = self.restore_one(Some(before)).await?;
        self.start_and_prove(&restored).await
    }

    /// None of the identities at hand opens the newest image.
    pub(super) async fn lost_key(&mut self) -> Result<(), Abort> {
        if !self.breaks(Defect::KeyAtHand) {
            let other = keys::generate();
            let other = Identities::parse(&other.identity_file, "the drill's generated key");
            self.identities = other.map_err(|error| Abort::of(names::KEY, REFUSED, &error))?;
        }
        match self.open(None).await {
            Err(abort) if abort.code == ExitCode::Key => {
                self.checks.holds(names::KEY, true, REFUSED, abort.found);
                Ok(())
            }
            Err(other) => Err(other),
            Ok((manifest, _)) if manifest.image.codec.encryption.is_none() => {
                let found = "an unencrypted snapshot, which needs no decryption key";
                Err(Abort::surroundings(names::KEY, REFUSED, found, ""))
            }
            Ok(_) => {
                self.checks.holds(
                    names::KEY,
                    false,
                    REFUSED,
                    "a snapshot that was decrypted anyway",
                );
                Ok(())
            }
        }
    }

    /// Of the configuration only the repository's URL, the keys and the name of the cluster are
    /// left, and of the environment what reaches the store.
    pub(super) async fn lost_config(&mut self) -> Result<(), Abort> {
        let known = &self.settings.config;
        let mut config = Config::default();
        config.repository.url.clone_from(&known.repository.url);
        config.restore.identities.clone_from(&known.restore.identities);
        let variables: BTreeMap<_, _> = self.settings.variables.clone();
        let mut settings = Settings { config, variables, ..Settings::default() };
        // Without these a store is not reached, whoever remembers its URL.
        let repository = &known.repository;
        settings.config.repository.credentials_file.clone_from(&repository.credentials_file);
        settings.config.repository.cacert.clone_from(&repository.cacert);
        let want = "access to the repository without the configuration file";
        let opened =
            settings.open().await.map_err(|error| Abort::of(names::OPENED, want, &error))?;
        self.repository = opened;
        let identities = known.restore.identities.iter();
        let identities: String = identities.map(|file| format!(" --identity {file}")).collect();
        self.seen.commands.push(format!(
            "etcdr restore latest --config /dev/null --repository {} --cluster {}{identities} \
             --all-members DIR --initial-cluster NAME=PEER_URL,…",
            repository.url, self.request.cluster
        ));
        self.latest().await
    }

    /// The repository is gone: the first other one that answers gives its copy.
    pub(super) async fn store_loss(&mut self) -> Result<(), Abort> {
        let want = "a copy in a secondary repository";
        let next =
            "Configure a secondary repository under `repositories` and copy snapshots to it.";
        let found = "no secondary repository in the configuration";
        let mut abort = Abort::surroundings(names::OPENED, want, found, next);
        let (instance, now) = (format!("{:016x}", self.caller.nonce), (self.caller.clock)());
        let by = By { instance: &instance, agent: "a drill" };
        for copy in self.settings.config.copies() {
            let opened = alias::open_target(self.settings, &copy.name, by, now);
            match opened.await {
                Ok(repository) => {
                    self.repository = repository;
                    let command = format!("etcdr restore latest --repository {}", copy.name);
                    self.seen.commands.push(command);
                    return self.latest().await;
                }
                Err(error) => abort = Abort::of(names::OPENED, want, &error),
            }
        }
        Err(abort)
    }

    async fn saved_minor(&mut self) -> Result<u16, Abort> {
        let (manifest, _) = self.open(None).await?;
        let version = manifest.source.server_version.as_deref().and_then(|text| text.parse().ok());
        let version: Option<etcdr_schemas::EtcdVersion> = version;
        Ok(version.map_or_else(
            || self.binaries.iter().map(|binary| binary.version().minor).max().unwrap_or(0),
            |version| version.minor,
        ))
    }

    fn target(&self, minor: Option<u16>, want: &str) -> Result<TargetVersion, Abort> {
        let known = TargetVersion::ALL.into_iter();
        let found = minor.and_then(|minor| known.clone().find(|known| known.minor() == minor));
        found.ok_or_else(|| {
            let there: Vec<_> =
                self.binaries.iter().map(|binary| binary.version().to_string()).collect();
            let next =
                "Use --etcd-bin-dir DIR to specify a directory that contains that version of etcd.";
            Abort::surroundings(names::BINARY, want, format!("only {}", there.join(", ")), next)
        })
    }
}
