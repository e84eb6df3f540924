//! Tests that local state follows a repository's location rather than its spelling.

use std::collections::BTreeMap;
use std::fs;

use etcdr_schemas::ClusterName;
use etcdr_setup::settings::Settings;
use etcdr_setup::state::StateFolder;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::{CommandOutput, run_to_exit};
use etcdr_tests::versions;

/// A host with several working directories, each with its own keys and its own `./repo`.
struct Host {
    backup: BackupFixture,
    _cluster: Cluster,
}

impl Host {
    fn new() -> Self {
        let mut backup = BackupFixture::without_repository();
        let cluster = Cluster::new(versions::newest(), 1, &backup.dir().join("live"));
        backup.use_cluster(&cluster);
        backup.set_env("ETCDR_REPOSITORY", "./repo");
        backup.set_env("ETCDR_IDENTITY", "keys/identity.txt");
        Self { backup, _cluster: cluster }
    }

    fn run(&self, directory: &str, line: &str) -> CommandOutput {
        let mut command = self.backup.command(&line.split(' ').collect::<Vec<_>>());
        run_to_exit(command.current_dir(self.backup.path(directory)), &[])
    }

    fn init(&self, directory: &str) {
        fs::create_dir(self.backup.path(directory)).unwrap();
        self.run(directory, "keygen --dir keys").assert_ok();
        self.run(directory, "init --recipient keys/recipient.txt").assert_ok();
    }

    fn assert_uses_own_key(&self, directory: &str) {
        self.run(directory, "snapshot save").assert_ok();
        self.run(directory, "verify latest --level content").assert_ok();
    }

    /// Puts the `etcdr.json` of `other` into the repository of `directory`, and asserts that every
    /// spelling reports the replacement.
    fn assert_detects_replacement(&self, directory: &str, other: &str, spellings: &[&str]) {
        let file = |directory: &str| self.backup.path(&format!("{directory}/repo/etcdr.json"));
        let original = fs::read(file(directory)).unwrap();
        fs::copy(file(other), file(directory)).unwrap();
        for spelling in spellings {
            self.run(directory, &format!("repository show --repository {spelling}")).assert_code(3);
        }
        fs::write(file(directory), original).unwrap();
    }
}

#[test]
fn repositories_with_the_same_relative_path_keep_their_own_keys() {
    let host = Host::new();
    host.init("prod");
    host.init("test");
    host.assert_uses_own_key("prod");
    host.assert_uses_own_key("test");

    let absolute = format!("file://{}/", host.backup.path("prod/repo"));
    let spellings = ["./repo", "./repo/", "file:repo", "../prod/repo", &absolute];
    host.assert_detects_replacement("prod", "test", &spellings);
}

#[test]
fn state_of_an_earlier_version_stays_with_its_repository() {
    let host = Host::new();
    host.init("prod");
    let state_dir = host.backup.dir().join(".local/state/etcdr");
    let directory = |url: &str| {
        StateFolder::new(&state_dir, url, &BTreeMap::new()).pin_file().parent().unwrap().to_owned()
    };
    let absolute = format!("file://{}", host.backup.path("prod/repo"));
    fs::rename(directory(&absolute), directory("file:./repo")).unwrap();

    host.init("test");
    host.assert_detects_replacement("prod", "test", &["./repo"]);
    host.assert_uses_own_key("test");
    host.assert_uses_own_key("prod");
    host.assert_detects_replacement("prod", "test", &["./repo", &absolute]);
}

#[test]
fn spool_of_an_earlier_version_is_found_without_the_repository() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = ClusterName::default();
    let cases = [
        ("file:./missing", None),
        ("s3://bucket", Some(("AWS_ENDPOINT", "http://127.0.0.1:1/"))),
        ("file:///missing", Some(("AWS_ENDPOINT_URL", "http://127.0.0.1:1"))),
    ];
    for (url, endpoint) in cases {
        let spool = StateFolder::new(dir.path(), url, &endpoint.into_iter().collect());
        let spool = spool.stream(&cluster);
        fs::create_dir_all(&spool).unwrap();

        let mut settings = Settings { user_state: Some(dir.path().into()), ..Settings::default() };
        settings.config.repository.url = url.to_owned();
        settings.variables.extend(endpoint.map(|(name, value)| (name.into(), value.into())));
        assert_eq!(settings.state().unwrap().unwrap().stream(&cluster), spool, "{url}");
    }
}
