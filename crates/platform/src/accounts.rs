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
        let mut accounts = Vec::new();
        for line in text.lines() {
            let fields: Vec<_> = line.split(':').collect();
            if let [name, _password, id, ..] = fields[..]
                && let Ok(id) = id.parse()
            {
                accounts.push((name.to_owned(), id));
            }
        }
        Self(accounts)
    }

    /// Returns the ID of an account that is given by name or by number.
    pub(crate) fn id_of(&self, name: &str) -> Option<u32> {
        match self.0.iter().find(|(known, _)| known == name) {
            Some((_, id)) => Some(*id),
            None => name.parse().ok(),
        }
    }

    /// Returns the ID on this host of an owner that another host had among its `saved_names`.
    fn local_id(&self, saved_id: u32, saved_names: &BTreeMap<u32, String>) -> u32 {
        let Some(name) = saved_names.get(&saved_id) else { return saved_id };
        self.id_of(name).unwrap_or(saved_id)
    }

    /// Returns the names by ID. Of several names for one ID, the first counts.
    fn names(self) -> BTreeMap<u32, String> {
        self.0.into_iter().rev().map(|(name, id)| (id, name)).collect()
    }
}

/// Returns this host's `files` with their directories and the names of their owners.
pub fn to_archive(files: Vec<HostFile>) -> HostArchive {
    let parents: BTreeSet<_> =
        files.iter().flat_map(|file| file.path.ancestors().skip(1)).collect();

    let mut directories = Vec::new();
    for path in parents {
        let is_root = path.parent().is_none();
        if is_root {
            continue;
        }
        let Ok(metadata) = path.metadata() else { continue };
        let mode = metadata.mode() & 0o777;
        let (uid, gid) = (metadata.uid(), metadata.gid());

        let is_default = mode == 0o755 && uid == 0 && gid == 0;
        // A directory that anyone can write to is safe only with its sticky bit.
        let is_world_writable = mode & 0o002 != 0;
        if !is_default && !is_world_writable {
            directories.push(HostDirectory { path: path.to_owned(), mode, uid, gid });
        }
    }

    let users = Accounts::users().names();
    let groups = Accounts::groups().names();
    HostArchive { files, directories, users, groups }
}

/// Gives the saved files and directories the IDs that their owners' names have on this host. An
/// owner without a name, or without an account here, keeps its ID.
pub(super) fn translate_owners(archive: &mut HostArchive, users: &Accounts, groups: &Accounts) {
    for file in &mut archive.files {
        file.uid = users.local_id(file.uid, &archive.users);
        file.gid = groups.local_id(file.gid, &archive.groups);
    }
    for directory in &mut archive.directories {
        directory.uid = users.local_id(directory.uid, &archive.users);
        directory.gid = groups.local_id(directory.gid, &archive.groups);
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
