//! Checks that root and the services' user can both use a repository in a directory.
//!
//! The files are private, and a file server can map either user to another one. So each of them
//! creates a temporary file, whose owner shows the result.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use etcdr_platform::program::run_program;
use etcdr_platform::systemd::units::missing_mount;
use etcdr_repository::Location;
use etcdr_repository::layout::REPOSITORY;
use etcdr_schemas::ExitCode;
use etcdr_setup::support::wait::Event;

use super::Context;
use super::changes::Owner;
use super::error::{failure, refusal};
use super::user::{self, USER};
use crate::Error;

/// Reads the file `$0` if it exists, and prints the owner of a new file.
const TEST_SCRIPT: &str = r#"[ ! -e "$0" ] || cat "$0" >/dev/null
    file=$(mktemp .etcdr-test-XXXXXXXX); stat -c %u "$file"; rm "$file""#;
/// An ID that is assigned to no one, and stands for a user that does not exist yet.
const UNASSIGNED_UID: u32 = 65533;
const NOBODY: Owner = (65534, 65534);
const SYSTEM_UIDS: std::ops::Range<u32> = 100..1000;

/// The results of the tests in the repository's directory, or in the parent of a missing one.
#[derive(Debug)]
struct Facts {
    directory: PathBuf,
    content: Content,
    owner: Owner,
    /// The owners of the files that root and the service create, or `None` if access is denied.
    root_writes_as: Option<u32>,
    service_writes_as: Option<u32>,
    has_user: bool,
    /// The ID that the user must be created with, to own a repository from another machine.
    required_uid: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    MissingDirectory,
    NoRepository,
    /// This includes a directory that cannot be searched.
    Repository,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Problem {
    RootDenied,
    /// Root's files get this owner, and the service's do not.
    RootSquashed(u32),
    ServiceDenied,
}

/// Refuses a directory that is not mounted, or that one of the two users cannot use. Returns the ID
/// that the services' user must be created with, if any.
pub(super) async fn check(
    location: &Location,
    context: &Context<'_>,
) -> Result<Option<u32>, Error> {
    let Some(directory) = location.directory_path() else { return Ok(None) };
    if let Some(point) = missing_mount([directory].into_iter()) {
        let reason = format!("{} is not mounted", point.display());
        let next = "Mount its disk or share, or remove it from /etc/fstab and the mount units.";
        return Err(refusal(ExitCode::RepositoryMissing, reason, next));
    }

    match Facts::read(directory).await {
        Ok(facts) => facts.problem().map_or(Ok(facts.required_uid), |problem| {
            Err(refusal(ExitCode::Failed, facts.describe(problem), facts.advise(problem)))
        }),
        // The later checks have the advice for a full, missing or read-only disk.
        Err(cause) => {
            let text = format!("Access to {} cannot be tested yet: {cause}", directory.display());
            (context.on_event)(Event::Info(&text));
            Ok(None)
        }
    }
}

/// Gives a repository that root has just created to the services' user.
pub(super) async fn hand_over(location: &Location, (uid, gid): Owner) -> Result<(), Error> {
    let Some(directory) = location.directory_path() else { return Ok(()) };
    if directory.join(REPOSITORY).metadata()?.uid() == 0 {
        let owner = format!("{uid}:{gid}");
        // The dot follows a link to the directory.
        let directory = format!("{}/.", directory.display());
        let arguments = ["-hR", "--from=0", "--", &owner, &directory];
        run_program("chown", &arguments).await.map_err(failure)?;
    }
    Ok(())
}

impl Facts {
    async fn read(repository: &Path) -> Result<Self, String> {
        let is_missing = |path: &Path| matches!(path.try_exists(), Ok(false));
        let info_file = repository.join(REPOSITORY);
        let (directory, content) = if is_missing(repository) {
            (repository.parent().unwrap_or(repository), Content::MissingDirectory)
        } else if is_missing(&info_file) {
            (repository, Content::NoRepository)
        } else {
            (repository, Content::Repository)
        };
        let nearest = info_file.ancestors().find_map(|path| path.metadata().ok());
        let owner = nearest.map_or((0, 0), |it| (it.uid(), it.gid()));

        let as_uid = |uid| format!("setpriv --reuid={uid} --regid={UNASSIGNED_UID} --clear-groups");
        let user = user::look_up(USER).await.ok();
        let as_service = user.map_or(as_uid(UNASSIGNED_UID), |(uid, gid)| {
            format!("setpriv --reuid={uid} --regid={gid} --init-groups")
        });
        let mut facts = Self {
            root_writes_as: test_access(directory, "").await?,
            service_writes_as: test_access(directory, &as_service).await?,
            directory: directory.to_owned(),
            has_user: user.is_some(),
            required_uid: None,
            content,
            owner,
        };

        let (uid, _) = owner;
        if facts.problem().is_some()
            && !facts.has_user
            && SYSTEM_UIDS.contains(&uid)
            && user::look_up(&uid.to_string()).await.is_err()
        {
            facts.service_writes_as = test_access(directory, &as_uid(uid)).await?;
            facts.required_uid = Some(uid);
        }
        Ok(facts)
    }

    fn problem(&self) -> Option<Problem> {
        let is_handed_over = match self.content {
            Content::MissingDirectory => true,
            Content::NoRepository => self.owner.0 == 0,
            Content::Repository => false,
        };
        match (self.root_writes_as, self.service_writes_as) {
            (None, _) => Some(Problem::RootDenied),
            (Some(0), None) if !is_handed_over => Some(Problem::ServiceDenied),
            (Some(0), _) => None,
            (Some(root), service) => (service != Some(root)).then_some(Problem::RootSquashed(root)),
        }
    }

    fn describe(&self, problem: Problem) -> String {
        let result = match problem {
            Problem::RootDenied => "root is denied access, as on NFS with root_squash".to_owned(),
            Problem::RootSquashed(uid) => format!(
                "root writes there as user ID {uid}, as on NFS with root_squash, so root and the \
                 user {USER} cannot read each other's files"
            ),
            Problem::ServiceDenied => format!("the user {USER} is denied access"),
        };
        format!("{} belongs to user ID {}, and {result}", self.directory.display(), self.owner.0)
    }

    fn advise(&self, problem: Problem) -> String {
        let is_roots = self.owner.0 == 0;
        let (uid, gid) = if is_roots { NOBODY } else { self.owner };
        let flag = if self.content == Content::Repository { "-R " } else { "" };
        let chown = format!("run `chown {flag}{uid}:{gid}` on this directory, ");
        let export = format!(
            "On the file server, {}export the share to the hosts that run etcdr with \
             `rw,all_squash,anonuid={uid},anongid={gid}`, and run `exportfs -ra`. See \
             docs/how-to/back-up-to-a-share.md.",
            if is_roots { &chown } else { "" }
        );
        if problem != Problem::ServiceDenied {
            return export;
        }

        let add_user = format!("useradd --system --user-group {USER} && ");
        format!(
            "If only this host uses the directory, run `{}chown {flag}{USER}: '{}/'`. A share \
             needs one user for all hosts instead. {export}",
            if self.has_user { "" } else { &add_user },
            self.directory.to_string_lossy().replace('\'', r"'\''")
        )
    }
}

/// Runs [`TEST_SCRIPT`] through the command `switch_user`, and returns `None` if access is denied.
/// Root enters the directory first, as it does when it binds the directory into a sandbox.
async fn test_access(directory: &Path, switch_user: &str) -> Result<Option<u32>, String> {
    let directory = directory.to_string_lossy();
    let mut arguments = vec!["LC_ALL=C", "env", "--chdir", &directory];
    arguments.extend(switch_user.split_whitespace());
    arguments.extend(["sh", "-ec", TEST_SCRIPT, REPOSITORY]);

    match run_program("env", &arguments).await {
        Ok(output) => output.trim().parse().map(Some).map_err(|_| output),
        Err(reason) if reason.ends_with("Permission denied") => Ok(None),
        Err(reason) => Err(reason.rsplit(": ").next().unwrap_or_default().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::Content::*;
    use super::Problem::*;
    use super::*;

    #[test]
    fn both_users_must_be_able_to_use_the_same_files() {
        // The content, its owner, the owners of root's and the service's files, and the problem.
        let cases = [
            (MissingDirectory, 1000, Some(0), None, None),
            (NoRepository, 0, Some(0), None, None),
            (NoRepository, 1000, Some(0), None, Some(ServiceDenied)),
            (Repository, 0, Some(0), None, Some(ServiceDenied)),
            (Repository, 999, Some(0), Some(999), None),
            (Repository, 998, Some(0), None, Some(ServiceDenied)),
            (MissingDirectory, 0, None, None, Some(RootDenied)),
            (MissingDirectory, 0, Some(65534), Some(999), Some(RootSquashed(65534))),
            (Repository, 65534, Some(65534), None, Some(RootSquashed(65534))),
            (Repository, 999, None, Some(999), Some(RootDenied)),
            (Repository, 2000, Some(2000), Some(2000), None),
        ];
        for (content, uid, root_writes_as, service_writes_as, expected) in cases {
            let facts = Facts {
                directory: "/share".into(),
                content,
                owner: (uid, uid),
                root_writes_as,
                service_writes_as,
                has_user: true,
                required_uid: None,
            };
            assert_eq!(facts.problem(), expected, "{facts:?}");
            let option = format!("anonuid={},", if uid == 0 { NOBODY.0 } else { uid });
            assert!(expected.is_none_or(|it| facts.advise(it).contains(&option)), "{facts:?}");
        }
    }
}
