//! Checks that the links and paths in documents are valid, and that no file refers to the
//! development environment.

use std::collections::BTreeSet;
use std::path::Path;

use super::{apply_rule, assert_no_findings, read_files, workspace_root};

/// A function that returns a file's text, an empty string for a directory, or `None` if the path
/// does not exist.
type FileReader<'a> = &'a dyn Fn(&Path) -> Option<String>;

fn read_project_file(path: &Path) -> Option<String> {
    let path = workspace_root().join(path);
    path.exists().then(|| std::fs::read_to_string(path).unwrap_or_default())
}

/// Reports the relative links in a Markdown file whose target file or anchor does not exist.
fn link_findings(path: &str, text: &str, read: FileReader<'_>) -> Vec<String> {
    let path = Path::new(path);
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let relative = targets.filter(|link| !link.contains("://") && !link.starts_with("mailto:"));
    let dead = relative.filter(|link| {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let file = if file.is_empty() { path.to_owned() } else { path.with_file_name(file) };
        !target_exists(&file, anchor, read)
    });
    dead.map(|link| format!("{}: the link to {link} leads nowhere", path.display())).collect()
}

/// Reports references to pages under `docs/`, in a file of any type, whose page or anchor does not
/// exist.
fn mention_findings(path: &str, text: &str, read: FileReader<'_>) -> Vec<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/.#_-".contains(c));
    let mentions = words.filter_map(|word| Some(word[word.find("docs/")?..].trim_end_matches('.')));
    let dead = mentions.filter(|mention| {
        let (file, anchor) = mention.split_once('#').unwrap_or((mention, ""));
        is_markdown(Path::new(file)) && !target_exists(Path::new(file), anchor, read)
    });
    dead.map(|mention| format!("{path}: {mention} does not exist")).collect()
}

fn is_markdown(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "md")
}

/// Returns `true` if `file` exists and, in the case of a Markdown file, contains `anchor`.
fn target_exists(file: &Path, anchor: &str, read: FileReader<'_>) -> bool {
    let Some(text) = read(file) else { return false };
    anchor.is_empty() || !is_markdown(file) || anchors(&text).contains(anchor)
}

/// Returns the anchors that GitHub creates for a Markdown page: one for each heading and each
/// `<a id="…">`.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    let mut in_code_block = false;
    for line in text.lines() {
        in_code_block ^= line.trim_start().starts_with("```");
        let title = line.strip_prefix('#').map(|rest| rest.trim_start_matches('#'));
        if let Some(title) = title.filter(|title| !in_code_block && title.starts_with(' ')) {
            // Repeated headings are numbered from 1.
            let slug = slug(title);
            let mut unique = slug.clone();
            let mut repeats = 0;
            while !anchors.insert(unique) {
                repeats += 1;
                unique = format!("{slug}-{repeats}");
            }
        }
    }

    let ids = text.split("<a id=\"").skip(1).filter_map(|rest| rest.split('"').next());
    anchors.extend(ids.map(str::to_owned));
    anchors
}

/// Converts a heading to the anchor that GitHub generates for it.
fn slug(title: &str) -> String {
    let mut visible = title.to_owned();
    for (open, close) in [("](", ")"), ("<a ", "</a>")] {
        while let Some((before, rest)) = visible.split_once(open) {
            visible = format!("{before}{}", rest.split_once(close).map_or("", |(_, after)| after));
        }
    }

    let allowed_chars =
        visible.trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    allowed_chars.collect::<String>().to_lowercase().replace(' ', "-")
}

/// Reports source file paths in backticks that do not exist. Only paths that contain `/src/` are
/// checked, because other paths may not be relative to the workspace root.
fn source_path_findings(path: &str, text: &str, exists: &dyn Fn(&Path) -> bool) -> Vec<String> {
    let quoted = text.split('`').skip(1).step_by(2);
    let paths = quoted.filter(|span| span.contains("/src/") && span.ends_with(".rs"));
    let dead = paths.filter(|span| !exists(Path::new(span)));
    dead.map(|span| format!("{path}: {span} does not exist")).collect()
}

/// Reports test names in backticks for which no function exists.
fn test_name_findings(path: &str, text: &str, tests: &[(String, String)]) -> Vec<String> {
    let quoted = text.split('`').skip(1).step_by(2);
    let test_names = quoted.filter(|span| {
        let is_snake_case = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
        span.chars().all(is_snake_case) && span.matches('_').count() > 2
    });
    let test_exists = |name: &str| {
        let signature = format!("fn {name}(");
        tests.iter().any(|(_, source)| source.contains(&signature))
    };
    let dead = test_names.filter(|name| !test_exists(name));
    dead.map(|name| format!("{path}: there is no test {name}")).collect()
}

/// Returns strings that identify the development environment. Each is split in two so that this
/// file does not contain it.
fn environment_names() -> Vec<String> {
    let halves = [
        ("/wo", "rk/"),
        ("/ro", "ot/"),
        ("/tmp/tar", "get-"),
        ("deb.deb", "ian.org"),
        ("index.cra", "tes.io"),
        ("static.cra", "tes.io"),
        ("artif", "actory"),
        ("cla", "ude"),
        ("anth", "ropic"),
        ("chat", "gpt"),
        ("copi", "lot"),
    ];
    halves.iter().map(|(start, end)| format!("{start}{end}")).collect()
}

/// Reports references to the development environment.
fn environment_findings(path: &str, text: &str) -> Vec<String> {
    let lowercase_text = text.to_lowercase();
    let matches =
        environment_names().into_iter().filter(|name| lowercase_text.contains(name.as_str()));
    matches.map(|name| format!("{path} names {name}")).collect()
}

#[test]
fn links_in_documents_are_valid() {
    let documents = read_files(".", ".md");
    assert!(documents.iter().any(|(path, _)| path.ends_with("ARCHITECTURE.md")));
    assert_no_findings(apply_rule(documents, |path, text| {
        link_findings(path, text, &read_project_file)
    }));
    assert_eq!(link_findings("a.md", "[x](no/such/file.md#part)", &read_project_file).len(), 1);

    let page = "# The `--wide` flag, [again](x)\n## Usage\n## Usage\n<a id=\"old\"></a>\n\
                ```sh\n# comment\n```";
    let read_page = |_: &Path| Some(page.to_owned());
    let valid = "[a](#the---wide-flag-again) [b](b.md#usage) [c](b.md#usage-1) [d](b.md#old)";
    assert_no_findings(link_findings("a.md", valid, &read_page));
    for link in ["[x](#missing)", "[x](b.md#comment)", "[x](b.md#usage-2)", "[x](b.md#Usage)"] {
        assert_eq!(link_findings("a.md", link, &read_page).len(), 1, "{link}");
    }
}

#[test]
fn pages_mentioned_in_code_and_charts_exist() {
    let mut others = read_files(".", "");
    others.retain(|(path, _)| !is_markdown(Path::new(path)) && !path.contains("e2e/tidy"));
    assert_no_findings(apply_rule(others, |path, text| {
        mention_findings(path, text, &read_project_file)
    }));

    for text in ["see docs/none.md.", "https://example.com/docs/README.md#no-such-heading"] {
        assert_eq!(mention_findings("a.rs", text, &read_project_file).len(), 1, "{text}");
    }
}

#[test]
fn source_paths_in_architecture_page_exist() {
    let text =
        std::fs::read_to_string(workspace_root().join("ARCHITECTURE.md")).expect("ARCHITECTURE.md");
    let exists = |path: &Path| workspace_root().join(path).exists();
    assert!(text.matches("/src/").count() > 20, "the runbooks were not found");
    assert_no_findings(source_path_findings("ARCHITECTURE.md", &text, &exists));
    assert_eq!(source_path_findings("a.md", "see `cli/src/none.rs`", &exists).len(), 1);
}

#[test]
fn tests_named_in_threat_model_exist() {
    let path = "docs/threat-model.md";
    let text = std::fs::read_to_string(workspace_root().join(path)).expect("the threat model");
    let tests = read_files(".", ".rs");
    assert!(text.matches('`').count() > 60, "no test is named");
    assert_no_findings(test_name_findings(path, &text, &tests));
    assert_eq!(test_name_findings("a.md", "see `a_test_that_nobody_wrote`", &tests).len(), 1);
}

/// A new request needs a check of its effect on etcd.
#[test]
fn threat_model_covers_every_etcd_request() {
    let read = |path: &str| std::fs::read_to_string(workspace_root().join(path)).expect(path);
    let model = read("docs/threat-model.md");
    let calls = read("crates/node/src/call.rs");

    let paths = calls.split('"').filter(|text| text.starts_with("/etcdserverpb."));
    let methods: Vec<_> = paths.filter_map(|path| path.rsplit('/').next()).collect();
    assert!(methods.len() > 20, "the requests were not found");
    let missing = methods.iter().filter(|method| !model.contains(&format!("`{method}`")));
    assert_no_findings(missing.map(|method| format!("the threat model omits {method}")).collect());
}

#[test]
fn no_file_refers_to_the_development_environment() {
    let mut sources = Vec::new();
    for suffix in [".rs", ".md", ".toml", ".sh", ".json", ".yaml", ".proto", "Makefile", "run"] {
        sources.extend(read_files(".", suffix));
    }
    sources.extend(read_files("scripts", ""));
    assert_no_findings(apply_rule(sources, environment_findings));
    for name in environment_names() {
        assert_eq!(environment_findings("a.md", &format!("x {name} y")).len(), 1, "{name}");
    }
}
