//! Checks that the contract crates do no I/O, and that one module makes local writes durable.

use super::tokens::tokenize;
use super::{
    apply_rule, assert_no_findings, code_lines, product_sources, read_files, without_tests,
};

/// The names through which the standard library reaches files, the network, threads and the clock.
/// Names are matched rather than paths, so that no form of `use` hides them.
const IO_NAMES: [&str; 22] = [
    "fs",
    "canonicalize",
    "exists",
    "try_exists",
    "is_dir",
    "is_file",
    "read_dir",
    "read_link",
    "symlink_metadata",
    "stdin",
    "stdout",
    "stderr",
    "TcpListener",
    "TcpStream",
    "UdpSocket",
    "UnixStream",
    "to_socket_addrs",
    "thread",
    "Instant",
    "SystemTime",
    "file_watch",
    "etcdr_file_watch",
];

/// The line that keeps the public path of `file_watch`.
const RE_EXPORT: &str = "pub use etcdr_file_watch as file_watch;";

/// Reports each of `names` in the product code of a file.
fn name_findings(path: &str, text: &str, names: &[&str]) -> Vec<String> {
    let tokens = tokenize(without_tests(text)).into_iter();
    let hits = tokens.filter(|token| names.contains(&token.text));
    hits.map(|token| format!("{path}:{}: must not use {}", token.line, token.text)).collect()
}

fn io_findings(path: &str, text: &str) -> Vec<String> {
    name_findings(path, &text.replace(RE_EXPORT, ""), &IO_NAMES)
}

fn sync_findings(path: &str, text: &str) -> Vec<String> {
    if path == "restore-engine/src/disk/durable.rs" {
        return Vec::new();
    }
    name_findings(path, text, &["sync_all", "sync_data", "fsync", "fdatasync"])
}

#[test]
fn schemas_do_no_io() {
    let sources = read_files("schemas/src", ".rs");
    assert!(sources.len() > 10, "the sources were not found");
    assert_no_findings(apply_rule(sources, io_findings));

    for (code, count) in [
        ("std::fs::read(path)", 1),
        ("use std::{fmt, fs as files};", 1),
        ("std::thread::Builder::new()", 1),
        ("use std::time::{Duration, Instant};", 1),
        ("if path.exists() {}", 1),
        ("crate::file_watch::read(path, 1)", 1),
        ("// std::fs\nlet text = \"thread\";", 0),
    ] {
        assert_eq!(io_findings("schemas/src/x.rs", code).len(), count, "{code}");
    }
}

#[test]
fn archive_graph_does_no_io() {
    let sources = read_files("crates/backup/src/archive/graph", ".rs");
    assert!(sources.len() > 10, "the sources were not found");
    assert_no_findings(apply_rule(sources, |path, text| {
        name_findings(path, text, &["async", "fs", "Repository", "BackupCacheLoader"])
    }));
}

#[test]
fn only_the_platform_crate_names_a_platform() {
    let mut sources = product_sources();
    let exempt = ["crates/platform/", "tests", "schemas/", "restore-engine/", "crates/repository/"];
    sources.retain(|(path, _)| !exempt.iter().any(|part| path.contains(part)));
    let findings = |path: &str, text: &str| -> Vec<String> {
        let names = ["platform::kubeadm", "Host::read", "find_on_host", "\"k3s\"", "\"rke2\""];
        let used = names.iter().filter(|name| without_tests(text).contains(**name));
        used.map(|name| format!("{path}: must not use {name}")).collect()
    };
    assert_no_findings(apply_rule(sources, findings));
    assert_eq!(findings("cli/src/x.rs", "let host = Host::read(&[]);").len(), 1);
}

#[test]
fn recover_names_no_platform() {
    let mut sources = read_files("crates/host/src/recover", ".rs");
    sources.retain(|(path, _)| !path.contains("tests"));
    let findings = |path: &str, text: &str| -> Vec<String> {
        let names = ["kubeadm", "k3s", "rke2", "systemd", "systemctl", "journalctl", "static pod"];
        let hits = code_lines(text).filter_map(|(number, line)| {
            let name = names.iter().find(|name| line.to_lowercase().contains(**name))?;
            Some(format!("{path}:{number}: only platform may name {name}"))
        });
        hits.collect()
    };
    assert_no_findings(apply_rule(sources, findings));
    assert_eq!(findings("x.rs", "let command = \"systemctl stop etcd\";").len(), 1);
}

#[test]
fn only_durable_syncs_files() {
    let sources = product_sources();
    assert_no_findings(apply_rule(sources, sync_findings));
    assert_eq!(sync_findings("crates/host/src/x.rs", "File::open(dir)?.sync_all()").len(), 1);
}

/// `remove_dir_all` fails if a running process adds a file meanwhile.
#[test]
fn tests_remove_directories_with_remove_tree() {
    let mut sources = read_files("tests", ".rs");
    sources.retain(|(path, _)| {
        !path.starts_with("tests/src/bin/") && !path.starts_with("tests/runner/")
    });
    let findings = |path: &str, text: &str| name_findings(path, text, &["remove_dir_all"]);
    assert_no_findings(apply_rule(sources, findings));
}
