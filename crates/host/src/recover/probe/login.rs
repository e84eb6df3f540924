//! Finds the login with which a recovery connects to an etcd that has authentication enabled.

use std::path::Path;

use etcdr_node::ConnectOptions;
use etcdr_platform::agent_config;
use etcdr_platform::relocation::text_of;
use etcdr_repository::HostFile;
use etcdr_schemas::config::Config;
use etcdr_setup::settings::Settings;
use etcdr_setup::support::yaml_edit;

use crate::Error;

/// Gives `connect` the configured login, or else that of the agent whose configuration is among the
/// `saved` files. Such a login counts only if this machine has its files.
pub(super) fn add_login(
    connect: &mut ConnectOptions,
    settings: &Settings,
    saved: &[HostFile],
) -> Result<(), Error> {
    let etcd = &settings.config.etcd;
    if etcd.user.is_some() {
        let configured = settings.own_member()?;
        connect.user = configured.user;
        connect.password = configured.password;
    }
    if etcd.user.is_some() || etcd.cert.is_some() {
        return Ok(());
    }

    let Some(agent) = saved_agent_options(saved) else { return Ok(()) };
    if agent.password.is_some() {
        connect.user = agent.user;
        connect.password = agent.password;
    }
    if agent.cert.as_deref().is_some_and(Path::is_file)
        && agent.key.as_deref().is_some_and(Path::is_file)
    {
        connect.cert = agent.cert;
        connect.key = agent.key;
    }
    Ok(())
}

fn saved_agent_options(saved: &[HostFile]) -> Option<ConnectOptions> {
    let file = saved.iter().find(|file| agent_config::is_restored_config(file))?;
    let mut document = yaml_edit::parse(&text_of(file)).ok()?;
    let etcd = serde_json::from_value(document.get_mut("etcd")?.take()).ok()?;
    let config = Config { etcd, ..Config::default() };
    Settings { config, ..Settings::default() }.own_member().ok()
}

#[cfg(test)]
mod tests {
    use etcdr_repository::FileContent;

    use super::*;

    #[test]
    fn configured_login_wins_over_a_saved_one_whose_files_exist() {
        let dir = tempfile::tempdir().unwrap();
        let [file, missing] = ["file", "missing"].map(|name| dir.path().join(name));
        std::fs::write(&file, "secret\n").unwrap();
        let [file, missing] = [file, missing].map(|path| path.display().to_string());

        for (configured, saved, user, has_cert) in [
            (None, format!("user: agent, password_file: {file}"), Some("agent"), false),
            (None, format!("user: agent, password_file: {missing}"), None, false),
            (Some("typed"), format!("user: agent, password_file: {file}"), Some("typed"), false),
            (None, format!("cert: {file}, key: {file}"), None, true),
            (None, format!("cert: {file}, key: {missing}"), None, false),
            (None, "user: [".to_owned(), None, false),
        ] {
            let mut settings = Settings::default();
            settings.config.etcd.user = configured.map(str::to_owned);
            settings.config.etcd.password_file = configured.map(|_| file.clone());
            let content = FileContent::Bytes(format!("etcd: {{{saved}}}").into());
            let path = agent_config::RESTORED_CONFIG_PATH.into();
            let files = [HostFile { path, mode: 0o600, uid: 0, gid: 0, content }];

            let mut connect = ConnectOptions::new("https://127.0.0.1:2379");
            add_login(&mut connect, &settings, &files).unwrap();
            assert_eq!(connect.user.as_deref(), user, "{saved}");
            assert_eq!(connect.password, user.map(|_| "secret".into()), "{saved}");
            assert_eq!(connect.cert.is_some(), has_cert, "{saved}");
        }
    }
}
