//! Detects a change to the recipients that has no effect on this host.

use etcdr_schemas::report::KeyChangeReport;
use etcdr_schemas::{Notice, NoticeKind};
use etcdr_setup::settings::Settings;

/// Returns a warning if this host's configuration overrides the new recipients, or if its local
/// state could not record them.
#[must_use]
pub fn change_warning(settings: &Settings, report: &KeyChangeReport) -> Option<Notice> {
    if !settings.config.repository.recipients.is_empty() {
        return Some(NoticeKind::KeysConfiguredRecipients.with(
            "repository.recipients in this host's configuration overrides etcdr.json: update that \
             setting too",
        ));
    }

    (!report.dry_run && !report.accepted_here).then(|| {
        NoticeKind::KeysChangeNotSaved.with(
            "cannot record the recipients because this host has no state directory: set \
             agent.state_dir or repository.recipients",
        )
    })
}
