//! The GitHub workflows check their prerequisites first, and cannot skip the Kubernetes tests.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use etcdr_tests::process::{command, finish};
use etcdr_tests::skip;
use serde_json::Value;

use super::script;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn jobs(workflow: &Path) -> serde_json::Map<String, Value> {
    let workflow: Value = serde_saphyr::from_str(&fs::read_to_string(workflow).unwrap()).unwrap();
    workflow["jobs"].as_object().unwrap().clone()
}

/// The position of the first step whose `run` or `uses` contains a text.
fn step(job: &Value, text: &str) -> Option<usize> {
    job["steps"].as_array().unwrap().iter().position(|step| {
        ["run", "uses"].iter().filter_map(|key| step[key].as_str()).any(|it| it.contains(text))
    })
}

#[test]
fn every_job_that_runs_the_tests_installs_micromamba_and_requires_kubernetes() {
    let workflows = root().join(".github/workflows").read_dir().unwrap();
    let jobs = workflows.flat_map(|entry| jobs(&entry.unwrap().path()));
    let testing: Vec<_> = jobs.filter(|(_, job)| step(job, ".ci/run").is_some()).collect();
    assert_eq!(testing.len(), 2);

    for (name, job) in testing {
        let installs = step(&job, "micromamba");
        assert!(installs.is_some() && installs < step(&job, ".ci/run"), "{name}");
        assert_eq!(job["env"]["ETCDR_TEST_REQUIRE_KUBE"], "1", "{name}");
    }
}

#[test]
fn a_release_starts_with_its_prerequisites() {
    let jobs = jobs(&root().join(".github/workflows/release.yml"));
    let first: Vec<_> = jobs.values().filter(|job| job["needs"].is_null()).collect();
    assert_eq!(first.len(), 1);
    assert!(step(first[0], "scripts/check-release").is_some());
    assert_eq!(first[0]["runs-on"], jobs["publish"]["runs-on"]);
}

#[test]
fn missing_kubernetes_is_a_failure_only_where_it_is_required() {
    // A checkout without a cache, and a PATH without micromamba.
    let checkout = tempfile::tempdir().unwrap();
    let bin = checkout.path().join("bin");
    link_tools(&bin, &["dirname", "id", "uname"]);

    for name in ["scripts/kube-packages", "tests/kube/run"] {
        let link = checkout.path().join(name);
        fs::create_dir_all(link.parent().unwrap()).unwrap();
        symlink(root().join(name), &link).unwrap();
        for (required, exit_code) in [("", 0), ("1", 1)] {
            let mut script = command(&link);
            script.env("PATH", &bin).env("ETCDR_TEST_REQUIRE_KUBE", required);
            finish(&mut script, &[]).ends_with(exit_code);
        }
    }
}

/// Creates a directory with links to these installed tools.
fn link_tools(bin: &Path, tools: &[&str]) {
    fs::create_dir(bin).unwrap();
    let path = std::env::var_os("PATH").unwrap();
    for tool in tools {
        let installed =
            std::env::split_paths(&path).map(|dir| dir.join(tool)).find(|p| p.is_file());
        symlink(installed.expect(tool), bin.join(tool)).unwrap();
    }
}

#[test]
#[ignore = "extended: packaging"]
fn each_missing_prerequisite_stops_a_release() {
    if !skip::has_optional_tool("minisign") {
        return;
    }
    // A command that breaks the repository, the tag, and what the error must name.
    let cases = [
        ("true", "v1.2.3", None),
        ("echo '## 1.2.3 (not released)' >CHANGELOG.md", "", None),
        ("rm RELEASE.pub", "v1.2.3", Some("RELEASE.pub")),
        ("rm RELEASE.pub", "", Some("RELEASE.pub")),
        (": >release.key", "v1.2.3", Some("MINISIGN_KEY")),
        ("minisign -G -W -f -p other.pub -s release.key", "v1.2.3", Some("MINISIGN_KEY")),
        ("true", "v1.2.4", Some("Cargo.toml")),
        ("echo '## 1.2.3 (not released)' >CHANGELOG.md", "v1.2.3", Some("CHANGELOG.md")),
        ("echo '## 1.2.30' >CHANGELOG.md", "v1.2.3", Some("CHANGELOG.md")),
        ("rm bin/helm", "v1.2.3", Some("helm")),
    ];
    for (defect, tag, named) in cases {
        let repository = tempfile::tempdir().unwrap();
        let bin = repository.path().join("bin");
        link_tools(&bin, &["minisign", "mktemp", "rm", "sed", "head", "awk"]);
        let set_up = format!(
            "for tool in helm skopeo docker gh cargo; do ln -s /bin/false bin/$tool; done
            echo 'version = \"1.2.3\"' >Cargo.toml; echo '## 1.2.3' >CHANGELOG.md
            minisign -G -W -p RELEASE.pub -s release.key; {defect}"
        );
        finish(command("sh").args(["-ec", &set_up]).current_dir(&repository), &[]).ok();

        let key = fs::read_to_string(repository.path().join("release.key")).unwrap();
        let mut check = command(script("check-release"));
        check.arg(tag).current_dir(&repository).env("PATH", &bin).env("MINISIGN_KEY", key);
        let output = finish(&mut check, &[]);
        assert_eq!(output.code, i32::from(named.is_some()), "{defect}: {output:?}");
        assert!(output.stderr.contains(named.unwrap_or_default()), "{defect}: {output:?}");
    }
}
