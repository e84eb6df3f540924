//! The GitHub workflows check their prerequisites first, and cannot skip the Kubernetes tests.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::skip;
use serde_json::Value;

use super::script_path;

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read_jobs(workflow: &Path) -> serde_json::Map<String, Value> {
    let workflow: Value = serde_saphyr::from_str(&fs::read_to_string(workflow).unwrap()).unwrap();
    workflow["jobs"].as_object().unwrap().clone()
}

/// Returns the index of the first step whose `run` or `uses` contains `text`.
fn find_step(job: &Value, text: &str) -> Option<usize> {
    job["steps"].as_array().unwrap().iter().position(|step| {
        ["run", "uses"]
            .iter()
            .filter_map(|key| step[key].as_str())
            .any(|value| value.contains(text))
    })
}

#[test]
fn every_job_that_runs_the_tests_installs_micromamba_and_requires_kubernetes() {
    let workflows = workspace_root().join(".github/workflows").read_dir().unwrap();
    let jobs = workflows.flat_map(|entry| read_jobs(&entry.unwrap().path()));
    let test_jobs: Vec<_> = jobs.filter(|(_, job)| find_step(job, ".ci/run").is_some()).collect();
    assert_eq!(test_jobs.len(), 2);

    for (name, job) in test_jobs {
        let install_step = find_step(&job, "micromamba");
        assert!(install_step.is_some() && install_step < find_step(&job, ".ci/run"), "{name}");
        assert_eq!(job["env"]["ETCDR_TEST_REQUIRE_KUBE"], "1", "{name}");
    }
}

#[test]
fn release_workflow_checks_prerequisites_first() {
    let jobs = read_jobs(&workspace_root().join(".github/workflows/release.yml"));
    let initial_jobs: Vec<_> = jobs.values().filter(|job| job["needs"].is_null()).collect();
    assert_eq!(initial_jobs.len(), 1);
    assert!(find_step(initial_jobs[0], "scripts/check-release").is_some());
    assert_eq!(initial_jobs[0]["runs-on"], jobs["publish"]["runs-on"]);
}

#[test]
fn missing_kubernetes_is_a_failure_only_where_it_is_required() {
    // Simulates a checkout without a cache, and a `PATH` without micromamba.
    let checkout = tempfile::tempdir().unwrap();
    let bin = checkout.path().join("bin");
    link_tools(&bin, &["dirname", "id", "uname"]);

    let link = checkout.path().join("scripts/kube-packages");
    fs::create_dir_all(link.parent().unwrap()).unwrap();
    symlink(script_path("kube-packages"), &link).unwrap();
    for (required, exit_code) in [("", 0), ("1", 1)] {
        let mut process = command(&link);
        process.env("PATH", &bin).env("ETCDR_TEST_REQUIRE_KUBE", required);
        run_to_exit(&mut process, &[]).assert_code(exit_code);
    }
}

/// Creates the directory `bin` with symlinks to the given installed tools.
fn link_tools(bin: &Path, tools: &[&str]) {
    fs::create_dir(bin).unwrap();
    let path = std::env::var_os("PATH").unwrap();
    for tool in tools {
        let installed = std::env::split_paths(&path)
            .map(|dir| dir.join(tool))
            .find(|candidate| candidate.is_file());
        symlink(installed.expect(tool), bin.join(tool)).unwrap();
    }
}

#[test]
#[ignore = "extended: packaging"]
fn each_missing_prerequisite_stops_a_release() {
    if !skip::has_optional_tool("minisign") {
        return;
    }

    // Each case has a command that breaks the checkout, the tag, and text that the error must
    // contain (`None` if the check must pass).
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
    for (defect, tag, expected_error) in cases {
        let repository = tempfile::tempdir().unwrap();
        let bin = repository.path().join("bin");
        link_tools(&bin, &["minisign", "mktemp", "rm", "sed", "head", "awk"]);
        let setup_script = format!(
            "for tool in helm skopeo docker gh cargo; do ln -s /bin/false bin/$tool; done
            echo 'version = \"1.2.3\"' >Cargo.toml; echo '## 1.2.3' >CHANGELOG.md
            minisign -G -W -p RELEASE.pub -s release.key; {defect}"
        );
        run_to_exit(command("sh").args(["-ec", &setup_script]).current_dir(&repository), &[])
            .assert_ok();

        let key = fs::read_to_string(repository.path().join("release.key")).unwrap();
        let mut check = command(script_path("check-release"));
        check.arg(tag).current_dir(&repository).env("PATH", &bin).env("MINISIGN_KEY", key);
        let output = run_to_exit(&mut check, &[]);
        assert_eq!(output.code, i32::from(expected_error.is_some()), "{defect}: {output:?}");
        assert!(output.stderr.contains(expected_error.unwrap_or_default()), "{defect}: {output:?}");
    }
}
