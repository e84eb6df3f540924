//! Translates the paths that a process sees into those of the host, without side effects.

use std::path::{Component, Path, PathBuf};

use crate::mountinfo::Mount;

/// The number of symbolic links that Linux follows in one path.
const MAX_LINKS: usize = 40;

/// Follows the symbolic links in an absolute `path`, as a process does that cannot leave its root.
/// `read_link` gets paths within that root.
pub(crate) fn resolve_in_root(
    path: &Path,
    read_link: impl Fn(&Path) -> Option<PathBuf>,
) -> Option<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..=MAX_LINKS {
        let mut walked = PathBuf::from("/");
        let mut rest = path.components();
        let mut target = None;
        for component in rest.by_ref() {
            match component {
                Component::Normal(name) => walked.push(name),
                Component::ParentDir => _ = walked.pop(),
                Component::RootDir | Component::CurDir | Component::Prefix(_) => continue,
            }
            target = read_link(&walked);
            if target.is_some() {
                break;
            }
        }
        let Some(target) = target else { return Some(walked) };

        walked.pop();
        path = walked.join(target).components().chain(rest).collect();
    }
    None
}

/// Returns the paths at which the `host` may have the resolved `path` of a process with the `own`
/// mounts. A file in a container's own layer has none, because it is lost with the container.
pub(super) fn host_paths(path: &Path, own: &[Mount], host: &[Mount]) -> Vec<PathBuf> {
    let above = own.iter().filter(|mount| path.starts_with(&mount.point));
    let Some(volume) = above.max_by_key(|mount| mount.point.as_os_str().len()) else {
        return Vec::new();
    };
    let is_own_layer = volume.point.parent().is_none();
    if is_own_layer {
        return Vec::new();
    }
    let in_file_system = rebase(path, &volume.point, &volume.root).unwrap_or_default();

    // An engine's own bind mounts exist only while it runs, so the whole file system comes first.
    let mut mounts: Vec<_> = host.iter().filter(|mount| mount.device == volume.device).collect();
    mounts.sort_by_key(|mount| mount.root.as_os_str().len());
    mounts.iter().filter_map(|mount| rebase(&in_file_system, &mount.root, &mount.point)).collect()
}

/// Returns `path` below `new` instead of `old`.
pub(crate) fn rebase(path: &Path, old: &Path, new: &Path) -> Option<PathBuf> {
    let relative = path.strip_prefix(old).ok()?;
    Some(new.components().chain(relative.components()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mountinfo::parse_mounts;

    #[test]
    fn links_do_not_lead_out_of_the_root() {
        let links = [
            ("/tls/absolute", "/etc/shadow"),
            ("/tls/up", "../../../../etc/shadow"),
            ("/tls/current", "v2"),
            ("/loop", "loop"),
        ];
        let read_link =
            |path: &Path| links.iter().find(|it| path == Path::new(it.0)).map(|it| it.1.into());
        for (path, expected) in [
            ("/tls/a.crt", Some("/tls/a.crt")),
            ("/tls/absolute", Some("/etc/shadow")),
            ("/tls/up", Some("/etc/shadow")),
            ("/tls/current/a.crt", Some("/tls/v2/a.crt")),
            ("/../tls/./current/../b", Some("/tls/b")),
            ("/loop/a", None),
        ] {
            assert_eq!(resolve_in_root(path.as_ref(), read_link), expected.map(Into::into));
        }
    }

    #[test]
    fn volumes_have_paths_on_the_host() {
        let host = parse_mounts(
            "25 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
             26 25 8:17 /docker/volumes /run/bound rw - xfs /dev/sdb1 rw\n\
             27 25 8:17 / /mnt/my\\040disk rw - xfs /dev/sdb1 rw\n\
             28 25 0:33 /@srv /srv rw - btrfs /dev/sdc rw,subvol=/@srv\n\
             29 25 0:50 / /var/lib/docker/overlay2/1f/merged rw - overlay overlay rw\n",
        );
        let own = parse_mounts(
            "90 70 0:50 / / rw master:9 - overlay overlay rw\n\
             91 90 0:60 / /tmp rw - tmpfs tmpfs rw\n\
             92 90 8:1 /var/lib/docker/volumes/a/_data /bitnami/etcd rw - ext4 /dev/sda1 rw\n\
             93 90 8:17 /docker/volumes/b /bitnami/etcd/wal rw - xfs /dev/sdb1 rw\n\
             94 90 0:33 /@srv/app/ca.crt /ca.crt ro - btrfs /dev/sdc rw\n\
             95 90 8:1 /covered /data rw - ext4 /dev/sda1 rw\n\
             96 95 8:1 /var/lib/nerdctl/19/volumes/default/c/_data /data rw - ext4 /dev/sda1 rw\n",
        );
        let cases: [(_, &[&str]); 6] = [
            ("/bitnami/etcd/data", &["/var/lib/docker/volumes/a/_data/data"]),
            ("/bitnami/etcd/wal", &["/mnt/my disk/docker/volumes/b", "/run/bound/b"]),
            ("/ca.crt", &["/srv/app/ca.crt"]),
            ("/data", &["/var/lib/nerdctl/19/volumes/default/c/_data"]),
            ("/default.etcd", &[]),
            ("/tmp/etcd", &[]),
        ];
        for (path, expected) in cases {
            let expected: Vec<_> = expected.iter().map(PathBuf::from).collect();
            assert_eq!(host_paths(path.as_ref(), &own, &host), expected, "{path}");
        }
    }
}
