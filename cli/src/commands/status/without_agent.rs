//! What can be said where no agent answers, as at night when the cluster is dead: what a restore
//! would bring back, and the key that it needs.

use etcdr_agent::pages::format::{moment, relative};
use etcdr_repository::SnapshotName;
use etcdr_schemas::manifest::Encryption;
use etcdr_schemas::{Notice, NoticeKind, Subcommand, message};

use crate::commands::timeline::periods;
use crate::context;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{Lookup, MomentFlags};

/// Asks the repository itself.
pub(super) async fn notes(global: &Global) -> Result<Vec<Notice>> {
    let selected = Lookup::new(global, MomentFlags::default()).select(&SnapshotName::now()).await?;
    let global = &selected.global;
    let (repository, cluster, now) = (global.open().await?, &global.cluster, context::now());
    let (periods, snapshots) = periods(global, &repository).await?;
    let Some(until) = periods.last().map(|last| last.to) else {
        return Ok(vec![
            NoticeKind::StatusNoRecoveryPoint
                .with(format!("nothing of cluster {cluster} can be restored")),
        ]);
    };
    let (place, at) = (repository.location(), moment(until));
    let mut notes = vec![NoticeKind::StatusLatestRecoveryPoint.with(message![
        format!("{place} has cluster {cluster} up to {at}, {}: ", relative(until, now)),
        Subcommand::Restore.args(["now"]),
        " brings that back"
    ])];
    if let Some(newest) = snapshots.first() {
        let image = repository.manifest(cluster, &newest.id).await?.manifest.image;
        if let Some(Encryption::Age { recipients }) = image.codec.encryption {
            notes.extend(key(&recipients).map(|text| NoticeKind::StatusIdentityNeeded.with(text)));
        }
    }
    Ok(notes)
}

/// Whose identity a restore needs. Recipients are public, and stand at the head of the identity's
/// file, too.
pub(super) fn key(recipients: &[String]) -> Option<String> {
    let names = recipients.join(" or ");
    let text = || format!("a restore needs the identity of {names}: --identity FILE");
    (!recipients.is_empty()).then(text)
}
