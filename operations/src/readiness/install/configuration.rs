//! Writes the text of the configuration files, without side effects.

use std::fmt::Display;
use std::path::Path;

use etcdr_schemas::ExitCode;
use etcdr_schemas::config::{self, Config, Problem, ResolveConfigError, Runner};

use super::Request;
use super::error::refusal;
use super::probe::HostFacts;
use crate::Error;
use crate::setup::settings::Settings;

pub(super) const CONFIG_PATH: &str = "/etc/etcdr/etcdr.yaml";
pub(super) const CREDENTIALS_PATH: &str = "/etc/etcdr/store.env";
pub(super) const HEARTBEAT_PATH: &str = "/etc/etcdr/heartbeat-url";
pub(super) const SIGNING_KEY_PATH: &str = "/etc/etcdr/keys/signing.key";
pub(super) const PUBLIC_KEY_PATH: &str = "/etc/etcdr/keys/signing.pub";
/// The retention policy of the examples, as settings and as flags.
pub(super) const RETENTION: [(&str, u32); 4] =
    [("hourly", 48), ("daily", 14), ("weekly", 8), ("monthly", 12)];

const STATE: &str = "agent:
  # Local state, used to detect unexpected changes to the repository.
  state_dir: /var/lib/etcdr
";

/// Formats text as a YAML string, with quotes unless it is plainly a path, a URL or a key.
fn scalar(text: impl Display) -> String {
    let text = text.to_string();
    let is_plain = (text.starts_with('/') || text.starts_with("age1") || text.contains("://"))
        && text.starts_with(|it: char| it == '/' || it.is_ascii_alphabetic())
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "/.:_-".contains(it))
        && !text.ends_with(':');
    if is_plain { text } else { serde_json::Value::from(text).to_string() }
}

/// Formats the settings of a section that have a value.
fn settings<const N: usize>(pairs: [(&str, Option<String>); N]) -> String {
    let line =
        |(key, value): (&str, Option<String>)| Some(format!("  {key}: {}\n", scalar(value?)));
    pairs.into_iter().filter_map(line).collect()
}

fn list(indent: &str, items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| [indent, "- ", &scalar(item), "\n"].concat()).collect()
}

fn path_text(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

/// Returns the settings that select the cluster and the repository.
fn repository_section(request: &Request, host: &HostFacts) -> String {
    let mut text = String::new();
    if request.cluster != Config::default().cluster {
        text += &format!("cluster: {}\n", scalar(&request.cluster));
    }
    let signed = |path: &str| request.signing_key.as_ref().map(|_| path.to_owned());
    text += "repository:\n";
    text += &settings([
        ("url", Some(host.location.to_string())),
        ("credentials_file", request.credentials.as_ref().map(|_| CREDENTIALS_PATH.to_owned())),
        ("cacert", request.store_cacert.as_ref().map(path_text)),
        ("signing_key", signed(SIGNING_KEY_PATH)),
        ("public_key", signed(PUBLIC_KEY_PATH)),
    ]);
    text
}

/// Returns the agent's configuration, which has only what differs from the defaults.
pub(super) fn agent_configuration(request: &Request, host: &HostFacts) -> String {
    let mut text = "# Written by `etcdr agent install`, and yours to edit. The agent reloads it.\n\
                    # `etcdr config example` lists all settings. Snapshots are hourly by default.\n"
        .to_owned();
    text += &repository_section(request, host);
    text +=
        "  # Backups are encrypted to these keys, whatever the repository says.\n  recipients:\n";
    text += &list("    ", &host.recipients);

    let access = host.member.access.clone();
    let (cert, key) = access.certificate.map(|(a, b)| (path_text(a), path_text(b))).unzip();
    let (user, password_file) = access.login.map(|(user, it)| (user, path_text(it))).unzip();
    let metrics = host.runner.as_ref().and_then(|runner| runner.setting("listen-metrics-urls"));
    let metrics = metrics.and_then(|urls| urls.split(',').find(|url| url.starts_with("http://")));
    let etcd = settings([
        ("endpoint", access.endpoint.filter(|it| *it != Config::default().etcd.endpoint)),
        ("cacert", access.cacert.map(path_text)),
        ("cert", cert),
        ("key", key),
        ("user", user),
        ("password_file", password_file),
        ("metrics_url", metrics.map(|url| url.replace("//0.0.0.0:", "//127.0.0.1:") + "/metrics")),
    ]);
    if !etcd.is_empty() {
        text += &format!("etcd:\n{etcd}");
    }
    if !host.host_files.is_empty() {
        text += "# Saved with each snapshot, together with the settings and keys that they name.\n";
        text += &format!("files:\n{}", list("  ", host.host_files.iter().map(path_text)));
    }
    text += "# Continuous backup.\nstream:\n  enabled: true\n";
    if request.heartbeat_url.is_some() {
        text += &format!("watch:\n  heartbeat_url_file: {HEARTBEAT_PATH}\n");
    }
    text += STATE;
    if let Some((_, address)) = &host.other_http_address {
        text += &format!("  # Another etcd has the default port.\n  http: {}\n", scalar(address));
    }
    text
}

pub(super) fn prune_configuration(request: &Request, host: &HostFacts) -> String {
    let retention = RETENTION.map(|(period, count)| format!("  keep_{period}: {count}\n")).concat();
    format!(
        "# The configuration of etcdr-prune.service. Written by `etcdr agent install`.\n\
         {}retention:\n{retention}{STATE}",
        repository_section(request, host)
    )
}

/// Returns the agent's settings as they can be used before its files exist.
pub(super) fn settings_for_checks(request: &Request, host: &HostFacts) -> Result<Settings, Error> {
    let invalid = |problems: Vec<Problem>| {
        let problems: Vec<_> = problems.iter().map(ToString::to_string).collect();
        refusal(ExitCode::Usage, problems.join("; "), "Correct the flag that sets this value.")
    };
    let document = serde_saphyr::from_str(&agent_configuration(request, host));
    let mut document: serde_json::Value =
        document.map_err(|error| invalid(vec![Problem::new("", error.to_string())]))?;
    if let Some((url, watch)) = request.heartbeat_url.as_ref().zip(document.get_mut("watch")) {
        *watch = serde_json::json!({"heartbeat_url": url});
    }

    let mut config = config::resolve(document, &[], Runner::Command).map_err(|error| {
        let (ResolveConfigError::File(problems) | ResolveConfigError::Typed(problems)) = error;
        invalid(problems)
    })?;
    config.repository.credentials_file = request.credentials.as_ref().map(path_text);
    config.repository.signing_key = request.signing_key.as_ref().map(path_text);
    (config.repository.public_key, config.agent.state_dir) = (None, None);
    Settings::new(config, Default::default()).map_err(invalid)
}
