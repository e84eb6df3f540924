//! Tests restores over existing data directories with various layouts.
//!
//! An unsupported layout must be rejected before anything is moved. A supported layout must keep
//! its locations, owners and symbolic links.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use bytes::Bytes;
use chrono::{DateTime, TimeZone, Utc};
use etcdr_restore_engine::durable::{Disk, Step};
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{
    Bump, Plan, RestoreOptions, RestoreRequest, Selection, Target, plan,
};
use etcdr_restore_engine::restore::{SourceBytes, preflight, restore};
use etcdr_restore_engine::stream::RestoreSource;
use etcdr_restore_engine::{Error, Obstacle, check};
use etcdr_schemas::report::RestoreReceipt;
use etcdr_schemas::{Diagnose, NoProgress, Notice, NoticeLevel};
use tempfile::TempDir;

fn now() -> DateTime<Utc> {
    Utc.with_ymd_and_hms(2026, 11, 22, 7, 0, 0).unwrap()
}

fn snapshot() -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/busy-3.5.30.db");
    fs::read(path).unwrap()
}

fn plan_restore(data_dir: &Path, wal_dir: Option<&Path>, replace: bool) -> Plan {
    let source = RestoreSource::inspect("test".into(), snapshot(), None, false).unwrap();
    let options = RestoreOptions {
        command: "etcdr restore test".into(),
        initial_cluster: InitialCluster::parse("m=http://127.0.0.1:2380").unwrap(),
        token: "fresh".into(),
        targets: vec![Target {
            name: "m".into(),
            data_dir: data_dir.to_owned(),
            wal_dir: wal_dir.map(Path::to_path_buf),
            advertise: None,
        }],
        target_version: None,
        bump: Bump::Auto { highest_seen: None, margin: 1000 },
        mark_compacted: false,
        replace,
        skip_hash_check: false,
        keep_alarms: false,
        selection: Selection::default(),
        owner: None,
        has_receipt_in_volume: false,
        pinned_name: None,
        repository_flags: String::new(),
        now: now(),
    };
    plan(RestoreRequest {
        source,
        options,
        notices: Vec::new(),
        salvage: None,
        discarded_period: None,
    })
    .unwrap()
}

fn run_restore_on(disk: &Disk, plan: &Plan) -> Result<RestoreReceipt, Error> {
    let chunks = std::iter::once(Ok::<_, io::Error>(Bytes::from(snapshot())));
    restore(disk, plan, SourceBytes::Chunks(chunks), None, &now, &NoProgress)
}

fn run_restore(plan: &Plan) -> Result<RestoreReceipt, Error> {
    run_restore_on(&Disk::default(), plan)
}

/// A path's link target, file content, owner ID and mode.
type PathState = (Option<PathBuf>, Option<Vec<u8>>, u32, u32);

/// A temporary directory that contains `m`, the data directory of a stopped member. Marker files
/// named `old` in its `snap` and `wal` directories show where the original data ends up.
struct Fixture {
    dir: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let fixture = Self { dir: TempDir::new().unwrap() };
        run_restore(&plan_restore(&fixture.path("m"), None, false)).unwrap();
        fs::write(fixture.path("m/member/snap/old"), "old").unwrap();
        fs::write(fixture.path("m/member/wal/old"), "old").unwrap();
        for receipt in ["m.etcdr-receipt.json", "m.etcdr-receipt.txt"] {
            fs::remove_file(fixture.path(receipt)).unwrap();
        }
        fixture
    }

    fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join(path)
    }

    /// Moves `path` to `to`, and leaves a symbolic link in its place.
    fn move_and_link(&self, path: &str, to: &str) {
        fs::create_dir_all(self.path(to).parent().unwrap()).unwrap();
        fs::rename(self.path(path), self.path(to)).unwrap();
        symlink(self.path(to), self.path(path)).unwrap();
    }

    /// Returns the state of every path in the temporary directory.
    fn read_tree(&self) -> BTreeMap<PathBuf, PathState> {
        let mut tree = BTreeMap::new();
        let mut dirs = vec![self.dir.path().to_owned()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                let meta = path.symlink_metadata().unwrap();
                let link_target = fs::read_link(&path).ok();
                let content = fs::read(&path).ok();
                if meta.is_dir() {
                    dirs.push(path.clone());
                }
                tree.insert(path, (link_target, content, meta.uid(), meta.mode()));
            }
        }
        tree
    }

    /// Returns the relative paths of the marker files.
    fn marker_files(&self) -> Vec<String> {
        let base = self.dir.path();
        let names = self.read_tree().into_iter().filter(|(path, (_, content, _, _))| {
            path.file_name().unwrap() == "old" && content.as_deref() == Some(b"old")
        });
        names.map(|(path, _)| path.strip_prefix(base).unwrap().display().to_string()).collect()
    }
}

/// A function that rearranges the data directory into the layout under test.
type SetUpLayout = fn(&Fixture);

/// The expected result of restoring over a layout.
enum Outcome {
    /// The restore fails, and the error or its advice contains these phrases.
    Rejected(&'static [&'static str]),
    /// The restore succeeds, and the marker files end up at these paths.
    Replaced(&'static [&'static str]),
}

/// A test case: its name, its layout, the value of `--wal-dir`, and the expected outcome.
type Case = (&'static str, SetUpLayout, Option<&'static str>, Outcome);

fn cases() -> Vec<Case> {
    use Outcome::{Rejected, Replaced};
    let wal_elsewhere: SetUpLayout =
        |fixture| fs::rename(fixture.path("m/member/wal"), fixture.path("ssd")).unwrap();
    let outdated_wal: SetUpLayout = |fixture| {
        // Simulate a database that advanced with a WAL elsewhere, leaving a stale WAL inside.
        let database = fixture.path("m/member/snap/db");
        fs::write(database, snapshot()).unwrap();
    };
    vec![
        (
            "as etcd makes it",
            |_| (),
            None,
            Replaced(&[
                "m.etcdr-moved-20261122T070000Z/member/snap/old",
                "m.etcdr-moved-20261122T070000Z/member/wal/old",
            ]),
        ),
        ("log elsewhere", wal_elsewhere, None, Rejected(&["--wal-dir", "replay the old WAL"])),
        (
            "log elsewhere, named",
            wal_elsewhere,
            Some("ssd"),
            Replaced(&[
                "m.etcdr-moved-20261122T070000Z/member/snap/old",
                "ssd.etcdr-moved-20261122T070000Z/old",
            ]),
        ),
        (
            "log elsewhere, inside from now on",
            wal_elsewhere,
            Some("m/member/wal"),
            Replaced(&["m.etcdr-moved-20261122T070000Z/member/snap/old", "ssd/old"]),
        ),
        (
            "an empty log directory inside",
            |fixture| {
                fs::rename(fixture.path("m/member/wal"), fixture.path("ssd")).unwrap();
                fs::create_dir(fixture.path("m/member/wal")).unwrap();
            },
            None,
            Rejected(&["no write-ahead log"]),
        ),
        ("an outdated log inside", outdated_wal, None, Rejected(&["ends at index 1", "--wal-dir"])),
        (
            "an outdated log inside, known to be the one",
            outdated_wal,
            Some("m/member/wal"),
            Replaced(&[
                "m.etcdr-moved-20261122T070000Z/member/snap/old",
                "m.etcdr-moved-20261122T070000Z/member/wal/old",
            ]),
        ),
        (
            "member/wal is a link",
            |fixture| fixture.move_and_link("m/member/wal", "disk/wal"),
            None,
            Replaced(&[
                "disk/wal/.etcdr-moved-20261122T070000Z/old",
                "m/member/.etcdr-moved-20261122T070000Z/snap/old",
            ]),
        ),
        (
            "member/wal is a link, and its end is named",
            |fixture| fixture.move_and_link("m/member/wal", "disk/wal"),
            Some("disk/wal"),
            Replaced(&[
                "disk/wal/.etcdr-moved-20261122T070000Z/old",
                "m/member/.etcdr-moved-20261122T070000Z/snap/old",
            ]),
        ),
        (
            "member/snap is a link",
            |fixture| fixture.move_and_link("m/member/snap", "disk/snap"),
            None,
            Replaced(&[
                "disk/snap/.etcdr-moved-20261122T070000Z/old",
                "m/member/.etcdr-moved-20261122T070000Z/wal/old",
            ]),
        ),
        (
            "member is a link",
            |fixture| fixture.move_and_link("m/member", "disk/member"),
            None,
            Replaced(&[
                "disk/member/.etcdr-moved-20261122T070000Z/snap/old",
                "disk/member/.etcdr-moved-20261122T070000Z/wal/old",
            ]),
        ),
        (
            "member and member/wal are links",
            |fixture| {
                fixture.move_and_link("m/member/wal", "ssd/wal");
                fixture.move_and_link("m/member", "disk/member");
            },
            None,
            Replaced(&[
                "disk/member/.etcdr-moved-20261122T070000Z/snap/old",
                "ssd/wal/.etcdr-moved-20261122T070000Z/old",
            ]),
        ),
        (
            "the data directory is a link",
            |fixture| fixture.move_and_link("m", "disk/m"),
            None,
            Replaced(&[
                "disk/m.etcdr-moved-20261122T070000Z/member/snap/old",
                "disk/m.etcdr-moved-20261122T070000Z/member/wal/old",
            ]),
        ),
        (
            "the database is a link",
            |fixture| fixture.move_and_link("m/member/snap/db", "disk/db"),
            None,
            Rejected(&["symbolic link to a file"]),
        ),
        (
            "the log's disk is not mounted",
            |fixture| {
                fixture.move_and_link("m/member/wal", "disk/wal");
                fs::remove_dir_all(fixture.path("disk/wal")).unwrap();
            },
            None,
            Rejected(&["broken symbolic link", "mount the disk"]),
        ),
        (
            "the data directory's disk is not mounted",
            |fixture| {
                fixture.move_and_link("m", "disk/m");
                fs::remove_dir_all(fixture.path("disk")).unwrap();
            },
            None,
            Rejected(&["broken symbolic link", "mount the disk"]),
        ),
    ]
}

#[test]
fn every_layout_is_preserved_or_rejected_without_changes() {
    for (name, set_up_layout, wal_dir, outcome) in cases() {
        let fixture = Fixture::new();
        set_up_layout(&fixture);
        let wal_dir = wal_dir.map(|dir| fixture.path(dir));
        let plan = plan_restore(&fixture.path("m"), wal_dir.as_deref(), true);

        let before = fixture.read_tree();
        let links = |fixture: &Fixture| {
            let tree = fixture.read_tree().into_iter();
            tree.filter_map(|(path, (target, ..))| Some((path, target?))).collect::<Vec<_>>()
        };
        let links_before = links(&fixture);

        let preflight_result = preflight(&plan);
        assert!(fixture.read_tree() == before, "{name}: a check has changed something");

        match (run_restore(&plan), outcome) {
            (Err(error), Outcome::Rejected(phrases)) => {
                assert!(fixture.read_tree() == before, "{name}: refused and changed");
                assert_eq!(preflight_result.unwrap_err().to_string(), error.to_string(), "{name}");
                let message = format!("{error} {}", error.diagnosis().next);
                for phrase in phrases {
                    assert!(message.contains(phrase), "{name}: {phrase:?} is not in {message}");
                }
            }
            (Ok(_), Outcome::Replaced(files)) => {
                assert_eq!(fixture.marker_files(), files, "{name}");
                assert_eq!(links(&fixture), links_before, "{name}: a link has changed");
                let external_wal = wal_dir.filter(|dir| *dir == fixture.path("ssd"));
                let verdict =
                    check::data_dir(&fixture.path("m"), external_wal.as_deref(), &NoProgress)
                        .unwrap();
                assert_eq!(verdict.findings, [], "{name}");
                assert!(!fixture.path("m/member/snap/old").exists(), "{name}");
            }
            (Ok(_), Outcome::Rejected(_)) => panic!("{name}: was not refused"),
            (Err(error), Outcome::Replaced(_)) => panic!("{name}: {error}"),
        }
    }
}

#[test]
fn only_the_files_of_etcd_are_moved_aside() {
    let layouts: [(SetUpLayout, Option<&str>); 5] = [
        (|_| (), None),
        (|it| it.move_and_link("m", "disk/m"), None),
        (|it| fs::rename(it.path("m/member/wal"), it.path("m/log")).unwrap(), Some("m/log")),
        (|it| fs::rename(it.path("m/member/wal"), it.path("ssd")).unwrap(), Some("ssd")),
        (|it| fs::remove_dir_all(it.path("m/member")).unwrap(), None),
    ];
    for (number, (set_up_layout, wal_dir)) in layouts.into_iter().enumerate() {
        for moved in [&[][..], &["m/proxy", "m/tombstone"]] {
            let fixture = Fixture::new();
            set_up_layout(&fixture);
            let kept = ["m/tls/key", "m/member.bak"];
            fs::create_dir(fixture.path("m/tls")).unwrap();
            for file in kept.iter().chain(moved) {
                fs::write(fixture.path(file), "").unwrap();
            }
            let old_files = fixture.marker_files();
            let (data_dir, wal_dir) = (fixture.path("m"), wal_dir.map(|dir| fixture.path(dir)));
            let restore =
                |replace| run_restore(&plan_restore(&data_dir, wal_dir.as_deref(), replace));
            assert!(matches!(restore(false), Err(Error::Occupied { .. })), "{number}");

            let receipt = restore(true).unwrap();
            assert!(
                receipt.plan.notes.iter().any(|it| it.ends_with("member.bak, tls.")),
                "{number}"
            );
            assert!(kept.iter().all(|file| fixture.path(file).exists()), "{number}");
            assert!(!moved.iter().any(|file| fixture.path(file).exists()), "{number}");
            assert!(!old_files.iter().any(|file| fixture.path(file).exists()), "{number}");
            assert_eq!(fixture.marker_files().len(), old_files.len(), "{number}");
            let verdict = check::data_dir(&data_dir, wal_dir.as_deref(), &NoProgress).unwrap();
            assert_eq!(verdict.findings, [], "{number}");
        }
    }
}

/// A kill at any step loses no old file, and a single error leaves the old files in place.
#[test]
#[ignore = "extended: exhaustive loop"]
fn old_data_survives_a_failure_at_any_step_in_linked_layouts() {
    let layouts: [SetUpLayout; 4] = [
        |fixture| fs::write(fixture.path("m/etcd.crt"), "").unwrap(),
        |fixture| fixture.move_and_link("m/member/wal", "disk/wal"),
        |fixture| {
            fixture.move_and_link("m/member/snap", "disk/snap");
            fixture.move_and_link("m/member/wal", "ssd/wal");
        },
        |fixture| fixture.move_and_link("m/member", "disk/member"),
    ];
    for (number, set_up_layout) in layouts.into_iter().enumerate() {
        for is_killed in [true, false] {
            for failing_step in 0.. {
                let fixture = Fixture::new();
                set_up_layout(&fixture);
                let before = fixture.marker_files();

                let steps = Arc::new(AtomicUsize::new(0));
                let counter = Arc::clone(&steps);
                let disk = Disk::watched(move |_| {
                    let step = counter.fetch_add(1, Ordering::SeqCst);
                    let fails = if is_killed { step >= failing_step } else { step == failing_step };
                    if fails { Err(io::Error::other("stopped")) } else { Ok(()) }
                });

                let result = run_restore_on(&disk, &plan_restore(&fixture.path("m"), None, true));
                let after = fixture.marker_files();
                assert_eq!(after.len(), 2, "layout {number}, step {failing_step}: {after:?}");
                if !is_killed && result.is_err() {
                    assert_eq!(after, before, "layout {number}, step {failing_step}");
                }

                if steps.load(Ordering::SeqCst) <= failing_step {
                    assert!(failing_step > 20, "only {failing_step} steps");
                    break;
                }
            }
        }
    }
}

#[test]
fn database_locked_during_the_restore_is_not_moved() {
    let fixture = Fixture::new();
    let database = fixture.path("m/member/snap/db");
    let steps = Arc::new(AtomicUsize::new(0));
    let locked_file = Arc::new(Mutex::new(None));

    // Lock the old database partway through the restore, as a starting etcd would.
    let counter = Arc::clone(&steps);
    let holder = Arc::clone(&locked_file);
    let path = database.clone();
    let disk = Disk::watched(move |_| {
        if counter.fetch_add(1, Ordering::SeqCst) == 5 {
            let file = fs::File::open(&path).unwrap();
            file.lock().unwrap();
            *holder.lock().unwrap() = Some(file);
        }
        Ok(())
    });

    let error = run_restore_on(&disk, &plan_restore(&fixture.path("m"), None, true)).unwrap_err();
    assert!(matches!(error, Error::Busy { .. }), "{error}");
    assert_eq!(fixture.marker_files(), ["m/member/snap/old", "m/member/wal/old"]);
}

/// An etcd that starts between the last check and the renames waits for the database lock with the
/// file open. The restore must roll back, or that etcd would run the old database with the new WAL.
#[test]
fn restore_is_rolled_back_if_a_file_is_opened_during_the_move() {
    let layouts: [(&str, SetUpLayout); 4] = [
        ("as etcd makes it", |_| ()),
        ("the data directory is a link", |fixture| fixture.move_and_link("m", "disk/m")),
        ("member/wal is a link", |fixture| fixture.move_and_link("m/member/wal", "disk/wal")),
        ("member is a link", |fixture| fixture.move_and_link("m/member", "disk/member")),
    ];
    for (name, set_up_layout) in layouts {
        for (file, supports_exchange) in
            [("db", true), ("db", false), ("wal", true), ("wal", false)]
        {
            let fixture = Fixture::new();
            set_up_layout(&fixture);
            let before = fixture.read_tree();
            let segment = "0000000000000000-0000000000000000.wal";
            let path_to_open = match file {
                "db" => fixture.path("m/member/snap/db"),
                _ => fixture.path("m/member/wal").join(segment),
            };

            let base = fixture.dir.path().to_owned();
            let holder = Arc::new(Mutex::new(None));
            let held = Arc::clone(&holder);
            let disk = Disk::watched(move |step| {
                let is_etcdr_path = |path: &Path| path.to_string_lossy().contains(".etcdr-");
                let moves_old_data = match step {
                    Step::Exchange(..) => true,
                    Step::Rename(from, _) => from.starts_with(&base) && !is_etcdr_path(from),
                    _ => false,
                };
                let mut held = held.lock().unwrap();
                if moves_old_data && held.is_none() {
                    let open = fs::File::open(&path_to_open).unwrap();
                    if path_to_open.ends_with("db") {
                        assert!(open.try_lock().is_err(), "an etcd would not wait");
                    }
                    *held = Some(open);
                }
                match step {
                    Step::Exchange(..) if !supports_exchange => {
                        Err(io::ErrorKind::Unsupported.into())
                    }
                    _ => Ok(()),
                }
            });

            let error =
                run_restore_on(&disk, &plan_restore(&fixture.path("m"), None, true)).unwrap_err();
            assert!(holder.lock().unwrap().is_some(), "{name}: nothing was moved");
            assert!(error.to_string().contains("opened its files"), "{name}: {error}");
            assert!(
                fixture.read_tree() == before,
                "{name}, {file}, {supports_exchange}: not as it was"
            );
        }
    }
}

fn texts_at(notices: &[Notice], level: NoticeLevel) -> Vec<String> {
    let matching = notices.iter().filter(|notice| notice.level == level);
    matching.map(|notice| notice.text.to_string()).collect()
}

fn preflight_remarks(plan: &Plan) -> Vec<Notice> {
    preflight(plan).unwrap()
}

#[test]
fn owner_mode_and_attributes_are_copied_from_the_replaced_files() {
    // Only root can change a file's owner. Other users run the remaining checks with their own ID.
    let is_root = fs::metadata("/proc/self").unwrap().uid() == 0;
    let owner = if is_root { 65534 } else { fs::metadata("/proc/self").unwrap().uid() };
    for is_linked in [false, true] {
        let fixture = Fixture::new();
        if is_linked {
            fixture.move_and_link("m/member/wal", "disk/wal");
        }
        let paths: Vec<_> = fixture.read_tree().into_keys().collect();
        for path in &paths {
            std::os::unix::fs::lchown(path, Some(owner), Some(owner)).unwrap();
        }

        let set_mode = |path: &str, mode| {
            fs::set_permissions(fixture.path(path), fs::Permissions::from_mode(mode)).unwrap();
        };
        set_mode("m", 0o750);
        set_mode("m/member", 0o710);
        set_mode("m/member/snap/db", 0o640);
        let attributes =
            [(fixture.path("m"), "user.note"), (fixture.path("m/member/snap/db"), "user.checksum")];
        for (path, name) in &attributes {
            let flags = rustix::fs::XattrFlags::empty();
            rustix::fs::setxattr(path, *name, b"value", flags).unwrap();
        }

        let plan = plan_restore(&fixture.path("m"), None, true);
        let notes = texts_at(&preflight_remarks(&plan), NoticeLevel::Note).join("\n");
        if is_root {
            assert!(notes.contains("65534:65534"), "{notes}");
        }
        let receipt = run_restore(&plan).unwrap();
        assert_eq!(receipt.plan.warnings, Vec::<String>::new());

        let tree = fixture.read_tree();
        for (path, (link_target, _, uid, _)) in &tree {
            let is_exempt = path.to_string_lossy().contains("receipt") || path.ends_with("disk");
            assert!(
                is_exempt || link_target.is_some() || *uid == owner,
                "{} is {uid}'s",
                path.display()
            );
        }
        let mode = |path: &str| tree[&fixture.path(path)].3 & 0o7777;
        assert_eq!((mode("m"), mode("m/member"), mode("m/member/snap")), (0o750, 0o710, 0o700));
        assert_eq!(mode("m/member/snap/db"), 0o640);

        let read_attribute = |path: &str, name: &str| {
            let mut buffer = [0; 16];
            let length = rustix::fs::getxattr(fixture.path(path), name, &mut buffer).ok()?;
            Some(buffer[..length].to_vec())
        };
        assert_eq!(read_attribute("m", "user.note").as_deref(), Some(&b"value"[..]));
        // The old database's attribute described its content, so the attribute is not copied.
        assert_eq!(read_attribute("m/member/snap/db", "user.checksum"), None);
    }
}

#[test]
fn restore_into_a_new_directory_suggests_a_chown_command() {
    let dir = TempDir::new().unwrap();
    let path = |name: &str| dir.path().join(name);
    let notes = texts_at(
        &preflight_remarks(&plan_restore(&path("it's"), Some(&path("log")), false)),
        NoticeLevel::Note,
    )
    .join("\n");
    let quoted = path("it's").display().to_string().replace('\'', r"'\''");
    let command = format!("chown -R etcd:etcd '{quoted}' {}", path("log").display());
    assert!(notes.contains(&command), "{notes}");

    // An existing empty directory already has an owner, so no `chown` is needed.
    fs::create_dir(path("volume")).unwrap();
    let notes = texts_at(
        &preflight_remarks(&plan_restore(&path("volume"), Some(&path("log")), false)),
        NoticeLevel::Note,
    )
    .join("\n");
    assert!(!notes.contains("chown"), "{notes}");
}

#[test]
fn new_wal_directory_gets_the_owner_of_the_data_directory() {
    if fs::metadata("/proc/self").unwrap().uid() != 0 {
        return;
    }
    let dir = TempDir::new().unwrap();
    let [data, log] = ["data", "log"].map(|name| dir.path().join(name));
    fs::create_dir(&data).unwrap();
    std::os::unix::fs::chown(&data, Some(65534), Some(65534)).unwrap();
    run_restore(&plan_restore(&data, Some(&log), false)).unwrap();
    assert_eq!(fs::metadata(&log).unwrap().uid(), 65534);
    assert_eq!(fs::metadata(data.join("member/snap/db")).unwrap().uid(), 65534);
}

#[test]
fn preflight_explains_the_required_wal_dir_setting() {
    let dir = TempDir::new().unwrap();
    let remarks = preflight_remarks(&plan_restore(&dir.path().join("m"), None, false));
    assert!(
        texts_at(&remarks, NoticeLevel::Note).iter().any(|note| note.contains("ETCD_WAL_DIR")),
        "{remarks:?}"
    );

    let fixture = Fixture::new();
    let remarks = preflight_remarks(&plan_restore(&fixture.path("m"), None, true));
    assert!(
        !texts_at(&remarks, NoticeLevel::Note).iter().any(|note| note.contains("ETCD_WAL_DIR")),
        "{remarks:?}"
    );

    let remarks =
        preflight_remarks(&plan_restore(&fixture.path("m"), Some(&fixture.path("ssd")), true));
    assert!(
        texts_at(&remarks, NoticeLevel::Note)
            .iter()
            .any(|note| note.contains("Start etcd with --wal-dir")),
        "{remarks:?}"
    );

    // The WAL is not at the given path, because the path is wrong or the disk was replaced.
    fs::remove_dir_all(fixture.path("m/member/wal")).unwrap();
    let remarks =
        preflight_remarks(&plan_restore(&fixture.path("m"), Some(&fixture.path("ssd")), true));
    assert!(
        texts_at(&remarks, NoticeLevel::Warning).iter().any(|text| text.contains("was not found")),
        "{remarks:?}"
    );
    let error = preflight(&plan_restore(&fixture.path("m"), None, true)).unwrap_err();
    let is_wal_elsewhere =
        matches!(error, Error::Layout { obstacle: Obstacle::LogElsewhere { .. }, .. });
    assert!(is_wal_elsewhere, "{error}");
}
