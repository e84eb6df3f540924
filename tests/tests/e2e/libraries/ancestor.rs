//! A storage failure does not let a restored copy take over the cluster name.

use std::sync::Arc;

use etcdr_backup::Error;
use etcdr_backup::save::ancestor::{AncestorCheck, Initiator};
use etcdr_backup::save::{self, AlwaysCommit, SaveRequest};
use etcdr_repository::{Recipients, Repository, StoreOptions};
use etcdr_schemas::{NoProgress, Progress};
use etcdr_setup::Error as SetupError;
use etcdr_setup::settings::Settings;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::quirks::RejectionRule;
use etcdr_tests::s3::S3Server;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::used::{block_on, connect};
use etcdr_tests::versions;
use serde_json::json;

use crate::{boot_restored, one_member_layout, restore};

/// Parts of the requests that list the manifests, and of those that read one.
const DENIED_REQUESTS: [&str; 2] = ["list-type", "/manifests/"];

#[test]
fn denied_requests_neither_skip_the_check_nor_end_a_wait() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let source = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    backup.run(&["snapshot", "import", &source]).assert_ok();
    let members = one_member_layout(&backup);
    restore(&backup, &["latest"], &members, &["--bump-revision", "1000", "--mark-compacted"]);
    let copy = boot_restored(versions::newest(), members);

    let mut settings = Settings::default();
    settings.typed.endpoints = vec![copy.endpoint().to_owned()];
    settings.config.repository.url = s3.url();
    settings.config.agent.state_dir = Some(backup.path("agent"));
    std::fs::create_dir(backup.path("agent")).unwrap();
    let save = |initiator| block_on(Box::pin(save_snapshot(&s3, &backup, &settings, initiator)));
    let stored = s3.object_keys();

    for requests in DENIED_REQUESTS {
        deny(&s3, requests);
        let result = save(Initiator::Automatic);
        assert!(
            matches!(result, Err(Error::Setup(SetupError::Repository(_)))),
            "{requests}: {result:?}"
        );
        assert_eq!(s3.object_keys(), stored, "{requests}");
    }

    let status = block_on(block_on(connect(copy.endpoint())).status()).unwrap();
    let wait = json!({
        "cluster": "default", "ancestor": "1", "copy": status.cluster_id,
        "seen_at": "2027-01-01T00:00:00Z", "first_revision": 2,
    });
    let record = settings.state().unwrap().unwrap().pin_file().with_file_name("ancestor.json");
    std::fs::create_dir_all(record.parent().unwrap()).unwrap();
    std::fs::write(&record, wait.to_string()).unwrap();
    for requests in DENIED_REQUESTS {
        deny(&s3, requests);
        let result = save(Initiator::Automatic);
        assert!(matches!(result, Err(Error::AncestorRunning(_))), "{requests}: {result:?}");
    }

    s3.quirks.set_rejection(None);
    save(Initiator::Operator).unwrap();
    assert!(!record.exists());
}

fn deny(s3: &S3Server, uri_contains: &'static str) {
    let code = "AccessDenied";
    let rule = RejectionRule { method: None, uri_contains, status: 403, code, extra_xml: "" };
    s3.quirks.set_rejection(Some(rule));
}

async fn save_snapshot(
    s3: &S3Server,
    backup: &BackupFixture,
    settings: &Settings,
    initiator: Initiator,
) -> Result<(), Error> {
    let mut variables = s3.env(&s3.address);
    variables.push(("AWS_EC2_METADATA_DISABLED", "true".to_owned()));
    let variables = variables.into_iter().map(|(name, value)| (name.into(), value));
    let options = StoreOptions { variables: variables.collect(), ..StoreOptions::default() };
    let repository = Repository::open(&s3.url().parse().unwrap(), &options).await.unwrap();

    #[expect(clippy::disallowed_methods, reason = "the binary saved with the real clock")]
    let clock = || std::time::SystemTime::now().into();
    let recipients = Recipients::parse(&[backup.recipient()]).unwrap();
    let request = SaveRequest::new(settings, Some(recipients), 1, "test", clock()).unwrap();
    let check = AncestorCheck::new(settings, initiator);
    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    save::save(&repository, request, Some(&check), &clock, &progress, &AlwaysCommit).await.map(drop)
}
