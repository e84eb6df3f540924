//! Decides whether a command prints internal details and routine notes.
//!
//! By default, a command prints its result, its warnings and the next step. `--wide` adds the
//! details. JSON and YAML output also enable them, because some notes appear only on stderr.

use std::sync::atomic::{AtomicBool, Ordering};

use etcdr_schemas::{Notice, NoticeKind};

/// The notes that need no action or that repeat the result. Do not add notes about safety.
const ROUTINE_NOTICE_KINDS: [NoticeKind; 11] = [
    NoticeKind::ExternalResolved,
    NoticeKind::PitrChecksumsVerified,
    NoticeKind::PitrHashVerified,
    NoticeKind::PitrLeaseEnded,
    NoticeKind::PitrNextChange,
    NoticeKind::PitrResolved,
    NoticeKind::RestoreAttributesKept,
    NoticeKind::RestoreBuildTime,
    NoticeKind::RestoreHashChanges,
    NoticeKind::RestoreMemberInferred,
    // The `next:` line of a restore mentions the owner instead.
    NoticeKind::RestoreOwner,
];

static SHOW_DETAILS: AtomicBool = AtomicBool::new(false);

/// Turns the details on for the rest of the process.
pub(crate) fn enable() {
    SHOW_DETAILS.store(true, Ordering::Relaxed);
}

/// Returns `true` if internal details and routine notes are printed.
pub(crate) fn are_enabled() -> bool {
    SHOW_DETAILS.load(Ordering::Relaxed)
}

/// Returns `true` if `notice` is omitted from the output. Warnings are never omitted.
pub(crate) fn should_hide_notice(notice: &Notice) -> bool {
    !are_enabled()
        && !notice.is_warning()
        && ROUTINE_NOTICE_KINDS.iter().any(|kind| notice.is(*kind))
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::NoticeLevel;

    use super::*;

    #[test]
    fn only_routine_notes_are_hidden() {
        assert!(should_hide_notice(&NoticeKind::RestoreBuildTime.with("")));

        let safety_notes = [
            NoticeKind::PitrBaseUnproved,
            NoticeKind::PitrNextChangeLate,
            NoticeKind::PitrNotArchived,
            NoticeKind::RestoreHashCheckSkipped,
            NoticeKind::RestoreLaterChanges,
            NoticeKind::RestoreRawDatabase,
            NoticeKind::RestoreRevisionBelowReplaced,
            NoticeKind::RestoreRevisionNotBumped,
            NoticeKind::RestoreWalInside,
            NoticeKind::RestoreWalMoved,
        ];
        for kind in safety_notes {
            assert!(!should_hide_notice(&kind.with("")), "{kind:?}");
        }
        for kind in NoticeKind::ALL {
            assert!(
                !should_hide_notice(&Notice { level: NoticeLevel::Warning, ..kind.with("") }),
                "{kind:?}"
            );
        }
    }
}
