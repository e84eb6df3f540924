//! Generates the example configuration, which lists every setting with its default. Settings
//! without a default are commented out.

use etcdr_schemas::config::{CompactConfig, Config, CopyConfig, DefragmentConfig, Retention};
use etcdr_schemas::units::{Size, Span};

use crate::failure::{Failure, Result};

const HEADER_COMMENT: &str = "\
# All settings with their defaults. Only repository.url is required. Settings that are commented
# out are unset by default, and show an example value.
";

/// Example values for the settings that are unset by default, as (path, value).
const EXAMPLE_VALUES: [(&str, &str); 44] = [
    ("etcd.cacert", "/etc/kubernetes/pki/etcd/ca.crt"),
    ("etcd.server_name", "etcd.example.com"),
    ("etcd.cert", "/etc/kubernetes/pki/etcd/healthcheck-client.crt"),
    ("etcd.key", "/etc/kubernetes/pki/etcd/healthcheck-client.key"),
    ("etcd.user", "root"),
    ("etcd.password_file", "/etc/etcdr/etcd-password"),
    ("etcd.metrics_url", "http://127.0.0.1:2381/metrics"),
    ("repository.credentials_file", "/etc/etcdr/store.env"),
    ("repository.cacert", "/etc/etcdr/store-ca.crt"),
    ("repository.signing_key", "/etc/etcdr/keys/signing.key"),
    ("repository.public_key", "/etc/etcdr/keys/signing.pub"),
    (
        "repository.trust",
        "[{public_key: /etc/etcdr/keys/signing-2026.pub, until: \"2027-01-01T00:00:00Z\"}]",
    ),
    ("repository.operator_key", "/etc/etcdr/keys/operator.pub"),
    ("capture.rate_limit", "100MiB"),
    ("capture.spool", "{directory: /var/cache/etcdr, max_size: 2GiB}"),
    ("agreement.window", "\"* 2-4 * * *\""),
    ("retention.keep_last", "7"),
    ("retention.keep_hourly", "48"),
    ("retention.keep_daily", "14"),
    ("retention.keep_weekly", "8"),
    ("retention.keep_monthly", "12"),
    ("retention.keep_yearly", "3"),
    ("retention.keep_within", "2d"),
    ("retention.max_total_size", "500GiB"),
    ("retention.time_zone", "Europe/Berlin"),
    ("prune.cron", "\"45 * * * *\""),
    ("maintenance.quota", "8GiB"),
    ("drills.cron", "\"15 4 * * *\""),
    ("drills.sandbox", "/var/cache/etcdr"),
    ("drills.target_version", "\"3.6\""),
    ("drills.max_size", "8GiB"),
    ("drills.max_memory", "4GiB"),
    ("drills.signing_key", "/etc/etcdr/keys/drill.key"),
    ("drills.expected", "true"),
    ("notify.url_file", "/etc/etcdr/webhook-url"),
    ("watch.heartbeat_url_file", "/etc/etcdr/heartbeat-url"),
    ("watch.heartbeat_url", "https://heartbeat.example/etcd"),
    ("agent.name", "etcd-1"),
    ("agent.state_dir", "/var/lib/etcdr"),
    ("agent.admin.cacert", "/etc/etcdr/pki/ca.crt"),
    ("agent.admin.cert", "/etc/etcdr/pki/agent.crt"),
    ("agent.admin.key", "/etc/etcdr/pki/agent.key"),
    ("node.config_file", "/etc/etcd/etcd.yaml"),
    ("node.etcd_bin_dir", "/usr/local/bin"),
];

/// Returns the example configuration as YAML.
pub(super) fn render_example() -> Result<String> {
    let mut config = Config::default();
    config.repository.url = "s3://bucket/prefix".to_owned();
    // Sections that are disabled by default are shown with their defaults, but commented out.
    config.maintenance.defragment = Some(DefragmentConfig::default());
    config.maintenance.compact = Some(CompactConfig::default());
    let yaml = serde_saphyr::to_string(&config).map_err(Failure::from_undiagnosed_error)?;

    let mut text = HEADER_COMMENT.to_owned();
    let mut path = Vec::new();
    for line in yaml.lines() {
        if line == "repositories: []" {
            text.push_str(&replica_example()?);
            continue;
        }
        text.push_str(&render_example_line(line, &mut path));
        text.push('\n');
    }
    Ok(text)
}

/// Returns a commented-out `repositories` section that shows every setting of a replica.
fn replica_example() -> Result<String> {
    let file = |name: &str| Some(format!("/etc/etcdr/{name}"));
    let retention = Retention {
        keep_last: Some(7),
        keep_hourly: Some(48),
        keep_daily: Some(14),
        keep_weekly: Some(8),
        keep_monthly: Some(12),
        keep_yearly: Some(3),
        keep_within: Some(Span::days(2).into()),
        max_total_size: Some(Size::mib(500 << 10)),
        time_zone: Some("Europe/Berlin".to_owned()),
    };
    let repositories = vec![CopyConfig {
        name: "second".to_owned(),
        url: "s3://other-bucket/prefix".to_owned(),
        credentials_file: file("second.env"),
        cacert: file("second-ca.crt"),
        public_key: file("keys/signing.pub"),
        retention,
        ..CopyConfig::default()
    }];

    let yaml = serde_saphyr::to_string(&serde_json::json!({ "repositories": repositories }))
        .map_err(Failure::from_undiagnosed_error)?;
    Ok(yaml.lines().map(|line| format!("# {line}\n")).collect())
}

/// Returns `line` as it appears in the example, commented out if its setting is unset by default.
/// `path` tracks the enclosing keys from one call to the next.
fn render_example_line<'a>(line: &'a str, path: &mut Vec<&'a str>) -> String {
    let trimmed = line.trim_start();
    let indent = line.len() - trimmed.len();
    let (key, value) = trimmed.split_once(':').unwrap_or((trimmed, ""));

    path.truncate(indent / 2);
    path.push(key);
    let setting = path.join(".");
    let margin = " ".repeat(indent);

    if let Some((_, sample)) = EXAMPLE_VALUES.iter().find(|(key, _)| *key == setting) {
        return format!("{margin}# {key}: {sample}");
    }

    let disabled_sections = ["maintenance.defragment", "maintenance.compact"];
    match disabled_sections.iter().find(|section| setting.starts_with(**section)) {
        Some(section) if setting == *section => format!("{margin}# {key}:"),
        Some(_) => format!("{}# {}{key}:{value}", " ".repeat(2), " ".repeat(indent - 2)),
        None => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::config::parse;

    use super::*;

    /// Appends the path of every leaf in `value` to `paths`. The first item of a list represents
    /// all of its items.
    fn collect_leaf_paths(value: &serde_json::Value, path: &str, paths: &mut Vec<String>) {
        match value {
            serde_json::Value::Object(fields) => {
                for (name, child) in fields {
                    collect_leaf_paths(child, &format!("{path}/{name}"), paths);
                }
            }
            serde_json::Value::Array(items) if items.iter().any(serde_json::Value::is_object) => {
                collect_leaf_paths(&items[0], path, paths);
            }
            value => {
                assert!(!value.is_null(), "{path} is null");
                paths.push(path.to_owned());
            }
        }
    }

    #[test]
    fn example_matches_defaults_and_mentions_every_setting() {
        let text = render_example().unwrap();
        let parsed: Config = parse(serde_saphyr::from_str(&text).unwrap()).unwrap();
        let mut defaults = Config::default();
        defaults.repository.url = "s3://bucket/prefix".to_owned();
        assert_eq!(parsed, defaults);
        assert!(!text.contains("null"), "{text}");

        let body = text.strip_prefix(HEADER_COMMENT).unwrap().replace("# ", "");
        let document: serde_json::Value = serde_saphyr::from_str(&body).unwrap();
        let full = parse(document.clone()).unwrap();

        let mut example_paths = Vec::new();
        let mut all_paths = Vec::new();
        collect_leaf_paths(&document, "", &mut example_paths);
        // Serializing the fully populated configuration produces every key.
        collect_leaf_paths(&serde_json::to_value(full).unwrap(), "", &mut all_paths);
        example_paths.sort();
        all_paths.sort();
        assert_eq!(example_paths, all_paths);
        assert!(
            all_paths.contains(&"/maintenance/compact/keep_revisions".to_owned()),
            "{all_paths:?}"
        );
    }
}
