//! Checks the backups of a recovery against the public keys beside the key files.

use etcdr_backup::archive::Finder;
use etcdr_backup::lookup::Query;
use etcdr_platform::member::LocalMember;
use etcdr_repository::{SnapshotName, VerifyingRepository};
use etcdr_schemas::{NoticeKind, SnapshotId};

use super::AvailableBackups;
use crate::Error;
use crate::recover::context::Context;
use crate::recover::request::{Action, Request};

impl AvailableBackups {
    /// Sets `unverified`.
    pub(super) async fn check_signatures(&mut self, request: &Request, finder: &Finder<'_>) {
        let (wanted, chosen) = match &request.action {
            Action::RestoreBackup(name) => (name.clone(), name.clone()),
            Action::Recover => {
                let Some(first) = self.recovery_points.first() else { return };
                let Ok(name) = first.name.parse() else { return };
                (SnapshotName::now(), name)
            }
            _ => return,
        };

        self.unverified = Query::new(&chosen, false).find_unverified(finder).await;
        if let Some(unverified) = &mut self.unverified {
            unverified.signed = Query::new(&wanted, false).find_signed(finder).await;
        }
    }

    /// Replaces host files from unverified snapshots with signed ones, because a recovery writes
    /// them as root. An operator who has named unverified data also gets its files.
    pub(super) async fn prefer_signed_files(
        &mut self,
        request: &Request,
        context: &Context<'_>,
        finder: &Finder<'_>,
        verifying: &VerifyingRepository,
        snapshots: &[SnapshotId],
        host: Option<&LocalMember>,
    ) -> Result<(), Error> {
        if self.unverified.is_some() && request.action != Action::Recover {
            return Ok(());
        }

        let Finder { cluster, identities, now, .. } = *finder;
        let repository = &verifying.repository;
        let used: Vec<_> = self.saved_directories.keys().copied().collect();
        let (_, rejected) = repository.manifests(cluster, &used).await;
        let Some(rejected) = rejected.first() else { return Ok(()) };

        let (signed, _) = repository.manifests(cluster, snapshots).await;
        let signed: Vec<_> = signed.iter().map(|loaded| loaded.manifest.id).collect();
        let mut verified = self.clone();
        let finder = Finder::new(repository, cluster, identities, now);
        verified.read_host_files(request, context, &finder, &signed, host).await?;

        if verified.saved_hosts.is_empty() && verified.host_files.is_none() {
            let text = format!("no signed snapshot has host files: {}", rejected.reason);
            context.report_notice(&NoticeKind::SnapshotUnverified.with(text));
        } else {
            *self = verified;
        }
        Ok(())
    }
}
