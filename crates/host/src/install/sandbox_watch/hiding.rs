//! Hides an unusable share from the agent's sandbox, so that the agent starts and spools changes.
//!
//! systemd cannot bind a path on a failing mount or automount. And the agent would mistake an old
//! repository beneath a mount point for the one on the share.

use std::path::Path;

use etcdr_platform::program::run_program;
use etcdr_repository::layout::REPOSITORY;
use etcdr_setup::support::text_file::read_text;

use super::mounts::MountTable;
use super::target::{Binding, BoundPath, Target};
use crate::install::changes::{FileKind, PlannedFile, remove_if_present};
use crate::install::paths::{HIDING_DROP_IN_PATH, STATE_DIR};
use crate::install::units::{AGENT_UNIT, unit_word};

/// Makes the next start of the agent hide the unusable shares in `view`, and no others.
pub(super) async fn hide_unusable_shares(
    view: &[(BoundPath, Target)],
    mounts: &MountTable,
) -> Result<(), String> {
    let mut directives = String::new();
    for (BoundPath { path, .. }, target) in view.iter().filter(|(bound, _)| is_storage(bound)) {
        let may_have_repository =
            || mounts.access(path, |path| path.join(REPOSITORY).try_exists()).unwrap_or(true);
        let Some(point) = find_unusable_mount(target, may_have_repository) else { continue };
        tracing::warn!(
            "the agent spools changes until {} is mounted and responds",
            point.display()
        );

        // systemd drops the other directives for an inaccessible path. In the empty file system,
        // the agent then finds a missing repository rather than a denied one.
        let word = |prefix, path| unit_word(prefix, path).map_err(|error| error.to_string());
        directives += &format!("InaccessiblePaths={}\n", word("-", path)?);
        if !Path::new(STATE_DIR).starts_with(point) {
            directives += &format!("TemporaryFileSystem={}:ro\n", word("", point)?);
        }
    }
    load_drop_in((!directives.is_empty()).then(|| format!("[Service]\n{directives}"))).await
}

fn is_storage(bound: &BoundPath) -> bool {
    bound.binding == Binding::Writable && bound.path != Path::new(STATE_DIR)
}

/// Returns the mount point to hide. An empty one is harmless, and not worth a reload of systemd.
fn find_unusable_mount(target: &Target, may_have_repository: impl Fn() -> bool) -> Option<&Path> {
    match target {
        Target::Unmounted(mount) if mount.is_automount || may_have_repository() => {
            Some(&mount.point)
        }
        Target::Failing(point) => Some(point),
        _ => None,
    }
}

/// Writes or removes the drop-in, and reloads systemd unless it has that state already.
async fn load_drop_in(text: Option<String>) -> Result<(), String> {
    let path = Path::new(HIDING_DROP_IN_PATH);
    let loaded = run_program("systemctl", &["show", "--property=DropInPaths", AGENT_UNIT]).await;
    let is_loaded = loaded.is_ok_and(|paths| paths.contains(HIDING_DROP_IN_PATH));
    if is_loaded == text.is_some() && read_text(path).ok() == text {
        return Ok(());
    }

    let written = match text {
        Some(text) => PlannedFile::new(path, FileKind::Text, text).write((0, 0)),
        None => remove_if_present(path),
    };
    written.map_err(|error| format!("cannot update {HIDING_DROP_IN_PATH}: {error}"))?;
    run_program("systemctl", &["daemon-reload"]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::super::mounts::MissingMount;
    use super::*;

    #[test]
    fn share_is_hidden_only_if_it_would_stop_or_mislead_the_agent() {
        let unmounted =
            |is_automount| Target::Unmounted(MissingMount { point: "/a".into(), is_automount });
        // `None` stands for a path that must not be accessed.
        for (target, has_repository, is_hidden) in [
            (unmounted(false), Some(false), false),
            (unmounted(false), Some(true), true),
            (unmounted(true), None, true),
            (Target::Failing("/a".into()), None, true),
            (Target::Unreadable, None, false),
            (Target::Absent, None, false),
        ] {
            let point = find_unusable_mount(&target, || has_repository.unwrap());
            assert_eq!(point.is_some(), is_hidden, "{target:?}");
        }
    }
}
