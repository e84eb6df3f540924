//! What `make dist` publishes, packed from the binary under test: each package is unpacked or
//! installed as its user would do it, and the program in it runs wherever the package says so.

mod workflows;

use std::path::{Path, PathBuf};

use etcdr_tests::backup::{Backup, etcdr};
use etcdr_tests::process::{Said, command, finish, run};
use etcdr_tests::{skip, versions};
use serde_json::Value;

use crate::in_namespace;

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts").join(name)
}

/// What the check says that packages go through.
fn needed_libc(program: &Path) -> Said {
    run(&script("needed-libc"), &[&program.display().to_string()])
}

/// Packs the binary into the folder `dist` of the place, compressed in a hurry.
fn pack(place: &Backup, signed: bool) -> PathBuf {
    let out = place.dir().join("dist");
    let mut dist = command(script("dist"));
    dist.arg(etcdr()).arg(&out).env("ETCDR_DIST_PACKER", "gzip 1");
    dist.env("ETCD_BIN_DIR", &versions::newest().dir);
    // The binary under test was made for this machine.
    dist.env("ETCDR_DIST_GLIBC", needed_libc(etcdr()).ok().stdout_text().trim());
    if signed {
        dist.env("ETCDR_DIST_KEY", place.path("keys/signing.key"));
    }
    finish(&mut dist, &[]).ok();
    out
}

/// The one package whose name ends so.
#[track_caller]
fn package(out: &Path, ending: &str) -> String {
    let all = out.read_dir().unwrap().map(|entry| entry.unwrap().path().display().to_string());
    let found: Vec<_> = all.filter(|path| path.ends_with(ending)).collect();
    assert_eq!(found.len(), 1, "{ending}: {found:?}");
    found[0].clone()
}

#[track_caller]
fn tool(program: &str, args: &[&str]) -> Said {
    run(Path::new(program), args).ok()
}

/// Makes a folder in the place and unpacks an archive into it.
fn unpack(place: &Backup, name: &str, archive: &str) -> PathBuf {
    let folder = place.dir().join(name);
    std::fs::create_dir(&folder).unwrap();
    tool("tar", &["-xf", archive, "-C", &folder.display().to_string()]);
    folder
}

#[track_caller]
fn assert_same_program(program: &Path) {
    let version = |program: &Path| run(program, &["--version"]).ok().stdout_text();
    assert_eq!(version(program), version(etcdr()));
}

#[test]
#[ignore = "extended: packaging"]
fn what_is_published_is_complete_and_runs() {
    let place = Backup::new();
    let signed = skip::has_optional_tool("minisign");
    let out = pack(&place, signed);
    if signed {
        let (sums, key) = (out.join("SHA256SUMS"), place.path("keys/signing.pub"));
        tool("minisign", &["-V", "-p", &key, "-m", &sums.display().to_string()]);
        std::fs::remove_file(out.join("SHA256SUMS.minisig")).unwrap();
    }
    let mut sums = command("sha256sum");
    let checked = finish(sums.args(["-c", "SHA256SUMS"]).current_dir(&out), &[]).ok();
    let packages = out.read_dir().unwrap().count() - 1;
    assert_eq!(checked.stdout_text().lines().count(), packages, "{checked:?}");
    assert_same_program(Path::new(&package(&out, &format!("{}-linux", std::env::consts::ARCH))));

    let archive = unpack(&place, "archive", &package(&out, "linux.tar.gz"));
    let folder = archive.read_dir().unwrap().next().unwrap().unwrap().path();
    assert_same_program(&folder.join("etcdr"));
    for file in ["LICENSE-MIT", "README.md", "examples/config/production.yaml"] {
        assert!(folder.join(file).is_file(), "{file}");
    }
    let completions = std::fs::read_to_string(folder.join("completions/etcdr.bash")).unwrap();
    assert!(completions.contains("snapshot"), "{completions}");

    check_image(&place, "plain", &package(&out, "linux-image.tar"), &["etcdr"]);
    let programs = ["etcdr", "etcd", "etcdctl"];
    check_image(&place, "with-etcd", &package(&out, "image-etcd.tar"), &programs);
    let packages = [
        (".deb", "dpkg-deb", "dpkg-deb -x \"$1\" ."),
        (".rpm", "rpmbuild", "rpm2archive - <\"$1\" | tar -xz"),
    ];
    for (ending, maker, unpacker) in packages {
        if skip::has_optional_tool(maker) {
            check_installed(&place, &package(&out, ending), unpacker);
        }
    }
    if skip::has_optional_tool("dpkg-deb") {
        for debian in ["bullseye", "trixie"] {
            check_in_debian(&place, debian, &package(&out, ".deb"));
        }
    }
}

/// Installs the package in a Debian of its own. Where the C library is too old for the program, the
/// package says so, and elsewhere the program runs.
fn check_in_debian(place: &Backup, debian: &str, package: &str) {
    let system = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.cache/debian");
    let system = system.join(debian).with_extension("tar");
    if !system.is_file() {
        return skip::record(&format!("`make setup` could not build a Debian {debian} system"));
    }
    // dpkg gives files to the package's user, so a root of one's own has to have other users too.
    let root = tool("id", &["-u"]).stdout_text().trim() == "0";
    let start = if root { "env" } else { "unshare -Ur --map-auto" };
    let install = format!(
        "mkdir {debian}; {start} tar -C {debian} -xf \"$1\"; cp \"$2\" {debian}/tmp/etcdr.deb
        {start} chroot {debian} sh -c 'dpkg-query -W -f \"\\${{Version}}\\n\" libc6
            dpkg -i /tmp/etcdr.deb >&2 && etcdr --version && id etcdr'"
    );
    let mut shell = command("sh");
    shell.args(["-ec", &install, "sh"]).arg(&system).arg(package).current_dir(place.dir());
    let said = finish(&mut shell, &[]);
    let has = said.stdout_text().lines().next().expect("the version of libc6").to_owned();
    let needs = needed_libc(etcdr()).ok().stdout_text().trim().to_owned();
    if needs == "none" || numbers(&needs) <= numbers(&has) {
        assert!(said.ok().stdout_text().contains("(etcdr)"), "{debian} has no user etcdr");
    } else {
        said.ends_with(1).saying(&format!("depends on libc6 (>= {needs})"));
    }
}

/// The first two numbers of a version.
fn numbers(version: &str) -> Vec<u32> {
    let numbers = version.split(|c: char| !c.is_ascii_digit());
    numbers.take(2).map(|number| number.parse().expect("a number")).collect()
}

#[test]
#[ignore = "extended: packaging"]
fn a_program_that_old_systems_cannot_start_is_not_published() {
    let place = Backup::new();
    // How a C program is compiled, and what the check says of it.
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
        finish(shell.args(["-ec", &compile]).current_dir(place.dir()), &[]).ok();
        let program = place.dir().join(name);
        let said = needed_libc(&program);
        match expected {
            Ok(version) => assert!(said.ok().stdout_text().starts_with(version), "{name}"),
            Err(reason) => drop(said.ends_with(1).saying(reason)),
        }
    }
    needed_libc(Path::new("/etc/passwd")).ends_with(1);
    let [new, out] = ["2.25", "dist"].map(|name| place.path(name));
    run(&script("dist"), &[&new, &out]).ends_with(1).saying("packages are made for 2.17");
    assert!(!Path::new(&out).exists(), "something was made");
}

/// Unpacks a package as its manager would.
fn check_installed(place: &Backup, package: &str, unpacker: &str) {
    let root = tempfile::tempdir_in(place.dir()).unwrap();
    let mut shell = command("sh");
    shell.args(["-ec", unpacker, "sh", package]).current_dir(root.path());
    finish(&mut shell, &[]).ok();
    assert_same_program(&root.path().join("usr/bin/etcdr"));
    let unit = root.path().join("usr/lib/systemd/system/etcdr-agent.service");
    let unit = std::fs::read_to_string(unit).unwrap();
    assert!(unit.contains("\nExecStart=/usr/bin/etcdr agent "), "{unit}");
    // Without any effect before somebody edits it.
    let config = root.path().join("etc/etcdr/etcdr.yaml").display().to_string();
    place.run(&["snapshot", "list", "--config", &config]).ok();
}

/// Follows the digests from the index to the files, and runs the programs among nothing but them.
fn check_image(place: &Backup, name: &str, package: &str, programs: &[&str]) {
    let image = unpack(place, name, package);
    let blob = |of: &Value| {
        let digest = of["digest"].as_str().and_then(|text| text.strip_prefix("sha256:")).unwrap();
        let path = image.join("blobs/sha256").join(digest);
        let sum = tool("sha256sum", &[&path.display().to_string()]).stdout_text();
        assert!(sum.starts_with(digest), "{sum}");
        assert_eq!(of["size"], path.metadata().unwrap().len());
        path
    };
    let json =
        |path: PathBuf| -> Value { serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap() };
    let manifest = json(blob(&json(image.join("index.json"))["manifests"][0]));
    let config = json(blob(&manifest["config"]))["config"].clone();
    assert_eq!(config["User"], "65532:65532");
    assert_eq!(config["Entrypoint"][0], "/usr/local/bin/etcdr");
    let files = format!("{name}-files");
    let layer = blob(&manifest["layers"][0]).display().to_string();
    let root = unpack(place, &files, &layer);
    assert!(root.join("etc/ssl/certs/ca-certificates.crt").is_file());
    assert_eq!(root.join("usr/local/bin/etcd").exists(), programs.contains(&"etcd"));
    for program in programs {
        let ask = if *program == "etcdctl" { "version" } else { "--version" };
        let start = format!("chroot {files} /usr/local/bin/{program} {ask}");
        let Some(said) = in_namespace(place, &start) else { return };
        assert!(said.ok().stdout_text().contains("ersion") || *program == "etcdr", "{program}");
    }
}
