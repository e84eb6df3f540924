//! Enforces the license, ban and source rules in `deny.toml` without requiring cargo-deny. The
//! lists come from that file, and the packages come from `cargo tree`.

use std::collections::BTreeSet;

use super::{apply_rule, assert_no_findings, cargo_tree, read_files, workspace_root};

/// An external package in the output of `cargo tree`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Package {
    name: String,
    /// The license, as an SPDX expression.
    license: String,
    /// The package's source, or an empty string for the default registry.
    source: String,
}

/// Returns every external package that is built for any of `targets` with all features, including
/// those for tests.
fn external_packages(targets: &[String]) -> BTreeSet<Package> {
    let mut packages = BTreeSet::new();
    for target in targets {
        let text =
            cargo_tree(&["--workspace", "--all-features", "--target", target, "--format={p}|{l}"]);
        packages.extend(text.lines().filter_map(parse_package));
    }
    packages
}

/// Parses a line such as `age v0.12.1|MIT OR Apache-2.0`. Returns `None` for a workspace package.
fn parse_package(line: &str) -> Option<Package> {
    let (package, license) = line.split_once('|')?;
    let (name, rest) = package.split_once(' ')?;
    let source = rest.split_once(" (").map_or("", |(_, source)| source.trim_end_matches(')'));
    let source = source.trim_start_matches("proc-macro").trim_start_matches(") (");
    let is_workspace_package = source.starts_with('/');
    let license = license.trim_end_matches(" (*)").to_owned();
    (!is_workspace_package).then(|| Package {
        name: name.to_owned(),
        license,
        source: source.to_owned(),
    })
}

/// Returns the entries of the list `key` in `deny.toml`. The list ends at the first `]` at the end
/// of a line.
fn parse_deny_list(text: &str, key: &str) -> Vec<String> {
    let list_start = format!("\n{key} = [");
    let list_body = text.split_once(&list_start).map_or("", |(_, rest)| rest);
    let list_body = list_body.split("]\n").next().unwrap_or_default();
    let lines = list_body.lines().filter(|line| !line.trim_start().starts_with('#'));
    match key {
        // Each line has one entry, in which the package name is followed by a reason.
        "deny" => lines.filter_map(|line| line.split('"').nth(1)).map(str::to_owned).collect(),
        _ => lines.flat_map(|line| line.split('"').skip(1).step_by(2)).map(str::to_owned).collect(),
    }
}

/// Returns `true` if the `allowed` licenses satisfy an SPDX expression. `/` is an obsolete form of
/// `OR`.
fn is_license_allowed(expression: &str, allowed: &[String]) -> bool {
    let spaced = expression.replace('(', " ( ").replace(')', " ) ").replace('/', " OR ");
    is_expression_allowed(&spaced.split_whitespace().collect::<Vec<_>>(), allowed)
}

/// Evaluates an SPDX expression that has been split into words.
fn is_expression_allowed(words: &[&str], allowed: &[String]) -> bool {
    let is_allowed = |part: &Vec<&str>| is_expression_allowed(part, allowed);
    match (split_at_operator(words, "OR"), split_at_operator(words, "AND")) {
        (alternatives, _) if alternatives.len() > 1 => alternatives.iter().any(is_allowed),
        (_, conjuncts) if conjuncts.len() > 1 => conjuncts.iter().all(is_allowed),
        _ => match words {
            ["(", inside @ .., ")"] => is_expression_allowed(inside, allowed),
            _ => allowed.contains(&words.join(" ")),
        },
    }
}

/// Splits `words` at each `operator` that is outside parentheses.
fn split_at_operator<'a>(words: &[&'a str], operator: &str) -> Vec<Vec<&'a str>> {
    let mut parts = vec![Vec::new()];
    let mut depth = 0;
    for word in words {
        depth += match *word {
            "(" => 1,
            ")" => -1,
            _ => 0,
        };
        match parts.last_mut() {
            Some(part) if depth > 0 || *word != operator => part.push(*word),
            _ => parts.push(Vec::new()),
        }
    }
    parts
}

/// Reports packages that have a disallowed license, are banned, or are not from the default
/// registry.
fn package_findings(packages: &BTreeSet<Package>, deny: &str) -> Vec<String> {
    let allowed = parse_deny_list(deny, "allow");
    let banned = parse_deny_list(deny, "deny");

    let mut findings = Vec::new();
    for Package { name, license, source } in packages {
        if !is_license_allowed(license, &allowed) {
            findings.push(format!("{name}: deny.toml does not allow the licence {license:?}"));
        }
        if banned.contains(name) {
            findings.push(format!("{name}: deny.toml bans it"));
        }
        if !source.is_empty() {
            findings.push(format!("{name} comes from {source}"));
        }
    }
    findings
}

#[test]
fn all_built_packages_comply_with_deny_toml() {
    let deny = std::fs::read_to_string(workspace_root().join("deny.toml")).expect("deny.toml");
    let packages = external_packages(&parse_deny_list(&deny, "targets"));
    assert!(packages.len() > 100, "cargo shows {} packages", packages.len());
    assert_no_findings(package_findings(&packages, &deny));

    let check = |line: &str, expected: usize| {
        let findings = package_findings(&parse_package(line).into_iter().collect(), &deny);
        assert_eq!(findings.len(), expected, "{line}: {findings:?}");
    };
    check("ours v0.1.0 (/somewhere/ours)|", 0);
    check("good v0.1.0 (proc-macro)|MIT/Apache-2.0 (*)", 0);
    check("good v0.1.0|ISC AND (GPL-3.0-only OR MIT-0)", 0);
    check("good v0.1.0|Apache-2.0 WITH LLVM-exception OR GPL-2.0-only", 0);
    check("copyleft v0.1.0|GPL-3.0-only", 1);
    check("copyleft v0.1.0|MIT AND (GPL-3.0-only OR SSPL-1.0)", 1);
    check("unclear v0.1.0|", 1);
    check("forked v0.1.0 (https://example.com/forked#12345678)|MIT", 1);
    check("ring v0.17.14|Apache-2.0 AND ISC", 1);
    check("serde_yaml v0.9.0|MIT", 1);
}

/// Reports dependencies whose version requirement is `*`.
fn wildcard_findings(path: &str, manifest: &str) -> Vec<String> {
    let wildcards = manifest.lines().filter(|line| line.replace(' ', "").contains("=\"*\""));
    wildcards.map(|line| format!("{path}: any version will do for {line}")).collect()
}

#[test]
fn every_dependency_has_a_version() {
    let manifests = read_files(".", "Cargo.toml");
    assert!(manifests.len() >= 8, "the manifests were not found");
    assert_no_findings(apply_rule(manifests, wildcard_findings));
    assert_eq!(wildcard_findings("x", "a = \"1\"\nb = { version = \"*\" }").len(), 1);
}
