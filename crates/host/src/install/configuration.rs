//! Writes the text of the configuration files, without side effects.

use std::fmt::Display;
use std::path::Path;

use etcdr_platform::agent_config::CONFIG_PATH;
use etcdr_platform::observed::record::RECORD_PATH;
use etcdr_schemas::ExitCode;
use etcdr_schemas::config::Config;
use etcdr_setup::settings::Settings;
use etcdr_setup::support::yaml_edit::{self, scalar};

use super::Request;
use super::changes::{merge_settings, set_setting};
use super::error::refusal;
use super::installed::{Installed, resolve};
use super::paths::{
    COPIES, CREDENTIALS_PATH, DRILL_KEY_PATH, HEADER, HEARTBEAT_PATH, PUBLIC_KEY_PATH,
    SIGNING_KEY_PATH, STORE_CACERT_PATH,
};
use super::probe::HostFacts;
use crate::Error;

const ETCD_KEYS: [&str; 6] =
    ["etcd.endpoint", "etcd.cacert", "etcd.cert", "etcd.key", "etcd.user", "etcd.password_file"];
const SIGNING_KEYS: [&str; 2] = ["repository.signing_key", "repository.public_key"];
/// The retention policy of the examples, as settings and as flags.
pub(super) const RETENTION: [(&str, u32); 4] =
    [("hourly", 48), ("daily", 14), ("weekly", 8), ("monthly", 12)];

const STATE: &str = "agent:
  # Local state, used to detect unexpected changes to the repository.
  state_dir: /var/lib/etcdr
";
/// The record that the user has chosen to save no host files.
const NO_FILES: &str = "files: []";

/// Formats the settings of a section that have a value.
pub(super) fn settings<const N: usize>(pairs: [(&str, Option<String>); N]) -> String {
    let line =
        |(key, value): (&str, Option<String>)| Some(format!("  {key}: {}\n", scalar(value?)));
    pairs.into_iter().filter_map(line).collect()
}

pub(super) fn list(indent: &str, items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| [indent, "- ", &scalar(item), "\n"].concat()).collect()
}

pub(super) fn path_text(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

/// Returns the settings that select the cluster and the repository.
fn repository_section(request: &Request, host: &HostFacts) -> String {
    let mut text = String::new();
    if request.cluster != Config::default().cluster {
        text += &format!("cluster: {}\n", scalar(&request.cluster));
    }
    let copy = |path: &str| host.has_copy(path).then(|| path.to_owned());
    text += "repository:\n";
    text += &settings([
        ("url", Some(host.location.to_string())),
        ("credentials_file", copy(CREDENTIALS_PATH)),
        ("cacert", copy(STORE_CACERT_PATH)),
        ("signing_key", copy(SIGNING_KEY_PATH)),
        ("public_key", copy(PUBLIC_KEY_PATH)),
    ]);
    text
}

/// Returns the agent's configuration: the installed one with the settings of the flags.
pub(super) fn agent_configuration(request: &Request, host: &HostFacts) -> Result<String, Error> {
    let planned = new_configuration(request, host);
    let Some(installed) = &host.installed else { return Ok(planned) };
    let mut text =
        merge_settings(Some(&installed.text), planned, &owned_keys(request, host, installed))?;

    if !host.missing_keys.is_empty() {
        // Trust never comes from a backup, so only the keys that the operator has put here count.
        let mut trust = installed.config.repository.trust.clone();
        trust.retain(|it| !host.missing_keys.contains(&it.public_key));
        text = set_setting(&text, "repository.trust", &serde_json::json!(trust))?;
    }

    // These two lists keep the user's entries.
    let Config { drills, files, .. } = &installed.config;
    let saves_files = request.is_update && !request.omits_host_files && !files.is_empty();
    let mut added_files = Vec::from_iter(saves_files.then(|| CONFIG_PATH.to_owned()));
    // Earlier versions saved nothing on such a host, although nobody chose that.
    if request.is_update && host.renews_host_files() && !installed.text.contains(NO_FILES) {
        added_files = host.host_files.iter().map(path_text).collect();
    }
    let added_keys = Vec::from_iter(host.has_copy(DRILL_KEY_PATH).then(|| DRILL_KEY_PATH.into()));

    for (key, current, mut added) in
        [("drills.public_keys", &drills.public_keys, added_keys), ("files", files, added_files)]
    {
        added.retain(|path| !current.contains(path));
        if !added.is_empty() {
            text = set_setting(&text, key, &current.iter().cloned().chain(added).collect())?;
        }
    }
    Ok(text)
}

/// Returns the settings that the flags set. All others belong to the user.
fn owned_keys(request: &Request, host: &HostFacts, installed: &Installed) -> Vec<&'static str> {
    let settings = Settings { config: installed.config.clone(), ..Settings::default() };
    let has_location =
        settings.location().is_ok_and(|it| it.to_string() == host.location.to_string());
    let is_unsigned = request.signing_key.is_none() && (request.is_unsigned || !request.is_update);
    let drills = &installed.config.drills;
    let has_drills =
        drills.cron.is_some() || drills.expected.is_some() || !drills.public_keys.is_empty();

    let groups: [(bool, &[&str]); 7] = [
        (!has_location, &["repository.url"]),
        (!host.recipients.is_empty(), &["repository.recipients"]),
        (is_unsigned, &SIGNING_KEYS),
        (host.member.access != installed.etcd_access(), &ETCD_KEYS),
        (request.omits_host_files, &["files"]),
        (request.heartbeat_url.is_some(), &["watch.heartbeat_url"]),
        (host.has_copy(DRILL_KEY_PATH) && !has_drills, &["drills.expected"]),
    ];
    let keys = groups.into_iter().filter(|(is_owned, _)| *is_owned).flat_map(|(_, keys)| keys);
    let copies = COPIES.into_iter().filter(|(path, _)| host.has_copy(path));
    keys.copied().chain(copies.map(|(_, key)| key)).collect()
}

/// Returns the configuration of a new agent, which has only what differs from the defaults.
fn new_configuration(request: &Request, host: &HostFacts) -> String {
    let mut text = format!(
        "# {HEADER}, and yours to edit. The agent reloads it.\n\
         # `etcdr config example` lists all settings. Snapshots are hourly by default.\n"
    );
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
    } else if host.needs_token() {
        text += &format!("# Keep the server token elsewhere: a restore needs it.\n{NO_FILES}\n");
    } else if host.renews_host_files() {
        text += &format!("{NO_FILES}\n");
    }
    text += "# Continuous backup.\nstream:\n  enabled: true\n";
    if request.heartbeat_url.is_some() {
        text += &format!("watch:\n  heartbeat_url_file: {HEARTBEAT_PATH}\n");
    }
    if host.has_copy(DRILL_KEY_PATH) {
        text += &format!("drills:\n  public_keys: [{DRILL_KEY_PATH}]\n  expected: false\n");
    }
    text += STATE;
    if let Some((_, address)) = &host.other_http_address {
        text += &format!("  # Another etcd has the default port.\n  http: {}\n", scalar(address));
    }
    text
}

/// Returns the configuration of the prune, with the cluster and the repository of the `agent`.
pub(super) fn prune_configuration(agent: &str, existing: Option<&str>) -> Result<String, Error> {
    let retention = RETENTION.map(|(period, count)| format!("  keep_{period}: {count}\n")).concat();
    let new = format!(
        "# The configuration of etcdr-prune.service. {HEADER}.\nretention:\n{retention}{STATE}"
    );
    let owned = [["cluster", "repository.url"], SIGNING_KEYS].concat();
    merge_settings(existing.or(Some(&new)), agent.to_owned(), &owned)
}

/// Parses a configuration that this module wrote, in which only a flag can be wrong.
pub(super) fn parse(text: &str) -> Result<Config, Error> {
    yaml_edit::parse(text).and_then(resolve).map_err(invalid_flag)
}

/// Returns the settings in `text` as they can be used before the copies exist.
pub(super) fn settings_for_checks(
    text: &str,
    request: &Request,
    host: &HostFacts,
) -> Result<Settings, Error> {
    let sources = [
        (CREDENTIALS_PATH, request.credentials.as_ref()),
        (STORE_CACERT_PATH, request.store_cacert.as_ref()),
        (SIGNING_KEY_PATH, request.signing_key.as_ref()),
    ];
    let mut text = text.to_owned();
    for (copy, key) in COPIES.into_iter().filter(|(path, _)| host.has_copy(path)) {
        let source = sources.iter().find(|(path, _)| *path == copy).and_then(|(_, it)| *it);
        text = set_setting(&text, key, &source.map(path_text).into())?;
    }
    if let Some(url) = &request.heartbeat_url {
        text = set_setting(&text, "watch.heartbeat_url", &url.as_str().into())?;
    }

    let mut config = parse(&text)?;
    config.agent.state_dir = None;
    config.files.retain(|path| path != CONFIG_PATH && path != RECORD_PATH);
    config.drills.public_keys.retain(|path| !host.has_copy(path));
    Settings::new(config, Default::default()).map_err(|problems| {
        invalid_flag(problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
    })
}

fn invalid_flag(reason: String) -> Error {
    refusal(ExitCode::Usage, reason, "Correct the flag that sets this value.")
}
