//! Tests for the decisions of an installation. `tests/systemd` runs it on hosts.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use etcdr_platform::kubeadm;
use etcdr_platform::kubeadm::host::{Host, StaticPod};
use etcdr_repository::Location;
use etcdr_schemas::{ClusterId, MemberId, Revision};

use super::access::{Access, Views};
use super::changes::{Changes, FileKind, PlannedFile, replace_path};
use super::configuration::{agent_configuration, parse};
use super::files::plan_files;
use super::installed::Installed;
use super::member::{ProvedMember, candidates};
use super::paths::{DRILL_KEY_PATH, HEARTBEAT_PATH, PUBLIC_KEY_PATH, SIGNING_KEY_PATH};
use super::probe::HostFacts;
use super::storage::Credentials;
use super::{EtcdAccess, Request, Sandbox};

fn host() -> HostFacts {
    let access = EtcdAccess { endpoint: Some("https://a:2379".into()), ..EtcdAccess::default() };
    HostFacts {
        runner: None,
        manifests: "/manifests".into(),
        record: Default::default(),
        member: ProvedMember {
            access,
            cluster_id: ClusterId(1),
            member_id: MemberId(1),
            revision: Revision(5),
            members: Vec::new(),
            needs: Vec::new(),
        },
        host_files: Vec::new(),
        location: Location::directory("/backups"),
        recipients: vec!["age1abc".into()],
        copies: Vec::new(),
        storage_files: Vec::new(),
        variables: Default::default(),
        other_http_address: None,
        program: Default::default(),
        sandbox: Sandbox::Strict,
        installed: None,
        prune_config: None,
        missing_keys: Vec::new(),
    }
}

#[test]
fn text_from_flags_stays_text_in_the_configuration() {
    for text in
        ["a: b", "a\nstream: {}", "#a", "null", "007", "/a #b", "/a:", "'\"\\", "*a", "a://b,"]
    {
        let mut host = host();
        host.member.access.login = Some((text.into(), format!("/{text}").into()));
        let config = parse(&agent_configuration(&Request::default(), &host).unwrap()).unwrap();
        assert_eq!(config.etcd.user.as_deref(), Some(text));
        assert_eq!(config.etcd.password_file, Some(format!("/{text}")));
        assert!(config.stream.enabled);
    }
}

#[test]
fn path_stays_one_word_in_a_unit_or_is_refused() {
    let cases = [
        ("/a", Some("=-/a\n")),
        ("/a b/%H", Some("=\"-/a b/%%H\"\n")),
        ("/a\nUser=root", None),
        ("/a:/etc", None),
        ("/a\" \"/", None),
    ];
    for (path, expected) in cases {
        let access = Some(Access { mounted: vec![path.into()], hidden: Vec::new() });
        let files =
            plan_files(&Request::default(), &host(), "", &Views { agent: access, audit: None })
                .ok();
        let text = files.map(|mut files| String::from_utf8(files.pop().unwrap().content).unwrap());
        assert_eq!(text.is_some(), expected.is_some(), "{path}");
        assert!(text.zip(expected).is_none_or(|(text, word)| text.contains(word)), "{path}");
    }
}

#[test]
fn only_absent_files_and_templates_are_written() {
    let root = tempfile::tempdir().unwrap();
    let cases = [
        ("a.yaml", FileKind::Text, None, Ok(1)),
        ("b.yaml", FileKind::Text, Some("a: secret\n"), Ok(0)),
        ("c.yaml", FileKind::Text, Some("#a: old\n\n"), Ok(1)),
        ("d.yaml", FileKind::Text, Some("a: old\n"), Err(true)),
        ("e.env", FileKind::Secret, Some("a: old\n"), Err(false)),
        ("f.service", FileKind::Text, Some(""), Err(true)),
        ("g.conf", FileKind::Derived, Some("a: old\n"), Ok(0)),
    ];
    for (name, kind, existing, expected) in cases {
        let path = root.path().join(name);
        existing.iter().for_each(|text| fs::write(&path, text).unwrap());
        let planned = vec![PlannedFile { path, content: b"a: secret\n".into(), kind }];
        let result = Changes::find(&planned, false).map(|changes| changes.files.len());
        assert_eq!(
            result.map_err(|error| error.to_string().contains("secret")),
            expected,
            "{name}"
        );
    }
}

#[test]
fn other_private_files_in_a_mounted_directory_are_hidden() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().canonicalize().unwrap().join(name);
    let files = [("ssl/a.key", 0o600), ("ssl/ca.key", 0o600), ("ssl/ca.crt", 0o644), ("b", 0o600)];
    for (name, mode) in files.into_iter().chain([("ssl/old/a.key", 0o640)]) {
        fs::create_dir_all(path(name).parent().unwrap()).unwrap();
        fs::write(path(name), "").unwrap();
        fs::set_permissions(path(name), fs::Permissions::from_mode(mode)).unwrap();
    }
    fs::set_permissions(path("ssl/old"), fs::Permissions::from_mode(0o755)).unwrap();

    let access = Access::read(&[path("ssl/a.key")], "/usr/bin/etcdr".as_ref()).unwrap();
    assert_eq!(access.mounted, [path("ssl")]);
    assert_eq!(access.hidden, [path("ssl/ca.key"), path("ssl/old/a.key")]);
    assert_eq!(Access::read(&["/etc/passwd".into()], "/opt/bin/etcdr".as_ref()), None);
}

#[test]
fn client_certificate_is_preferred_and_flags_override_it() {
    let etcd = "[--name=a, --data-dir=/d, '--initial-advertise-peer-urls=https://a:2380', \
        --trusted-ca-file=/p/ca.crt, --cert-file=/p/server.crt, --key-file=/p/server.key]";
    let member = Host::new(StaticPod::parse(etcd).unwrap(), None).unwrap();
    let member = kubeadm::member(&member, &kubeadm::pods::StaticPods::new("/manifests".as_ref()));
    let certificates = |given: EtcdAccess| -> Vec<PathBuf> {
        let found = candidates(&given, Some(&member)).into_iter();
        found.filter_map(|access| Some(access.certificate?.0)).collect()
    };

    let detected = ["/p/healthcheck-client.crt", "/p/server.crt"].map(Path::new);
    assert_eq!(certificates(EtcdAccess::default()), detected);
    let certificate = Some(("/mine".into(), "/key".into()));
    assert_eq!(
        certificates(EtcdAccess { certificate, ..Default::default() }),
        [Path::new("/mine")]
    );
}

#[test]
fn update_changes_only_the_settings_of_its_flags() {
    fn copy(host: &mut HostFacts, path: &str) {
        host.copies.push(PlannedFile::new(path, FileKind::Text, ""));
    }
    let mut first = host();
    copy(&mut first, SIGNING_KEY_PATH);
    copy(&mut first, PUBLIC_KEY_PATH);
    let text = agent_configuration(&Request::default(), &first).unwrap()
        + "  http: 10.0.0.1:2383 # mine\nfiles: [/a, /etc/etcdr/etcdr.yaml]\n\
           drills:\n  public_keys:\n    - /mine.pub\n";

    // The flag, and the first words of the lines that are removed and of those that are added.
    type Case = (fn(&mut Request, &mut HostFacts), &'static str, &'static str);
    let cases: [Case; 8] = [
        (|_, _| {}, "", ""),
        (|_, host| host.recipients = vec!["age1abc".into(), "age1def".into()], "", "age1def"),
        (|_, host| host.location = Location::directory("/moved"), "url:", "url:"),
        (|_, host| host.member.access.cacert = Some("/ca".into()), "", "cacert:"),
        (|_, host| copy(host, DRILL_KEY_PATH), "", DRILL_KEY_PATH),
        (|request, _| request.is_unsigned = true, "signing_key:public_key:", ""),
        (|request, _| request.omits_host_files = true, "files:", ""),
        (
            |request, host| {
                request.heartbeat_url = Some("https://a".into());
                copy(host, HEARTBEAT_PATH);
            },
            "",
            "watch:heartbeat_url_file:",
        ),
    ];
    for (set_flag, removed, added) in cases {
        let installed =
            Installed { config: parse(&text).unwrap(), text: text.clone(), is_restored: false };
        let mut host = HostFacts { installed: Some(installed), recipients: Vec::new(), ..host() };
        let mut request = Request { is_update: true, ..Request::default() };
        set_flag(&mut request, &mut host);

        let updated = agent_configuration(&request, &host).unwrap();
        let only_in = |own: &str, other: &str| -> String {
            let lines = own.lines().filter(|line| other.lines().all(|it| it != *line));
            lines.filter_map(|line| line.split_whitespace().find(|it| *it != "-")).collect()
        };
        assert_eq!([only_in(&text, &updated), only_in(&updated, &text)], [removed, added]);
    }
}

#[test]
fn update_that_fails_halfway_is_reverted() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    for name in ["target", "blocked", "later"] {
        fs::write(path(name), "old").unwrap();
    }
    fs::write(path("later.previous"), "older").unwrap();
    fs::create_dir(path("blocked.previous")).unwrap();
    symlink("target", path("link")).unwrap();
    let names = ["link", "added", "blocked", "later"];
    let planned = names.map(|name| PlannedFile::new(path(name), FileKind::Secret, "new"));
    let contents = || names.map(|name| fs::read_to_string(path(name)).unwrap_or_default());

    let refusal = Changes::find(&planned, false).err().unwrap().to_string();
    assert_eq!(names.map(|name| refusal.contains(name)), [true, false, true, true]);

    let changes = Changes::find(&planned, true).unwrap();
    let owner = fs::metadata(root.path()).unwrap();
    changes.apply((owner.uid(), owner.gid())).unwrap_err();
    assert_eq!(contents(), ["new", "new", "old", "old"]);
    changes.revert().unwrap();
    assert_eq!(contents(), ["old", "", "old", "old"]);
    assert!(path("link").is_symlink());
}

#[test]
fn keys_that_credentials_name_are_copied_and_tokens_stay_in_place() {
    let root = tempfile::tempdir().unwrap();
    let [source, named] = ["source", "named"].map(|name| root.path().join(name));
    let destination = root.path().join("etc/store.env");
    fs::write(&named, "content").unwrap();
    for (variable, is_copied) in [
        ("AWS_CA_BUNDLE", true),
        ("GOOGLE_APPLICATION_CREDENTIALS", true),
        ("GOOGLE_SERVICE_ACCOUNT", true),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", false),
        ("AZURE_FEDERATED_TOKEN_FILE", false),
    ] {
        let line = |path: &Path| format!("export {variable}='{}'\n", path.display());
        fs::write(&source, line(&named)).unwrap();
        let Credentials { mut files, in_place } = Credentials::read(&source, &destination).unwrap();
        let text = String::from_utf8(files.pop().unwrap().content).unwrap();
        assert_eq!(in_place.is_empty(), is_copied, "{variable}");
        assert_eq!(files.iter().any(|it| it.content == b"content"), is_copied, "{variable}");
        assert_eq!(text, line(files.first().map_or(&named, |file| &file.path)));
    }
    assert_eq!(replace_path("[/a, /a.b, /b/a]", "/a", "/c"), "[/c, /a.b, /b/a]");
}

#[test]
fn new_credentials_that_expire_are_refused_and_installed_ones_are_kept() {
    let root = tempfile::tempdir().unwrap();
    let [source, destination] = ["source", "store.env"].map(|name| root.path().join(name));
    for (text, is_refused) in [
        ("AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=hunter2", false),
        ("AWS_ACCESS_KEY_ID=a\nAWS_SESSION_TOKEN=", false),
        ("export AWS_CREDENTIAL_EXPIRATION=2099-01-01T00:00:00+00:00", true),
        ("[default]\naws_session_token = hunter2", true),
        ("AWS_WEB_IDENTITY_TOKEN_FILE=/run/token", false),
        ("AZURE_STORAGE_SAS_TOKEN=?se=2099-01-01&sig=hunter2", true),
        ("AZURE_STORAGE_SAS_TOKEN=si=policy&ses=scope&sig=hunter2", false),
        ("GOOGLE_BEARER_TOKEN=hunter2", true),
    ] {
        fs::write(&source, text).unwrap();
        let error = Credentials::read_new(&source, &destination).err();
        assert_eq!(error.is_some(), is_refused, "{text}");
        assert!(!format!("{error:?}").contains("hunter2"), "{text}");
        assert!(Credentials::read(&source, &source).is_ok(), "{text}");
    }
}
