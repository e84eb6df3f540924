//! Users, roles and passwords. etcd gives no revision to a change of them, and no call returns the
//! passwords: only a snapshot has them. One is taken at once, or later moments would be restored
//! with the users of before.

use std::convert::Infallible;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::{Error as EngineError, buckets};
use etcdr_schemas::stream::AccountsState;
use tokio::time::{Instant, sleep};

use super::archiver::{Archiver, SeenAccounts, newest};
use crate::Error;
use crate::archive::reading::builder::WrittenMoment;
use crate::archive::reading::finder::FoundMoment;

/// How often the member is asked.
const ASK_EVERY: Duration = Duration::from_secs(10);
/// Least time between two snapshots that are taken for it.
const TAKE_EVERY: Duration = Duration::from_secs(300);

/// What is known of users and roles.
#[derive(Debug, Default)]
pub struct Accounts(Mutex<KnownAccounts>);

#[derive(Debug, Default, Clone, Copy)]
struct KnownAccounts {
    /// What the last snapshot has, as the member says it.
    saved: Option<AccountsState>,
    /// What the member has.
    now: Option<AccountsState>,
    taken: Option<Instant>,
}

impl Accounts {
    /// What is known of them.
    #[must_use]
    pub fn seen(&self) -> SeenAccounts {
        let KnownAccounts { saved, now, .. } = self.known();
        let changed = now.filter(|_| saved.is_some() && saved != now);
        SeenAccounts { saved, changed }
    }

    fn known(&self) -> KnownAccounts {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, known: KnownAccounts) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = known;
    }

    /// Takes a snapshot after each change, until it is dropped. The heads of segments say what the
    /// last one has: also while no agent runs, users can change.
    pub async fn follow(&self, with: &Archiver<'_>) -> Infallible {
        loop {
            match self.look(with).await {
                Ok(()) => {}
                Err(error) => tracing::debug!(%error, "cannot check users and roles for changes"),
            }
            sleep(ASK_EVERY).await;
        }
    }

    async fn look(&self, with: &Archiver<'_>) -> Result<(), Error> {
        let (client, status) = with.connect(None).await?;
        let (enabled, revision) = client.auth_revision().await?;
        let now = Some(AccountsState { enabled, revision });
        let mut known = KnownAccounts { now, ..self.known() };
        self.set(known);
        if known.saved == now {
            return Ok(());
        }
        // Of several agents, the one that writes the archive takes the snapshot.
        if known.saved.is_none() || (with.rank)() > 0 {
            let repository = with.settings.open().await?;
            let cluster = &with.settings.config.cluster;
            let recorded = match newest(repository.histories(cluster).await?, &status) {
                Some(history) => repository.segments(cluster, history).await?.pop(),
                None => None,
            };
            let recorded = match recorded {
                Some(newest) => repository.segment_head(&newest).await?.accounts,
                None => None,
            };
            known.saved = recorded.or(known.saved).or(now);
            self.set(known);
        }
        let may = known.taken.is_none_or(|taken| taken.elapsed() >= TAKE_EVERY);
        if known.saved != now && may && (with.rank)() == 0 {
            tracing::info!("users or roles changed; taking a snapshot to save them");
            match (with.take_base)().await {
                Ok(_) => self.set(KnownAccounts { saved: now, now, taken: Some(Instant::now()) }),
                Err(error) => {
                    tracing::warn!(error, "cannot take a snapshot of the changed users and roles");
                }
            }
        }
        Ok(())
    }
}

/// Says where a moment had other users and roles than its database, which has those of the snapshot
/// before it.
///
/// # Errors
/// When the database cannot be read.
pub fn older_accounts(
    moment: &FoundMoment,
    written: &WrittenMoment,
) -> Result<Option<String>, EngineError> {
    let changed = moment.segments.last().and_then(|(_, head)| head.changed_accounts);
    let Some(AccountsState { enabled, revision }) = changed else { return Ok(None) };
    let db = Db::open(LocalFile::open(&written.path())?)?;
    let Some(bucket) = db.bucket(buckets::AUTH)? else { return Ok(None) };
    let there = db.get(&bucket, buckets::auth::REVISION)?;
    let there = there.and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
    Ok((there.unwrap_or_default() < revision).then(|| {
        let auth = if enabled { "enabled" } else { "disabled" };
        format!(
            "users, roles or passwords changed after snapshot {}. The change archive does not \
             record such changes, so the snapshot's users, roles and authentication setting are \
             used. Authentication was {auth} at this recovery point. Review the accounts before \
             clients connect",
            moment.base
        )
    }))
}
