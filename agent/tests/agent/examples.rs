//! Checks that the example alert rules and dashboard use only existing metrics, and that every
//! metric is documented.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use etcdr_agent::metrics::{CLUSTERS_TABLE, MetricDefinition, TABLE};
use etcdr_schemas::report::ProblemKind;
use serde_json::Value;

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read_file(path: &str) -> String {
    std::fs::read_to_string(workspace_root().join(path))
        .unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the etcdr metric names in `text`, without histogram suffixes.
fn metric_names(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let names = words.filter(|word| word.starts_with("etcdr_"));
    names
        .map(|word| {
            let base =
                ["_bucket", "_sum", "_count"].iter().find_map(|suffix| word.strip_suffix(suffix));
            base.filter(|base| is_histogram(base)).unwrap_or(word).to_owned()
        })
        .collect()
}

fn is_histogram(name: &str) -> bool {
    TABLE.iter().any(|row| row.name == name && row.kind == "histogram")
}

fn unknown_metrics(text: &str) -> Vec<String> {
    let defined: BTreeSet<&str> = TABLE.iter().chain(&CLUSTERS_TABLE).map(|row| row.name).collect();
    metric_names(text).into_iter().filter(|name| !defined.contains(name.as_str())).collect()
}

/// Returns a message for each label in `query` (`metric{label="…"}`) that its metric does not have.
fn unknown_labels(query: &str) -> Vec<String> {
    let mut problems = Vec::new();
    for (start, _) in query.match_indices("etcdr_") {
        let rest = &query[start..];
        let name_end =
            rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let (name, rest) = rest.split_at(name_end);
        let Some(selector) = rest.strip_prefix('{').and_then(|rest| rest.split('}').next()) else {
            continue;
        };
        let Some(row) =
            TABLE.iter().chain(&CLUSTERS_TABLE).find(|row| metric_names(name).contains(row.name))
        else {
            continue;
        };

        let labels = selector.split(',').filter_map(|pair| pair.split(['=', '!']).next());
        let unknown = labels.filter(|label| *label != "job" && !row.labels.contains(label));
        problems.extend(unknown.map(|label| format!("{name} has no label {label}")));
    }
    problems
}

fn check_query(query: &str) {
    assert!(!metric_names(query).is_empty(), "{query:?} asks for nothing of ours");
    assert_eq!(unknown_metrics(query), [""; 0], "in {query:?}");
    assert_eq!(unknown_labels(query), [""; 0], "in {query:?}");
    let count = |c| query.matches(c).count();
    assert_eq!(
        (count('('), count('{'), count('[')),
        (count(')'), count('}'), count(']')),
        "{query:?}"
    );
}

#[test]
fn query_checks_detect_unknown_metrics_and_labels() {
    assert_eq!(unknown_metrics("sum(etcdr_no_such_total) > etcdr_ready"), ["etcdr_no_such_total"]);
    assert_eq!(unknown_metrics("etcdr_ready_bucket"), ["etcdr_ready_bucket"]);
    assert_eq!(unknown_labels("etcdr_claims_total{outcom=\"won\"}").len(), 1);
    assert_eq!(unknown_labels("etcdr_claims_total{outcome=\"won\",job=\"x\"}").len(), 0);
}

#[test]
fn alert_rules_parse_and_use_existing_metrics() {
    let rules: Value =
        serde_saphyr::from_str(&read_file("examples/prometheus/alerts.yaml")).unwrap();
    let mut names = BTreeSet::new();
    for rule in rules["groups"][0]["rules"].as_array().expect("rules") {
        let name = rule["alert"].as_str().expect("a name");
        assert!(names.insert(name.to_owned()), "{name} is there twice");
        let query = rule["expr"].as_str().expect("an expression");
        check_query(query);
        assert!(query.contains("etcdr_cluster_info"), "{name} does not say which cluster");
        assert!(["critical", "warning"].contains(&rule["labels"]["severity"].as_str().unwrap()));
        for text in ["summary", "runbook"] {
            let text =
                rule["annotations"][text].as_str().unwrap_or_else(|| panic!("{name}: {text}"));
            assert!(!text.is_empty());
        }
        let summary = rule["annotations"]["summary"].as_str().unwrap();
        assert!(summary.contains("$labels.etcd_cluster"), "{name} names no cluster: {summary}");
    }
    assert!(names.len() >= 11, "{names:?}");
}

#[test]
fn each_problem_of_a_watched_cluster_has_an_alert() {
    let text = read_file("examples/prometheus/watch-alerts.yaml");
    let rules: Value = serde_saphyr::from_str(&text).unwrap();
    for rule in rules["groups"][0]["rules"].as_array().expect("rules") {
        check_query(rule["expr"].as_str().expect("an expression"));
    }
    for kind in ProblemKind::ALL {
        assert!(text.contains(&format!("problem=\"{}\"", kind.name())), "{kind:?}");
    }
}

#[test]
fn dashboard_parses_and_uses_existing_metrics() {
    let dashboard: Value =
        serde_json::from_str(&read_file("examples/grafana/dashboard.json")).unwrap();
    let panels = dashboard["panels"].as_array().expect("panels");
    let (rows, panels): (Vec<_>, Vec<_>) = panels.iter().partition(|panel| panel["type"] == "row");
    assert!(panels.len() > 10);
    let titles: Vec<_> = rows.iter().filter_map(|row| row["title"].as_str()).collect();
    for part in ["Change archive", "Recovery drills"] {
        assert!(titles.contains(&part), "{titles:?}");
    }

    for panel in panels {
        for target in panel["targets"].as_array().expect("targets") {
            let query = target["expr"].as_str().expect("a query");
            check_query(query);
            assert!(query.contains("etcd_cluster=\"$cluster\""), "of all clusters: {query}");
        }
        let defaults = &panel["fieldConfig"]["defaults"];
        assert!(defaults["unit"].is_string(), "a number without a unit: {panel}");
        assert!(panel["type"] != "stat" || defaults["thresholds"].is_object(), "{panel}");
        let position = &panel["gridPos"];
        assert!(position["x"].as_u64().unwrap() + position["w"].as_u64().unwrap() <= 24, "{panel}");
    }
}

#[test]
fn every_metric_is_documented() {
    let mut expected = String::from(
        "# Metrics\n\
         \n\
         Each agent serves these metrics at `/metrics` in the OpenMetrics text format. Metric\n\
         names and labels are stable: new ones may be added, but existing ones do not change.\n\
         Example [alert rules](../examples/prometheus/alerts.yaml) and a\n\
         [Grafana dashboard](../examples/grafana/dashboard.json) are included. This page is\n\
         generated from the source code.\n\
         \n\
         The most important metric is `etcdr_newest_restorable_snapshot_age_seconds`. A snapshot\n\
         is restorable if it exists, is not marked suspect, and has not been found corrupt. The\n\
         age is `+Inf` if there is no such snapshot or the repository has not been listed yet,\n\
         so an alert on the age also fires in those cases. With continuous backup,\n\
         `etcdr_stream_age_seconds` shows how many seconds of recent writes a restore\n\
         could lose.\n\
         \n\
         Every label has a limited number of values. The labels for outcomes, stages, levels and\n\
         kinds have fixed values. The `schedule` label is the name of a configured schedule, or\n\
         `on-demand` for an unscheduled snapshot. After the first 64 schedules, further schedules\n\
         are reported as `other`. The `member` label is an etcd member ID. When a member leaves\n\
         the cluster, its series are removed.\n\
         \n\
         | Name | Type | Labels | Description |\n\
         |---|---|---|---|\n",
    );

    let format_row = |row: MetricDefinition| {
        let labels: Vec<String> = row.labels.iter().map(|label| format!("`{label}`")).collect();
        format!("| `{}` | {} | {} | {} |\n", row.name, row.kind, labels.join(", "), row.help)
    };
    expected.extend(TABLE.iter().cloned().map(format_row));
    expected += "\n## Monitor-only mode\n\n\
        An agent in [monitor-only mode](agent.md#monitor-only-mode) serves these metrics\n\
        instead, and has [its own alert rules](../examples/prometheus/watch-alerts.yaml).\n\n\
        | Name | Type | Labels | Description |\n\
        |---|---|---|---|\n";
    expected.extend(CLUSTERS_TABLE.map(format_row));

    let path = workspace_root().join("docs/metrics.md");
    if std::env::var_os("ETCDR_BLESS").is_some() {
        std::fs::write(&path, &expected).unwrap();
    }
    assert!(
        std::fs::read_to_string(&path).unwrap_or_default() == expected,
        "docs/metrics.md is stale: run with ETCDR_BLESS=1"
    );
}
