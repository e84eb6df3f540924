//! Frozen copies of the introductory examples of each crate, as first published.
//!
//! Programs that are based on these examples must compile with every later release, so never change
//! the code in this file.

#![allow(missing_docs, clippy::unwrap_used, reason = "examples, in tests")]

mod schemas {
    use etcdr_schemas::{Revision, SnapshotId, config};

    #[test]
    fn compiles_and_runs() -> Result<(), Box<dyn std::error::Error>> {
        // An ID sorts by time and contains the revision, so a listing of keys shows both.
        let id: SnapshotId = "20261122T070000Z-r00000000000000012345-1a2b3c4d".parse()?;
        assert_eq!(id.revision(), Revision(12_345));
        // Each snapshot ID has one canonical form, and therefore one object key.
        assert!("20261122T070000Z-r12345-1A2B3C4D".parse::<SnapshotId>().is_err());

        // The whole configuration is validated, and an unknown key is reported with the closest
        // match.
        let problems = config::parse(serde_json::json!({ "repositry": {} })).unwrap_err();
        let problem = problems[0].to_string();
        assert!(problem.starts_with("repositry: ") && problem.contains("repository"), "{problem}");
        Ok(())
    }
}

mod restore_engine {
    use std::io::Cursor;

    use etcdr_restore_engine::bolt::Db;
    use etcdr_restore_engine::bolt::writer::Writer;
    use etcdr_restore_engine::check::structure::check;
    use etcdr_restore_engine::mvcc::RowKey;
    use etcdr_restore_engine::{facts, scan};
    use etcdr_schemas::{NoProgress, Revision};

    #[test]
    fn compiles_and_runs() -> Result<(), etcdr_restore_engine::Error> {
        // A database with one record: the key `a`, put at revision 2.
        let value = b"\x0a\x01a\x10\x02\x18\x02\x20\x01\x2a\x01x";
        let mut writer = Writer::create(Cursor::new(Vec::new()), 4096)?;
        writer.bucket(b"key")?;
        writer.row(&RowKey::put(Revision(2), 0).encode(), value)?;
        let mut image = writer.finish()?.into_inner();

        let db = Db::open(image.clone())?;
        assert_eq!(check(&db, 1, &NoProgress)?, []);
        assert_eq!(facts::facts(&db)?.revision, Revision(2));
        assert_eq!(scan::live_keys(&db, None)?, 1);

        // The check detects one flipped bit in the ID of the root page.
        image[2 * 4096] ^= 1;
        let findings = check(&Db::open(image)?, 1, &NoProgress)?;
        assert_eq!(findings[0].code, "bolt.page.id");
        Ok(())
    }
}

mod repository {
    use chrono::DateTime;
    use etcdr_repository::{Location, Repository, SealOptions, StoreOptions};
    use etcdr_schemas::repository::{FORMAT, RepositoryInfo};
    use etcdr_schemas::{ClusterName, Revision, SnapshotId};

    #[tokio::test]
    async fn compiles_and_runs() -> Result<(), Box<dyn std::error::Error>> {
        let now = DateTime::UNIX_EPOCH;
        let info = RepositoryInfo {
            format: FORMAT,
            repository_id: "0".repeat(32),
            created_at: now,
            recipients: Vec::new(),
            unencrypted: true,
            conditional_writes: None,
            extra: serde_json::Map::new(),
        };
        let location: Location = "memory:".parse()?;
        let repository = Repository::init(&location, &StoreOptions::default(), info).await?;

        let cluster = ClusterName::default();
        let options = SealOptions::new(None);
        let mut upload = repository.begin_image(&cluster, options, now, 7, (), 0).await?;
        upload.write("the bytes of a snapshot file".into()).await?;
        let (staged, ()) = upload.finish().await?;
        let stored =
            repository.publish_image(staged, &SnapshotId::new(now, Revision(12), 7)).await?;
        let proven = repository.read_back(&stored).await?;

        // The data is uploaded and verified, but it is not a snapshot until a manifest refers to
        // it.
        assert!(repository.list(&cluster).await?.ids.is_empty());
        repository.discard(proven).await?;
        Ok(())
    }
}

mod node {
    use etcdr_node::ConnectOptions;

    #[test]
    fn compiles_and_runs() {
        // Endpoints use the same syntax as etcdctl. Checking them does not connect.
        for good in ["127.0.0.1:2379", "https://etcd-0.example:2379", "unix:///run/etcd.sock"] {
            assert!(ConnectOptions::new(good).check().is_ok(), "{good}");
        }
        // Credentials in the URL are rejected, and the error does not reveal the password.
        let error = ConnectOptions::new("http://root:secret@127.0.0.1:2379").check().unwrap_err();
        assert!(error.to_string().contains("--user"));
        assert!(!error.to_string().contains("secret"));
    }
}

mod operations {
    use etcdr_recovery::restore;
    use etcdr_repository::Identities;
    use etcdr_restore_engine::membership::InitialCluster;
    use etcdr_restore_engine::plan::{Bump, RestoreOptions, Selection, Target};

    #[test]
    fn compiles_and_runs() -> Result<(), Box<dyn std::error::Error>> {
        tokio::runtime::Runtime::new()?.block_on(async {
            let file = "../restore-engine/tests/data/history-3.5.30.db";
            let opened = restore::open_file(file.into(), false, Identities::none()).await?;
            let planned = opened.plan(RestoreOptions {
                command: "etcdr restore --file snapshot.db".to_owned(),
                initial_cluster: InitialCluster::parse("a=http://localhost:2380")?,
                token: "a-new-cluster".to_owned(),
                targets: vec![Target {
                    name: "a".to_owned(),
                    data_dir: "/no/such/directory/a".into(),
                    wal_dir: None,
                    advertise: None,
                }],
                target_version: None,
                bump: Bump::AUTO,
                mark_compacted: false,
                replace: false,
                skip_hash_check: false,
                keep_alarms: false,
                selection: Selection::default(),
                owner: None,
                has_receipt_in_volume: false,
                pinned_name: None,
                repository_flags: String::new(),
                now: chrono::DateTime::UNIX_EPOCH,
            })?;
            assert_eq!(planned.report().members.len(), 1);
            Ok::<(), Box<dyn std::error::Error>>(())
        })?;
        Ok::<(), Box<dyn std::error::Error>>(())
    }
}

mod agent {
    use etcdr_schemas::ClusterName;
    use etcdr_setup::support::schedule::Schedule;

    #[test]
    fn compiles_and_runs() -> Result<(), Box<dyn std::error::Error>> {
        let cluster = ClusterName::default();
        let schedule = Schedule::plain("hourly", "0 * * * *", "UTC", &cluster)?;
        let now = "2026-11-22T07:30:00Z".parse()?;
        let tick = schedule.last_at_or_before(now);
        assert_eq!(tick, Some("2026-11-22T07:00:00Z".parse()?));
        Ok::<(), Box<dyn std::error::Error>>(())
    }
}
