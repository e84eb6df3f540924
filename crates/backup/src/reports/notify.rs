//! Notifies a webhook when a drill fails and when drills pass again. Each change is sent once,
//! regardless of which host runs the drills.

use bytes::Bytes;
use etcdr_schemas::report::{DrillEvent, DrillNotice, DrillReport, DrillVerdict, Named as _};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::webhook;

/// Returns the event to send for `verdict`, given the last verdict that was sent.
///
/// `last_notified` only advances after a confirmed delivery, so a lost notification is sent again.
const fn event_to_send(
    last_notified: Option<DrillVerdict>,
    verdict: DrillVerdict,
) -> Option<DrillEvent> {
    match (last_notified, verdict) {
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

fn build_drill_notification(event: DrillEvent, report: &DrillReport) -> DrillNotice {
    let description = match event {
        DrillEvent::BackupBad => "the backup failed its restore drill",
        DrillEvent::NotCarriedOut => "the restore drill could not be completed",
        DrillEvent::Recovered => "restore drills are passing again",
    };
    DrillNotice {
        event,
        text: format!("etcd cluster {}: {description}. Result: {}", report.cluster, report.summary),
        cluster: report.cluster.clone(),
        repository_id: report.repository_id.clone(),
        drill: report.summarised(),
    }
}

/// An error from notifying the webhook.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Settings(#[from] etcdr_setup::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Webhook(#[from] webhook::Error),
}

/// Sends a drill's verdict to the configured webhook if the verdict calls for a notification.
/// Returns the new value of `last_notified`.
///
/// # Errors
/// Fails if the webhook URL cannot be read or the notification cannot be delivered.
pub(crate) async fn send_drill_verdict(
    settings: &Settings,
    report: &DrillReport,
    last_notified: Option<DrillVerdict>,
    random: &(dyn Fn() -> u32 + Send + Sync),
) -> Result<Option<DrillVerdict>, Error> {
    let Some(event) = event_to_send(last_notified, report.verdict) else {
        return Ok(last_notified);
    };
    let Some(url) = settings.webhook()? else { return Ok(last_notified) };

    let notice = build_drill_notification(event, report).report();
    let json = serde_json::to_vec(&notice)?;
    let idempotency_key = report.drill.to_string();
    let retry_for = settings.config.notify.retry_for.0;
    webhook::post(&url, Bytes::from(json), &idempotency_key, retry_for, random).await?;
    Ok(Some(report.verdict))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_verdict_change_is_sent_once() {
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

        let mut last_notified = None;
        for (index, (verdict, expected)) in drills.into_iter().enumerate() {
            let actual = event_to_send(last_notified, verdict);
            assert_eq!(actual, expected, "drill {index}");
            last_notified = actual.map_or(last_notified, |_| Some(verdict));
        }
    }
}
