//! Tests for the decisions of an installation. `tests/systemd` runs it on hosts.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use etcdr_repository::Location;
use etcdr_schemas::{ClusterId, Revision};

use super::access::Access;
use super::configuration::settings_for_checks;
use super::execute::select_missing_files;
use super::files::{FileKind, PlannedFile, plan_files};
use super::member::{ProvedMember, candidates};
use super::probe::HostFacts;
use super::{EtcdAccess, Request};
use crate::kubernetes::kubeadm::{Host, StaticPod};
use crate::recovery::recover::LocalMember;

fn host() -> HostFacts {
    let access = EtcdAccess { endpoint: Some("https://a:2379".into()), ..EtcdAccess::default() };
    HostFacts {
        runner: None,
        member: ProvedMember {
            access,
            cluster_id: ClusterId(1),
            revision: Revision(5),
            members: Vec::new(),
        },
        host_files: Vec::new(),
        access: None,
        location: Location::directory("/backups"),
        recipients: vec!["age1abc".into()],
        credentials: None,
        signing_keys: None,
        other_http_address: None,
        program: None,
    }
}

#[test]
fn text_from_flags_stays_text_in_the_configuration() {
    for text in
        ["a: b", "a\nstream: {}", "#a", "null", "007", "/a #b", "/a:", "'\"\\", "*a", "a://b,"]
    {
        let mut host = host();
        host.member.access.login = Some((text.into(), format!("/{text}").into()));
        let config = settings_for_checks(&Request::default(), &host).unwrap().config;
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
        let files = plan_files(&Request::default(), &HostFacts { access, ..host() }).ok();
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
    ];
    for (name, kind, existing, expected) in cases {
        let path = root.path().join(name);
        existing.iter().for_each(|text| fs::write(&path, text).unwrap());
        let planned = vec![PlannedFile { path, content: b"a: secret\n".into(), kind }];
        let result = select_missing_files(planned).map(|missing| missing.len());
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

    let access = Access::read(&[path("ssl/a.key")]).unwrap();
    assert_eq!(access.mounted, [path("ssl")]);
    assert_eq!(access.hidden, [path("ssl/ca.key"), path("ssl/old/a.key")]);
    assert_eq!(Access::read(&["/etc/passwd".into()]), None);
}

#[test]
fn client_certificate_is_preferred_and_flags_override_it() {
    let etcd = "[--name=a, --data-dir=/d, '--initial-advertise-peer-urls=https://a:2380', \
        --trusted-ca-file=/p/ca.crt, --cert-file=/p/server.crt, --key-file=/p/server.key]";
    let member = Host::new(StaticPod::parse(etcd).unwrap(), None).unwrap();
    let member = LocalMember::from_kubeadm(&member);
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
