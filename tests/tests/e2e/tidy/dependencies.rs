//! Checks that every dependency is used, and that tests and the binary can share one build.
//!
//! An unused dependency wastes build time, and a dependency that only tests use does not belong in
//! the binary. A shared dependency is built only once if tests and the binary enable the same
//! features.

use std::collections::BTreeSet;

use cargo_metadata::DependencyKind;
use std::path::Path;

use super::paths::code_tokens;
use super::tokens::tokenize;
use super::{FEATURES_CRATE, assert_no_findings, cargo_tree, metadata, read_files};

/// The dependencies that are allowed to be unused, as pairs of crate and dependency. Do not add to
/// this list.
const ALLOWED_UNUSED: [(&str, &str); 0] = [];

/// The dependencies of a workspace crate, under the names that its code uses for them.
#[derive(Default)]
struct CrateDependencies {
    name: String,
    normal: Vec<String>,
    dev: Vec<String>,
}

/// Returns the dependencies and the source files of each workspace crate.
fn workspace_members() -> Vec<(CrateDependencies, Vec<(String, String)>)> {
    let root = metadata().workspace_root;
    let packages = metadata().packages.into_iter();
    let members = packages.filter(|package| package.name != FEATURES_CRATE).map(|package| {
        let dependency_names = |kind| {
            let dependencies = package.dependencies.iter().filter(move |dependency| {
                dependency.kind == kind && dependency.name != FEATURES_CRATE
            });
            let code_names = dependencies
                .map(|dependency| dependency.rename.as_ref().unwrap_or(&dependency.name));
            code_names.map(|name| name.replace('-', "_")).collect()
        };
        let dir = package.manifest_path.parent().unwrap().strip_prefix(&root).unwrap();
        let mut sources = read_files(dir.as_str(), ".rs");
        if dir == "tests" {
            // The other directories are crates of their own.
            sources.retain(|(path, _)| {
                path.starts_with("tests/src/") || path.starts_with("tests/tests/")
            });
        }
        let member = CrateDependencies {
            name: package.name.to_string(),
            normal: dependency_names(DependencyKind::Normal),
            dev: dependency_names(DependencyKind::Development),
        };
        (member, with_included_modules(sources))
    });
    members.collect()
}

/// Adds the modules that a crate's tests include from another crate with `#[path]`, because the
/// dependencies of those modules count as used.
fn with_included_modules(mut sources: Vec<(String, String)>) -> Vec<(String, String)> {
    let mut dirs = BTreeSet::new();
    for (path, text) in sources.iter().filter(|(path, _)| !path.contains("/src/")) {
        for rest in text.split("#[path = \"../../../").skip(1) {
            let included = format!("../../../{}", rest.split('"').next().unwrap());
            let mut dir = Path::new(path).parent().unwrap();
            for _ in included.matches("../") {
                dir = dir.parent().unwrap();
            }
            dirs.insert(dir.join(included.trim_start_matches("../")).with_file_name(""));
        }
    }
    sources.extend(dirs.iter().flat_map(|dir| read_files(dir.to_str().unwrap(), ".rs")));
    sources
}

/// Reports unused dependencies, and normal dependencies that only tests use. The paths in `sources`
/// start with the crate's directory.
fn dependency_findings(member: &CrateDependencies, sources: &[(String, String)]) -> Vec<String> {
    let is_test = |path: &str| !path.contains("/src/") || path.ends_with("/tests.rs");
    let product_tokens: BTreeSet<&str> = sources
        .iter()
        .filter(|(path, _)| !is_test(path))
        .flat_map(|(_, text)| code_tokens(text))
        .map(|token| token.text)
        .collect();
    let all_tokens: BTreeSet<&str> =
        sources.iter().flat_map(|(_, text)| tokenize(text)).map(|token| token.text).collect();

    let crate_name = member.name.as_str();
    let is_unused =
        |name: &str| !all_tokens.contains(name) && !ALLOWED_UNUSED.contains(&(crate_name, name));
    let mut findings = Vec::new();
    for name in member.normal.iter().map(String::as_str) {
        if is_unused(name) {
            findings.push(format!("{crate_name} does not name {name}"));
        } else if all_tokens.contains(name)
            && !product_tokens.contains(name)
            && crate_name != "etcdr-tests"
        {
            findings.push(format!("only tests of {crate_name} name {name}"));
        }
    }

    let unused_dev = member.dev.iter().filter(|name| is_unused(name));
    findings.extend(unused_dev.map(|name| format!("no test of {crate_name} names {name}")));
    findings
}

/// Returns each package that Cargo builds for `selection`, with its features.
fn built_packages(selection: &[&str]) -> BTreeSet<String> {
    // Without a target, Cargo's tree merges a build tool's dependencies with those of the product.
    let flags = ["--target=host-tuple", "--format={p} with {f}"];
    let tree = cargo_tree(&[selection, &flags].concat());
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn binary_and_the_tests_of_each_crate_share_one_build() {
    let shared = built_packages(&["--workspace"]);
    let findings = |selection: &[&str]| -> Vec<String> {
        let describe = |package| format!("{selection:?} builds {package}; see {FEATURES_CRATE}");
        built_packages(selection).difference(&shared).map(describe).collect()
    };

    // The Makefile builds the binary this way.
    assert_no_findings(findings(&["--workspace", "--edges=no-dev"]));
    let is_tool = |name: &str| name == FEATURES_CRATE || name == "etcdr-test-runner";
    for package in metadata().packages.iter().filter(|package| !is_tool(&package.name)) {
        assert_no_findings(findings(&["--package", &package.name]));
    }
    assert!(!findings(&["--package=etcdr", "--edges=no-dev"]).is_empty());
}

#[test]
fn every_dependency_is_used() {
    let members = workspace_members();
    assert!(members.len() >= 7, "the crates were not found");
    let findings =
        members.iter().flat_map(|(member, sources)| dependency_findings(member, sources));
    assert_no_findings(findings.collect());

    let check = |path: &str, text: &str, expected: &[&str]| {
        let name = "x".to_owned();
        let names = || vec!["a_b".to_owned()];
        let sources = [(path.to_owned(), text.to_owned())];
        let normal = CrateDependencies {
            name: name.clone(),
            normal: names(),
            ..CrateDependencies::default()
        };
        let tests = CrateDependencies { name, dev: names(), ..CrateDependencies::default() };
        let findings =
            [normal, tests].map(|member| dependency_findings(&member, &sources)).concat();
        assert_eq!(findings, expected, "{text}");
    };
    check("x/src/y.rs", "use a_b::C;", &[]);
    check(
        "x/src/y.rs",
        "// a_b\nlet a_b2 = \"a_b\";",
        &["x does not name a_b", "no test of x names a_b"],
    );
    check("x/src/y.rs", "#[cfg(test)]\nmod tests { use a_b::C; }", &["only tests of x name a_b"]);
    check("x/tests/y.rs", "use a_b::C;", &["only tests of x name a_b"]);
}
