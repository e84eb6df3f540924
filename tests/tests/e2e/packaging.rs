//! Tests the packages of `make dist`, built from the binary under test. Each package is extracted
//! or installed as a user would, and its binary must run on every system that the package supports.

mod workflows;

use std::path::{Path, PathBuf};

use etcdr_tests::backup::{BackupFixture, etcdr_binary};
use etcdr_tests::process::{CommandOutput, command, run, run_long_job, run_to_exit};
use etcdr_tests::{skip, versions};
use serde_json::Value;

use crate::run_in_namespace;

fn script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts").join(name)
}

/// Runs `scripts/needed-libc`, which prints the glibc version that a binary requires.
fn needed_libc(program: &Path) -> CommandOutput {
    run(&script_path("needed-libc"), &[&program.display().to_string()])
}

/// Builds the packages with fast compression, and returns the directory that contains them.
fn build_packages(backup: &BackupFixture, signed: bool) -> PathBuf {
    let dist_dir = backup.dir().join("dist");
    let mut dist = command(script_path("dist"));
    dist.arg(etcdr_binary()).arg(&dist_dir).env("ETCDR_DIST_PACKER", "gzip 1");
    dist.env("ETCD_BIN_DIR", &versions::newest().dir);
    // The binary under test was built for this host's glibc.
    dist.env("ETCDR_DIST_GLIBC", needed_libc(etcdr_binary()).assert_ok().stdout_text().trim());
    if signed {
        dist.env("ETCDR_DIST_KEY", backup.path("keys/signing.key"));
    }
    run_long_job(&mut dist).assert_ok();
    dist_dir
}

/// Returns the path of the only package whose name ends with `suffix`.
#[track_caller]
fn find_package(dist_dir: &Path, suffix: &str) -> String {
    let paths =
        dist_dir.read_dir().unwrap().map(|entry| entry.unwrap().path().display().to_string());
    let matches: Vec<_> = paths.filter(|path| path.ends_with(suffix)).collect();
    assert_eq!(matches.len(), 1, "{suffix}: {matches:?}");
    matches[0].clone()
}

#[track_caller]
fn run_tool(program: &str, args: &[&str]) -> CommandOutput {
    run(Path::new(program), args).assert_ok()
}

/// Extracts a tarball into the new directory `name`, and returns that directory.
fn unpack(backup: &BackupFixture, name: &str, archive: &str) -> PathBuf {
    let dir = backup.dir().join(name);
    std::fs::create_dir(&dir).unwrap();
    run_tool("tar", &["-xf", archive, "-C", &dir.display().to_string()]);
    dir
}

#[track_caller]
fn assert_same_version(program: &Path) {
    let version = |program: &Path| run(program, &["--version"]).assert_ok().stdout_text();
    assert_eq!(version(program), version(etcdr_binary()));
}

#[test]
#[ignore = "extended: packaging"]
fn published_packages_are_complete_and_run() {
    let backup = BackupFixture::new();
    let signed = skip::has_optional_tool("minisign");
    let dist_dir = build_packages(&backup, signed);

    if signed {
        let sums = dist_dir.join("SHA256SUMS");
        let key = backup.path("keys/signing.pub");
        run_tool("minisign", &["-V", "-p", &key, "-m", &sums.display().to_string()]);
        std::fs::remove_file(dist_dir.join("SHA256SUMS.minisig")).unwrap();
    }

    let mut sums = command("sha256sum");
    let checked =
        run_to_exit(sums.args(["-c", "SHA256SUMS"]).current_dir(&dist_dir), &[]).assert_ok();
    let packages = dist_dir.read_dir().unwrap().count() - 1;
    assert_eq!(checked.stdout_text().lines().count(), packages, "{checked:?}");
    assert_same_version(Path::new(&find_package(
        &dist_dir,
        &format!("{}-linux", std::env::consts::ARCH),
    )));

    let archive = unpack(&backup, "archive", &find_package(&dist_dir, "linux.tar.gz"));
    let dir = archive.read_dir().unwrap().next().unwrap().unwrap().path();
    assert_same_version(&dir.join("etcdr"));
    for file in ["LICENSE-MIT", "README.md", "examples/config/production.yaml"] {
        assert!(dir.join(file).is_file(), "{file}");
    }
    let completions = std::fs::read_to_string(dir.join("completions/etcdr.bash")).unwrap();
    assert!(completions.contains("snapshot"), "{completions}");

    check_image(&backup, "plain", &find_package(&dist_dir, "linux-image.tar"), &["etcdr"]);
    let programs = ["etcdr", "etcd", "etcdctl"];
    check_image(&backup, "with-etcd", &find_package(&dist_dir, "image-etcd.tar"), &programs);

    let packages = [
        (".deb", "dpkg-deb", "dpkg-deb -x \"$1\" ."),
        (".rpm", "rpmbuild", "rpm2archive - <\"$1\" | tar -xz"),
    ];
    for (suffix, required_tool, extract_script) in packages {
        if skip::has_optional_tool(required_tool) {
            check_installed(&backup, &find_package(&dist_dir, suffix), extract_script);
        }
    }

    if skip::has_optional_tool("dpkg-deb") {
        for debian in ["bullseye", "trixie"] {
            check_in_debian(&backup, debian, &find_package(&dist_dir, ".deb"));
        }
    }
}

/// Installs the package in a Debian chroot. If glibc is too old there, the installation must fail
/// on that dependency. Otherwise the installed binary must run.
fn check_in_debian(backup: &BackupFixture, debian: &str, package: &str) {
    let system = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.cache/debian");
    let system = system.join(debian).with_extension("tar");
    if !system.is_file() {
        return skip::record(&format!("`make setup` could not build a Debian {debian} system"));
    }

    // dpkg assigns files to the package's user, so a user namespace must map more users than root.
    let is_root = run_tool("id", &["-u"]).stdout_text().trim() == "0";
    let as_root = if is_root { "env" } else { "unshare -Ur --map-auto" };
    let install = format!(
        "mkdir {debian}; {as_root} tar -C {debian} -xf \"$1\"; cp \"$2\" {debian}/tmp/etcdr.deb
        {as_root} chroot {debian} sh -c 'dpkg-query -W -f \"\\${{Version}}\\n\" libc6
            dpkg -i /tmp/etcdr.deb >&2 && etcdr --version && id etcdr'"
    );
    let mut shell = command("sh");
    shell.args(["-ec", &install, "sh"]).arg(&system).arg(package).current_dir(backup.dir());
    let output = run_to_exit(&mut shell, &[]);

    let installed_libc =
        output.stdout_text().lines().next().expect("the version of libc6").to_owned();
    let required_libc = needed_libc(etcdr_binary()).assert_ok().stdout_text().trim().to_owned();
    if required_libc == "none" || major_minor(&required_libc) <= major_minor(&installed_libc) {
        assert!(output.assert_ok().stdout_text().contains("(etcdr)"), "{debian} has no user etcdr");
    } else {
        output.assert_code(1).assert_stderr(&format!("depends on libc6 (>= {required_libc})"));
    }
}

/// Returns the first two numbers of a version string.
fn major_minor(version: &str) -> Vec<u32> {
    let parts = version.split(|c: char| !c.is_ascii_digit());
    parts.take(2).map(|number| number.parse().expect("a number")).collect()
}

#[test]
#[ignore = "extended: packaging"]
fn binary_that_needs_a_newer_libc_is_not_packaged() {
    let backup = BackupFixture::new();
    // Each case has a name, a C program, compiler flags, and the expected result of `needed-libc`.
    let cases = [
        ("static", "int main(void) { return 0; }", "-static", Ok("none")),
        (
            "2.25",
            "int getentropy(void *, long); int main(void) { return getentropy(0, 0); }",
            "",
            Ok("2."),
        ),
        (
            "musl",
            "void _start(void) {}",
            "-nostdlib -pie -Wl,--dynamic-linker=/lib/ld-musl.so.1",
            Err("not glibc"),
        ),
    ];
    for (name, source, flags, expected) in cases {
        let compile = format!("echo '{source}' | cc -xc - {flags} -o {name}");
        let mut shell = command("sh");
        run_to_exit(shell.args(["-ec", &compile]).current_dir(backup.dir()), &[]).assert_ok();
        let program = backup.dir().join(name);

        let output = needed_libc(&program);
        match expected {
            Ok(version) => assert!(output.assert_ok().stdout_text().starts_with(version), "{name}"),
            Err(reason) => drop(output.assert_code(1).assert_stderr(reason)),
        }
    }
    needed_libc(Path::new("/etc/passwd")).assert_code(1);

    let [too_new_binary, dist_dir] = ["2.25", "dist"].map(|name| backup.path(name));
    run(&script_path("dist"), &[&too_new_binary, &dist_dir])
        .assert_code(1)
        .assert_stderr("packages are made for 2.17");
    assert!(!Path::new(&dist_dir).exists(), "something was made");
}

/// Extracts a `.deb` or `.rpm` package with `extract_script`, and checks the installed files.
fn check_installed(backup: &BackupFixture, package: &str, extract_script: &str) {
    let root = tempfile::tempdir_in(backup.dir()).unwrap();
    let mut shell = command("sh");
    shell.args(["-ec", extract_script, "sh", package]).current_dir(root.path());
    run_to_exit(&mut shell, &[]).assert_ok();
    assert_same_version(&root.path().join("usr/bin/etcdr"));

    let unit = root.path().join("usr/lib/systemd/system/etcdr-agent.service");
    let unit = std::fs::read_to_string(unit).unwrap();
    assert!(unit.contains("\nExecStart=/usr/bin/etcdr agent "), "{unit}");

    for task in ["audit", "drill", "prune"] {
        let units = root.path().join("usr/lib/systemd/system");
        let unit = std::fs::read_to_string(units.join(format!("etcdr-{task}.service"))).unwrap();
        assert!(unit.contains(&format!("\nExecStart=/usr/bin/etcdr {task} ")), "{unit}");
        assert!(units.join(format!("etcdr-{task}.timer")).is_file(), "{task}");
    }

    // The packaged configuration has no effect until the user edits it.
    let config = root.path().join("etc/etcdr/etcdr.yaml").display().to_string();
    backup.run(&["snapshot", "list", "--config", &config]).assert_ok();
}

/// Checks the digests of a container image from its index down to its layer, and runs `programs` in
/// a chroot that contains only that layer.
fn check_image(backup: &BackupFixture, name: &str, package: &str, programs: &[&str]) {
    let image = unpack(backup, name, package);
    let verified_blob = |descriptor: &Value| {
        let digest =
            descriptor["digest"].as_str().and_then(|text| text.strip_prefix("sha256:")).unwrap();
        let path = image.join("blobs/sha256").join(digest);
        let sum = run_tool("sha256sum", &[&path.display().to_string()]).stdout_text();
        assert!(sum.starts_with(digest), "{sum}");
        assert_eq!(descriptor["size"], path.metadata().unwrap().len());
        path
    };
    let read_json =
        |path: PathBuf| -> Value { serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap() };

    let manifest = read_json(verified_blob(&read_json(image.join("index.json"))["manifests"][0]));
    let config = read_json(verified_blob(&manifest["config"]))["config"].clone();
    assert_eq!(config["User"], "65532:65532");
    assert_eq!(config["Entrypoint"][0], "/usr/local/bin/etcdr");

    let root_name = format!("{name}-files");
    let layer = verified_blob(&manifest["layers"][0]).display().to_string();
    let root = unpack(backup, &root_name, &layer);
    assert!(root.join("etc/ssl/certs/ca-certificates.crt").is_file());
    assert_eq!(root.join("usr/local/bin/etcd").exists(), programs.contains(&"etcd"));

    for program in programs {
        let version_arg = if *program == "etcdctl" { "version" } else { "--version" };
        let chroot_command = format!("chroot {root_name} /usr/local/bin/{program} {version_arg}");
        let Some(output) = run_in_namespace(backup, &chroot_command) else { return };
        assert!(
            output.assert_ok().stdout_text().contains("ersion") || *program == "etcdr",
            "{program}"
        );
    }
}
