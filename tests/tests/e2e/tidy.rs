//! Checks the rules in ARCHITECTURE.md and STYLE.md that can be verified automatically.
//!
//! The rules cover the dependencies between crates and modules, the length of files, functions and
//! lines, the links and paths in documents, and references to the development environment. Each
//! rule is a function from text to findings, and each test also shows that its rule can fail.

mod cycles;
mod dependencies;
mod documents;
mod file_access;
mod host_runners;
mod length_limits;
mod licenses;
mod paths;
mod phrases;
mod scripts;
mod tokens;

use std::path::{Path, PathBuf};

/// The crate that has dependencies only to enable their features.
const FEATURES_CRATE: &str = "etcdr-test-features";

/// The layers of the product, lowest first. A crate depends only on those of lower layers, so the
/// crates of one layer build side by side. The compiler enforces the rest.
const LAYERS: [&[&str]; 9] = [
    &["etcdr-file-watch"],
    &["etcdr-schemas"],
    &["etcdr-restore-engine", "etcdr-repository", "etcdr-node", "etcdr-revert"],
    &["etcdr-setup"],
    &["etcdr-platform"],
    &["etcdr-backup"],
    &["etcdr-undo", "etcdr-upkeep", "etcdr-recovery"],
    &["etcdr-host", "etcdr-agent"],
    &["etcdr"],
];

/// External crates, each with the only workspace crates that may depend on it. This keeps each
/// concern in one place.
const RESTRICTED_DEPENDENCIES: [(&str, &[&str]); 19] = [
    ("kube", &["etcdr-revert"]),
    ("object_store", &["etcdr-repository"]),
    ("zstd", &["etcdr-repository"]),
    ("age", &["etcdr-repository"]),
    ("minisign", &["etcdr-repository"]),
    ("zip", &["etcdr-repository"]),
    ("tar", &["etcdr-repository"]),
    ("tonic", &["etcdr-node", "etcdr-agent"]),
    ("tonic-prost", &["etcdr-node", "etcdr-agent"]),
    ("tonic-health", &["etcdr-agent"]),
    ("tonic-reflection", &["etcdr-agent"]),
    ("axum", &["etcdr-agent"]),
    ("prometheus-client", &["etcdr-agent"]),
    ("tower", &["etcdr-node", "etcdr-agent"]),
    ("clap", &["etcdr"]),
    ("indicatif", &["etcdr"]),
    ("comfy-table", &["etcdr"]),
    ("anyhow", &["etcdr", "etcdr-tests", "etcdr-test-runner"]),
    ("getrandom", &["etcdr"]),
];

/// The crates that must stay synchronous and offline, each with the dependencies that it must not
/// have.
const FORBIDDEN_DEPENDENCIES: [(&str, &[&str]); 3] = [
    ("etcdr-file-watch", &["tokio", "tonic", "object_store", "reqwest"]),
    ("etcdr-schemas", &["tokio", "tonic", "object_store", "reqwest", "rustix"]),
    (
        "etcdr-restore-engine",
        &["tokio", "tonic", "object_store", "reqwest", "async-trait", "futures-util"],
    ),
];

/// The calls that only the `cli` crate may make: printing, reading arguments and the environment,
/// exiting, and reading the clock or random numbers.
const CLI_ONLY_CALLS: [&str; 13] = [
    "println!(",
    "print!(",
    "eprintln!(",
    "eprint!(",
    "process::exit(",
    "env::args",
    "env::var",
    "env::current_dir(",
    "Utc::now(",
    "SystemTime::now(",
    "thread_rng(",
    "rand::random",
    "is_terminal(",
];

/// A workspace crate and its normal dependencies.
struct WorkspaceCrate {
    name: String,
    dependencies: Vec<String>,
}

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns Cargo's metadata for the workspace crates.
fn metadata() -> cargo_metadata::Metadata {
    cargo_metadata::MetadataCommand::new()
        .manifest_path(workspace_root().join("Cargo.toml"))
        .no_deps()
        .other_options(vec!["--offline".to_owned()])
        .exec()
        .expect("cargo metadata")
}

/// Runs `cargo tree` in the workspace, and returns its output with one package per line.
#[expect(clippy::disallowed_methods, reason = "cargo wants the environment it was started with")]
fn cargo_tree(args: &[&str]) -> String {
    let mut command = std::process::Command::new(env!("CARGO"));
    command.args(["tree", "--offline", "--prefix", "none"]).args(args);

    let output = command.current_dir(workspace_root()).output().expect("cargo can be started");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}\nRun `cargo fetch`, as `make test` does.");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn crates() -> Vec<WorkspaceCrate> {
    let crates = metadata().packages.into_iter().map(|package| WorkspaceCrate {
        name: package.name.to_string(),
        dependencies: package
            .dependencies
            .iter()
            .filter(|dependency| dependency.kind == cargo_metadata::DependencyKind::Normal)
            .map(|dependency| dependency.name.clone())
            .collect(),
    });
    crates.collect()
}

/// Reports dependencies between the product's crates that [`LAYERS`] does not allow.
fn edge_findings(crates: &[WorkspaceCrate]) -> Vec<String> {
    let layer_of = |name: &str| LAYERS.iter().position(|layer| layer.contains(&name));

    let mut findings = Vec::new();
    for member in crates.iter().filter(|member| !member.name.starts_with("etcdr-test")) {
        let Some(layer) = layer_of(&member.name) else {
            findings.push(format!("{} is in no layer", member.name));
            continue;
        };
        for name in member.dependencies.iter().filter(|name| name.starts_with("etcdr")) {
            if layer_of(name).is_none_or(|other| other >= layer) {
                findings.push(format!("{} must not import {name}", member.name));
            }
        }
    }
    findings
}

/// Reports external dependencies that a crate is not allowed to have.
fn restricted_dependency_findings(crates: &[WorkspaceCrate]) -> Vec<String> {
    let mut findings = Vec::new();
    for member in crates.iter().filter(|member| member.name != FEATURES_CRATE) {
        for name in member.dependencies.iter().map(String::as_str) {
            let owners = RESTRICTED_DEPENDENCIES.iter().find(|(restricted, _)| *restricted == name);
            if owners.is_some_and(|(_, owners)| !owners.contains(&member.name.as_str())) {
                findings.push(format!("{} must not name {name}", member.name));
            }

            let forbidden =
                FORBIDDEN_DEPENDENCIES.iter().find(|(crate_name, _)| *crate_name == member.name);
            if forbidden.is_some_and(|(_, banned)| banned.contains(&name)) {
                findings.push(format!("{} must do without {name}", member.name));
            }
        }
    }
    findings
}

/// Returns the path and the text of every project file under `dir` whose name ends with `suffix`.
fn read_files(dir: &str, suffix: &str) -> Vec<(String, String)> {
    assert!(workspace_root().join(dir).is_dir(), "{dir} does not exist");
    let mut matches = Vec::new();
    let mut pending_dirs = vec![workspace_root().join(dir)];
    while let Some(dir) = pending_dirs.pop() {
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            let path = entry.path();
            let name = entry.file_name().display().to_string();
            let is_hidden = name.starts_with('.') && name != ".ci";
            if path.is_dir() && !is_hidden && name != "target" && name != "bench-results" {
                pending_dirs.push(path);
            } else if name.ends_with(suffix) && !path.is_dir() {
                let text = std::fs::read(&path).expect("a file of ours can be read");
                let relative_path =
                    path.strip_prefix(workspace_root()).unwrap_or(&path).display().to_string();
                matches.push((relative_path, String::from_utf8_lossy(&text).into_owned()));
            }
        }
    }

    matches.sort();
    matches
}

/// Returns the source directories of the product's crates, except that of `cli`.
fn library_source_dirs() -> Vec<String> {
    let mut dirs = ["schemas/src", "restore-engine/src", "agent/src"].map(String::from).to_vec();
    for entry in workspace_root().join("crates").read_dir().expect("the crates").flatten() {
        dirs.push(format!("crates/{}/src", entry.file_name().display()));
    }
    dirs
}

fn library_sources() -> Vec<(String, String)> {
    library_source_dirs().iter().flat_map(|dir| read_files(dir, ".rs")).collect()
}

/// Returns the sources of the libraries and the CLI.
fn product_sources() -> Vec<(String, String)> {
    [library_sources(), read_files("cli/src", ".rs")].concat()
}

/// Returns the handwritten sources of the libraries, the CLI and the test harness.
fn all_sources() -> Vec<(String, String)> {
    let mut sources = product_sources();
    sources.extend(read_files("tests/src", ".rs"));
    sources.extend(read_files("tests/runner/src", ".rs"));
    // These files are generated from the .proto files.
    let generated = ["schemas/src/pb/", "agent/src/admin/api/"];
    sources.retain(|(path, _)| !generated.iter().any(|dir| path.starts_with(dir)));
    sources
}

/// Returns the text of a source file up to its inline test module.
fn without_tests(text: &str) -> &str {
    // Skip `mod tests;`, which only declares a file and may be followed by product code.
    let mut modules = text.match_indices("\n#[cfg(test)]\nmod ").map(|(offset, _)| offset);
    let is_inline =
        |offset: &usize| text[*offset..].lines().nth(2).is_some_and(|line| line.contains('{'));
    modules.find(is_inline).map_or(text, |offset| &text[..offset])
}

/// Returns the numbered lines of code in a file, excluding its test module.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    tokens::lines_with_code(without_tests(text)).into_iter()
}

/// Reports calls that only the `cli` crate may make.
fn cli_only_findings(path: &str, text: &str) -> Vec<String> {
    let hits = code_lines(text).filter_map(|(number, line)| {
        let word = CLI_ONLY_CALLS.iter().find(|word| contains_word(line, word))?;
        Some(format!("{path}:{number}: only cli may use {word}"))
    });
    hits.collect()
}

/// Returns `true` if `word` occurs in `line` at the start of an identifier. For example, `print!(`
/// does not match `eprint!(`.
fn contains_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(offset, _)| {
        !line[..offset].ends_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
    })
}

/// Reports a Cargo manifest that does not inherit the workspace lints, which forbid unsafe code.
fn lint_findings(path: &str, text: &str) -> Vec<String> {
    if text.contains("[lints]\nworkspace = true") {
        Vec::new()
    } else {
        vec![format!("{path} does not take the workspace's lints")]
    }
}

/// Reports CLI code that prints without using the `output` module, which escapes what it prints.
///
/// Two uses are allowed: `output::stdout()`, through which an export is written unescaped, and
/// queries about the terminal, which print nothing.
fn print_findings(path: &str, text: &str) -> Vec<String> {
    if path == "cli/src/output.rs" {
        return Vec::new();
    }
    let hits = code_lines(text).filter_map(|(number, line)| {
        let line = line.replace("output::stdout()", "");
        let prints = contains_word(&line, "stdout()") || contains_word(&line, "stderr()");
        let queries_terminal = line.contains("is_terminal()") || line.contains("tcgetwinsize(");
        (prints && !queries_terminal)
            .then(|| format!("{path}:{number}: only cli/src/output.rs prints"))
    });
    hits.collect()
}

/// Reports restore engine code that writes local files outside the `durable` module.
fn local_write_findings(path: &str, text: &str) -> Vec<String> {
    const WRITE_CALLS: [&str; 7] = [
        "File::create",
        "OpenOptions",
        "fs::write(",
        "fs::rename(",
        "fs::remove_dir_all(",
        "fs::create_dir",
        "fs::copy(",
    ];

    // `patch` only opens a staged file that `durable` has created.
    if ["restore-engine/src/disk/durable.rs", "restore-engine/src/format/bolt/patch.rs"]
        .contains(&path)
    {
        return Vec::new();
    }

    let hits = code_lines(text).filter_map(|(number, line)| {
        let word = WRITE_CALLS.iter().find(|word| contains_word(line, word))?;
        Some(format!("{path}:{number}: only durable may use {word}"))
    });
    hits.collect()
}

/// Reports repository code that builds object keys outside the `layout` module.
fn object_key_findings(path: &str, text: &str) -> Vec<String> {
    const KEY_FRAGMENTS: [&str; 5] =
        ["manifests/", "images/", "pieces/", ".minisig\"", "\"etcdr.json\""];
    if path == "crates/repository/src/layout.rs"
        || path.starts_with("crates/repository/src/layout/")
    {
        return Vec::new();
    }

    let hits = code_lines(text).filter_map(|(number, line)| {
        let part = KEY_FRAGMENTS.iter().find(|part| line.contains('"') && line.contains(*part))?;
        Some(format!("{path}:{number}: only layout may build a key with {part}"))
    });
    hits.collect()
}

/// Reports requests that can overload a live etcd, outside the modules that check their cost first.
fn costly_request_findings(path: &str, text: &str) -> Vec<String> {
    // The last three compute no hash, or only on a cluster that etcdr has just started.
    const HASH_CALLERS: [&str; 6] = [
        "src/save/hash_requests.rs",
        "writing/member_hashes.rs",
        "writing/timeline_join.rs",
        "crates/upkeep/src/doctor/",
        "crates/recovery/src/drill/",
        "crates/host/src/recover/",
    ];
    let rules: [(&str, &[&str], &str); 3] = [
        (".watch_all(", &["save/watch_gate.rs"], "WatchGate"),
        (".hash_kv(", &HASH_CALLERS, "AgreementPolicy::permit_hash"),
        ("hash_at(", &HASH_CALLERS, "AgreementPolicy::permit_hash"),
    ];

    let hits = code_lines(text).filter_map(|(number, line)| {
        let (call, _, gate) = rules.iter().find(|(call, callers, _)| {
            line.contains(call) && !callers.iter().any(|caller| path.contains(caller))
        })?;
        Some(format!("{path}:{number}: {call}) must pass {gate}"))
    });
    hits.collect()
}

#[track_caller]
fn assert_no_findings(findings: Vec<String>) {
    assert!(findings.is_empty(), "{} findings:\n{}", findings.len(), findings.join("\n"));
}

/// Applies `rule` to each file, and returns all findings.
fn apply_rule(files: Vec<(String, String)>, rule: fn(&str, &str) -> Vec<String>) -> Vec<String> {
    files.iter().flat_map(|(path, text)| rule(path, text)).collect()
}

/// Returns the workspace crates, with extra `dependencies` added to the crate called `name`.
fn crates_with_added_dependencies(name: &str, dependencies: &[&str]) -> Vec<WorkspaceCrate> {
    let mut members = crates();
    let member = members.iter_mut().find(|member| member.name == name).expect("a crate of ours");
    member.dependencies.extend(dependencies.iter().map(|name| (*name).to_owned()));
    members
}

#[test]
fn crates_depend_in_one_direction() {
    assert_no_findings(edge_findings(&crates()));
    assert_eq!(
        edge_findings(&crates_with_added_dependencies("etcdr-node", &["etcdr-repository"])).len(),
        1
    );
    assert_eq!(
        edge_findings(&crates_with_added_dependencies("etcdr-schemas", &["etcdr-node"])).len(),
        1
    );
}

#[test]
fn restricted_dependencies_stay_in_their_crates() {
    assert_no_findings(restricted_dependency_findings(&crates()));
    for (name, dependency) in [
        ("etcdr-node", "zstd"),
        ("etcdr-repository", "tonic"),
        ("etcdr-node", "anyhow"),
        ("etcdr-schemas", "tokio"),
    ] {
        assert_eq!(
            restricted_dependency_findings(&crates_with_added_dependencies(name, &[dependency]))
                .len(),
            1,
            "{name} {dependency}"
        );
    }
}

#[test]
fn only_cli_prints_and_reads_the_clock_and_environment() {
    let mut sources = library_sources();
    sources.retain(|(path, _)| !path.starts_with("schemas/src/pb/"));
    assert!(sources.len() > 10, "the sources were not found");
    assert_no_findings(apply_rule(sources, cli_only_findings));

    for line in [
        "    println!(\"x\");",
        "let t = chrono::Utc::now();",
        "if std::env::var(\"X\").is_ok() {}",
        "mod a;\n#[cfg(test)]\nmod tests;\nfn f() { println!() }",
    ] {
        assert_eq!(cli_only_findings("a.rs", line).len(), 1, "{line}");
    }
    assert_no_findings(cli_only_findings(
        "a.rs",
        "// println!(\n\n#[cfg(test)]\nmod tests { println!() }",
    ));
}

#[test]
fn unsafe_code_is_forbidden_everywhere() {
    let workspace =
        std::fs::read_to_string(workspace_root().join("Cargo.toml")).expect("Cargo.toml");
    assert!(workspace.contains("unsafe_code = \"forbid\""));

    let manifests: Vec<_> = read_files(".", "Cargo.toml")
        .into_iter()
        .filter(|(path, _)| path.contains("/Cargo"))
        .collect();
    assert!(manifests.len() >= 7);
    let members =
        manifests.into_iter().filter(|(path, _)| path != "./Cargo.toml" && !path.contains("fuzz"));
    assert_no_findings(apply_rule(members.collect(), lint_findings));
    assert_eq!(lint_findings("x/Cargo.toml", "[package]\nname = \"x\"\n").len(), 1);
}

#[test]
fn sibling_modules_have_no_dependency_cycles() {
    let mut dirs = library_source_dirs();
    dirs.extend(["cli/src", "tests/src", "tests/runner/src"].map(String::from));
    for name in dirs {
        let src = format!("{name}/");
        let sources = read_files(&src, ".rs").into_iter().filter_map(|(path, text)| {
            let relative_path = path.strip_prefix(&src)?.to_owned();
            // Skip separate binaries and generated code.
            (!relative_path.starts_with("bin/") && !relative_path.starts_with("pb/"))
                .then_some((relative_path, text))
        });
        assert_no_findings(cycles::module_cycle_findings(&name, &sources.collect::<Vec<_>>()));
    }
}

#[test]
fn methods_of_a_type_have_no_call_cycles_across_files() {
    let mut findings = cycles::method_cycle_findings(&read_files("cli/src", ".rs"));
    for dir in library_source_dirs() {
        findings.extend(cycles::method_cycle_findings(&read_files(&dir, ".rs")));
    }
    assert_no_findings(findings.into_iter().collect());
}

#[test]
fn only_durable_writes_files_and_only_layout_builds_keys() {
    assert_no_findings(apply_rule(read_files("restore-engine/src", ".rs"), local_write_findings));
    assert_no_findings(apply_rule(read_files("crates/repository/src", ".rs"), object_key_findings));
    assert_eq!(local_write_findings("restore-engine/src/x.rs", "fs::rename(a, b)?;").len(), 1);
    assert_eq!(
        object_key_findings("crates/repository/src/x.rs", "format!(\"{cluster}/manifests/{id}\")")
            .len(),
        1
    );
}

#[test]
fn watches_and_hashes_pass_their_gates() {
    let mut sources = product_sources();
    // The first defines the requests, and the second computes its own hashes.
    sources.retain(|(path, _)| !path.starts_with("crates/node/") && !path.starts_with("restore-"));
    assert_no_findings(apply_rule(sources, costly_request_findings));
    let calls = "a.watch_all(b);\na.hash_kv(b);\nhash_at(a, b);";
    assert_eq!(costly_request_findings("agent/src/x.rs", calls).len(), 3);
}

#[test]
fn only_the_output_module_prints() {
    assert_no_findings(apply_rule(read_files("cli/src", ".rs"), print_findings));
    let line = "writeln!(std::io::stderr(), \"{name}\")?;";
    assert_eq!(print_findings("cli/src/x.rs", line).len(), 1);
}

#[test]
fn lockfile_has_no_native_tls_library() {
    let lock = std::fs::read_to_string(workspace_root().join("Cargo.lock")).expect("Cargo.lock");
    let count_native_tls_crates = |text: &str| {
        ["openssl-sys", "native-tls"]
            .iter()
            .filter(|name| text.contains(&format!("name = \"{name}\"")))
            .count()
    };
    assert_eq!(count_native_tls_crates(&lock), 0);
    assert_eq!(count_native_tls_crates("name = \"openssl-sys\""), 1);
}
