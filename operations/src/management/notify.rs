//! Tells a webhook when a drill fails, and when one succeeds again: once for each change, whoever
//! runs the drills.

use bytes::Bytes;
use etcdr_schemas::report::{DrillEvent, DrillNotice, DrillReport, DrillVerdict, Named as _};

use crate::setup::settings::{self, Settings};
use crate::support::webhook;

/// What there is to tell, when `told` is what was told last. What is not yet known to have been
/// told is told again: a message that did not arrive helps nobody.
const fn event(told: Option<DrillVerdict>, verdict: DrillVerdict) -> Option<DrillEvent> {
    match (told, verdict) {
        (Some(DrillVerdict::BackupBad), DrillVerdict::BackupBad)
        | (Some(DrillVerdict::NotCarriedOut), DrillVerdict::NotCarriedOut) => None,
        (_, DrillVerdict::BackupBad) => Some(DrillEvent::BackupBad),
        (_, DrillVerdict::NotCarriedOut) => Some(DrillEvent::NotCarriedOut),
        (Some(DrillVerdict::BackupBad | DrillVerdict::NotCarriedOut), _) => {
            Some(DrillEvent::Recovered)
        }
        _ => None,
    }
}

fn notice(event: DrillEvent, report: &DrillReport) -> DrillNotice {
    let what = match event {
        DrillEvent::BackupBad => "the backup failed its restore drill",
        DrillEvent::NotCarriedOut => "the restore drill could not be completed",
        DrillEvent::Recovered => "restore drills are passing again",
    };
    DrillNotice {
        event,
        text: format!("etcd cluster {}: {what}. Result: {}", report.cluster, report.summary),
        cluster: report.cluster.clone(),
        repository_id: report.repository_id.clone(),
        drill: report.summarised(),
    }
}

/// Why the webhook was not told.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Settings(#[from] settings::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Webhook(#[from] webhook::Error),
}

/// Tells the webhook of the configuration what is to be told of this drill. Gives what was told
/// last from now on.
///
/// # Errors
/// Why it could not be told.
pub(crate) async fn tell(
    settings: &Settings,
    report: &DrillReport,
    told: Option<DrillVerdict>,
    random: &(dyn Fn() -> u32 + Send + Sync),
) -> Result<Option<DrillVerdict>, Error> {
    let Some(event) = event(told, report.verdict) else { return Ok(told) };
    let Some(url) = settings.webhook()? else { return Ok(told) };
    let notice = notice(event, report).report();
    let json = serde_json::to_vec(&notice)?;
    let (key, retry_for) = (report.drill.to_string(), settings.config.notify.retry_for.0);
    webhook::post(&url, Bytes::from(json), &key, retry_for, random).await?;
    Ok(Some(report.verdict))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_is_told_once() {
        use DrillVerdict::{BackupBad, NotCarriedOut, Proven, ProvenWithWarnings};
        let drills = [
            (Proven, None),
            (NotCarriedOut, Some(DrillEvent::NotCarriedOut)),
            (NotCarriedOut, None),
            (BackupBad, Some(DrillEvent::BackupBad)),
            (BackupBad, None),
            (ProvenWithWarnings, Some(DrillEvent::Recovered)),
            (Proven, None),
            (BackupBad, Some(DrillEvent::BackupBad)),
            (NotCarriedOut, Some(DrillEvent::NotCarriedOut)),
        ];
        let mut told = None;
        for (at, (verdict, expected)) in drills.into_iter().enumerate() {
            let found = event(told, verdict);
            assert_eq!(found, expected, "drill {at}");
            told = found.map_or(told, |_| Some(verdict));
        }
    }
}
