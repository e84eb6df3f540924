//! Builds the command that installs the agent on a machine that has replaced a host.

use etcdr_schemas::Subcommand;
use etcdr_schemas::config::Config;
use etcdr_setup::support::yaml_edit::get;
use serde_json::Value;

use crate::recover::step::{Place, Step};

/// Returns the step that supplies the secrets of the `restored` configuration. The repository is
/// the one that the recovery `used`.
pub(crate) fn reinstall_step(restored: &Value, used: &Config) -> Step {
    let mut command = Subcommand::AgentInstall.args(["--repository"]).value(&used.repository.url);
    if used.cluster != Config::default().cluster {
        command = command.args(["--cluster"]).value(&used.cluster);
    }
    if let Some(path) = &used.repository.cacert {
        command = command.args(["--store-cacert"]).value(path);
    }
    if has_setting(restored, "repository.credentials_file") {
        command = command.args(["--credentials", "store.env"]);
    }
    if let Some(recipients) = get(restored, "repository.recipients").as_array() {
        for recipient in recipients.iter().filter_map(Value::as_str) {
            command = command.args(["--recipient"]).value(recipient);
        }
    }
    let signing = if has_setting(restored, "repository.signing_key") {
        "--signing-key keys/signing.key"
    } else {
        "--unsigned"
    };

    let (needs, heartbeat) = if has_setting(restored, "watch.heartbeat_url_file") {
        (" Set HEARTBEAT_URL first.", " --heartbeat-url \"${HEARTBEAT_URL:?}\"")
    } else {
        ("", "")
    };
    Step::new(
        Place::Option,
        format!("This machine has no agent yet.{needs} Install it with its former settings:"),
        [format!("{command} {signing}{heartbeat} --yes")],
    )
}

fn has_setting(config: &Value, key: &str) -> bool {
    !get(config, key).is_null()
}
