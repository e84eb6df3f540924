//! The users and groups of this host, and the owners of saved files on it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;

use etcdr_repository::{HostArchive, HostDirectory, HostFile};

/// The local users or groups of a host, each as its name and its ID.
pub(crate) struct Accounts(Vec<(String, u32)>);

impl Accounts {
    pub(crate) fn users() -> Self {
        Self::parse(&fs::read_to_string("/etc/passwd").unwrap_or_default())
    }

    pub(crate) fn groups() -> Self {
        Self::parse(&fs::read_to_string("/etc/group").unwrap_or_default())
    }

    fn parse(text: &str) -> Self {
        let entry = |line: &str| {
            let mut fields = line.split(':');
            Some((fields.next()?.to_owned(), fields.nth(1)?.parse().ok()?))
        };
        Self(text.lines().filter_map(entry).collect())
    }

    /// Returns the ID of an account that is given by name or by number.
    pub(crate) fn id_of(&self, name: &str) -> Option<u32> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, id)| *id).or(name.parse().ok())
    }

    /// Returns the names by ID. Of several names for one ID, the first counts.
    fn names(self) -> BTreeMap<u32, String> {
        self.0.into_iter().rev().map(|(name, id)| (id, name)).collect()
    }
}

/// Returns this host's `files` with their directories and the names of their owners.
pub(crate) fn to_archive(files: Vec<HostFile>) -> HostArchive {
    let parents: BTreeSet<_> = files.iter().flat_map(|it| it.path.ancestors().skip(1)).collect();
    let directories =
        parents.into_iter().filter(|path| path.parent().is_some()).filter_map(|path| {
            let metadata = path.metadata().ok()?;
            let (mode, uid, gid) = (metadata.mode() & 0o777, metadata.uid(), metadata.gid());
            // A directory that anyone can write to is safe only with its sticky bit.
            let is_worth_saving = (mode, uid, gid) != (0o755, 0, 0) && mode & 0o002 == 0;
            is_worth_saving.then(|| HostDirectory { path: path.to_owned(), mode, uid, gid })
        });

    let mut archive = HostArchive::default();
    archive.directories = directories.collect();
    archive.users = Accounts::users().names();
    archive.groups = Accounts::groups().names();
    archive.files = files;
    archive
}

/// Gives the saved files and directories the IDs that their owners' names have on this host. An
/// owner without a name, or without an account here, keeps its ID.
pub(super) fn translate_owners(archive: &mut HostArchive, users: &Accounts, groups: &Accounts) {
    let translate = |id: &mut u32, names: &BTreeMap<u32, String>, local: &Accounts| {
        *id = names.get(id).and_then(|name| local.id_of(name)).unwrap_or(*id);
    };
    let files = archive.files.iter_mut().map(|it| (&mut it.uid, &mut it.gid));
    let directories = archive.directories.iter_mut().map(|it| (&mut it.uid, &mut it.gid));
    for (uid, gid) in files.chain(directories) {
        translate(uid, &archive.users, users);
        translate(gid, &archive.groups, groups);
    }
}

#[cfg(test)]
mod tests {
    use etcdr_repository::FileContent;

    use super::*;

    #[test]
    fn owners_go_by_name_if_this_host_knows_it() {
        let users = Accounts::parse("root:x:0:0::/:/bin/sh\nbroken\netcd:x:321:322::/:/bin/false");
        let groups = Accounts::parse("etcd:x:322:");
        for (saved, expected) in [(0, (0, 0)), (100, (321, 322)), (101, (101, 101)), (7, (7, 7))] {
            let mut archive = HostArchive::default();
            archive.users =
                [(0, "root"), (100, "etcd"), (101, "gone")].map(|(id, it)| (id, it.into())).into();
            archive.groups = archive.users.clone();
            let (path, content) = ("/a/key".into(), FileContent::Bytes(Vec::new()));
            archive.files = vec![HostFile { path, mode: 0o600, uid: saved, gid: saved, content }];
            archive.directories =
                vec![HostDirectory { path: "/a".into(), mode: 0o700, uid: saved, gid: saved }];

            translate_owners(&mut archive, &users, &groups);
            assert_eq!((archive.files[0].uid, archive.files[0].gid), expected);
            assert_eq!((archive.directories[0].uid, archive.directories[0].gid), expected);
        }
    }
}
