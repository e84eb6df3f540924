//! Plans the files of the tasks from the flags and from what is installed.

use std::path::{Path, PathBuf};

use etcdr_node::EtcdBinary;
use etcdr_repository::{Location, read_secret_file};
use etcdr_schemas::ExitCode;
use etcdr_schemas::config::Config;
use etcdr_schemas::report::UpkeepTask::{Audit, Drill, Prune};
use etcdr_schemas::units::Span;
use etcdr_setup::settings::Settings;
use etcdr_setup::support::yaml_edit;
use serde_json::{Value, json};

use super::Request;
use super::heartbeat::read_max_age;
use super::task::{CONFIG, CREDENTIALS, HEARTBEAT_URL, MAX_AGE, STORE_CACERT, Task};
use crate::Error;
use crate::install::changes::{FileKind, PlannedFile, read_existing_text, set_setting};
use crate::install::configuration::{RETENTION, parse, path_text};
use crate::install::error::refusal;
use crate::install::storage::{Credentials, plan_environment, read_secret};
use crate::install::units::{Program, UNITS, unit_word};

pub(super) const ETCD_ADVICE: &str = "Put an etcd binary of the cluster's version into a directory \
    such as /usr/local/bin, and pass that directory with --etcd-bin-dir.";
const MAX_KEY_BYTES: u64 = 1 << 20;

/// The installation of one task.
pub(super) struct TaskPlan {
    pub(super) task: Task,
    pub(super) files: Vec<PlannedFile>,
    /// The command line of the service.
    pub(super) command: String,
    /// The settings as they can be used before the copies exist.
    pub(super) settings: Settings,
    pub(super) installed: Option<Config>,
    /// The age of the newest recovery point from which the heartbeat is withheld.
    pub(super) max_age: Span,
}

/// A file that is copied into a task's directory.
struct Source {
    name: &'static str,
    setting: &'static str,
    path: PathBuf,
}

/// Plans the binary, the units and their proxy variables.
pub(super) fn plan_shared_files(
    request: &Request,
    tasks: &[Task],
    program: &Program,
) -> Vec<PlannedFile> {
    let names: Vec<_> = tasks.iter().map(|task| task.0.name()).collect();
    let services: Vec<_> = tasks.iter().map(|task| task.service()).collect();
    let services: Vec<_> = services.iter().map(String::as_str).collect();
    let mut files = program.plan_files(&names);
    files.extend(plan_environment(&request.variables, &services));
    files
}

pub(super) async fn plan_task(
    task: Task,
    request: &Request,
    program: &Program,
) -> Result<TaskPlan, Error> {
    let existing = read_existing_text(task.file(CONFIG))?;
    let installed = existing.as_deref().map(parse).transpose();
    let installed = installed.map_err(|_| {
        let path = path_text(task.file(CONFIG));
        let next = format!("Run `etcdr config check --config {path}`, and correct the file.");
        refusal(ExitCode::Config, format!("{path} is invalid"), next)
    })?;
    let lacks_keys = request.keys.is_none() && (task.0 == Drill || !request.is_unsigned);
    if installed.is_none() && (request.repository.is_none() || lacks_keys) {
        let reason = format!("the {task} needs a repository and keys");
        return Err(refusal(ExitCode::Usage, reason, "Pass --repository URL and --keys DIR."));
    }

    let mut text = existing.unwrap_or_else(|| initial_configuration(task));
    for (key, value) in flag_settings(task, request, installed.as_ref()).await? {
        text = set_setting(&text, key, &value)?;
    }
    let mut files = Vec::new();
    let mut checked = set_setting(&text, "agent.state_dir", &Value::Null)?;
    for source in select_sources(task, request) {
        let copy = task.file(source.name);
        files.extend(read_source(&source, &copy)?);
        text = set_path(&text, source.setting, &copy, &copy)?;
        checked = set_path(&checked, source.setting, &copy, &source.path)?;
    }
    if let Some(url) = &request.heartbeat_url {
        if !reqwest::Url::parse(url).is_ok_and(|url| ["http", "https"].contains(&url.scheme())) {
            let next = "Pass a URL that starts with https:// or http://.";
            return Err(refusal(ExitCode::Usage, "--heartbeat-url is not a URL", next));
        }
        let path = task.file(HEARTBEAT_URL);
        text = set_setting(&text, "watch.heartbeat_url_file", &path_text(&path).into())?;
        checked = set_setting(&checked, "watch", &json!({"heartbeat_url": url}))?;
        files.push(PlannedFile::new(path, FileKind::Secret, format!("{url}\n")));
    }
    files.push(PlannedFile::new(task.file(CONFIG), FileKind::Text, text));

    let settings = Settings { config: parse(&checked)?, ..Settings::default() };
    let command = service_command(task, program.path);
    let drop_in = drop_in_text(task, program.path, &command, &settings.location()?)?;
    // The drop-in goes first, so that `uninstall` finds the keys of an interrupted run.
    files.insert(0, PlannedFile::new(task.drop_in(), FileKind::Derived, drop_in));
    files.extend(
        request
            .max_age
            .map(|it| PlannedFile::new(task.file(MAX_AGE), FileKind::Text, format!("{it}\n"))),
    );
    let max_age = request.max_age.map_or_else(|| read_max_age(task), Ok)?;
    Ok(TaskPlan { task, files, command, settings, installed, max_age })
}

/// Describes what the planned tasks and the installed ones have in common.
pub(super) fn describe_host(request: &Request, plans: &[TaskPlan]) -> Vec<String> {
    let mut others = Task::installed();
    others.retain(|task| plans.iter().all(|plan| plan.task != *task));
    let has = |task| others.contains(&Task(task)) || plans.iter().any(|it| it.task.0 == task);
    let mut lines: Vec<_> =
        others.iter().map(|task| format!("The {task} stays as it is")).collect();

    if !request.variables.is_empty() {
        let names: Vec<_> = request.variables.keys().map(String::as_str).collect();
        lines.push(format!("The services get this shell's {}", names.join(", ")));
    }
    let powers = [
        has(Drill).then_some("read every backup, with the cluster's secrets and CA keys"),
        (has(Audit) || has(Prune)).then_some("forge backups"),
        has(Prune).then_some("delete backups"),
    ];
    let powers: Vec<_> = powers.into_iter().flatten().collect();
    lines.push(format!("An attacker who takes over this host can {}", powers.join("; ")));
    if has(Drill) && has(Prune) {
        lines.push("To limit that, run the drill on another host with --tasks".into());
    }
    lines
}

// The configuration.

/// Returns the settings that no flag sets.
fn initial_configuration(task: Task) -> String {
    let own = match task.0 {
        Prune => {
            let rules = RETENTION.map(|(period, count)| format!("  keep_{period}: {count}\n"));
            format!("retention:\n{}", rules.concat())
        }
        Audit => "etcd: none\n".to_owned(),
        Drill => "drills:\n  # The service has a private /var/tmp.\n  sandbox: /var/tmp\n".into(),
    };
    format!("# Written by `etcdr upkeep install` for {}, and yours to edit.\n{own}", task.service())
}

/// Returns the settings that do not name a copied file.
async fn flag_settings(
    task: Task,
    request: &Request,
    installed: Option<&Config>,
) -> Result<Vec<(&'static str, Value)>, Error> {
    let mut values = vec![("agent.state_dir", path_text(task.state_directory()).into())];
    values.extend(request.cluster.as_ref().map(|name| ("cluster", name.to_string().into())));
    if let Some(url) = &request.repository {
        values.push(("repository.url", url.parse::<Location>()?.absolute().to_string().into()));
    }
    if request.is_unsigned {
        values.extend(
            ["repository.signing_key", "repository.public_key"].map(|it| (it, json!(null))),
        );
    }
    if task.0 == Drill {
        let mut directory = request.etcd_bin_dir.as_ref().map(path_text);
        if directory.is_none() && installed.is_none_or(|it| it.drills.etcd_bin_dirs.is_empty()) {
            let found = EtcdBinary::locate(None, request.search_path.as_deref()).await;
            let found = found.map_err(|error| refusal(ExitCode::NotCovered, error, ETCD_ADVICE))?;
            directory = found.path().parent().map(path_text);
        }
        values.extend(directory.map(|it| ("drills.etcd_bin_dirs", json!([it]))));
    }
    Ok(values)
}

fn select_sources(task: Task, request: &Request) -> Vec<Source> {
    let is_drill = task.0 == Drill;
    let is_signed = !request.is_unsigned;
    let has_drill_key = request.keys.as_ref().is_some_and(|keys| keys.join("drill.pub").exists());
    let keys = [
        ("signing.key", "repository.signing_key", is_signed && !is_drill),
        ("signing.pub", "repository.public_key", is_signed),
        ("identity.txt", "restore.identities", is_drill),
        ("drill.key", "drills.signing_key", is_drill),
        ("drill.pub", "drills.public_keys", is_drill || has_drill_key),
    ];
    let keys = keys.map(|(name, setting, is_needed)| {
        let named = request.public_key.clone().filter(|_| name == "signing.pub");
        let in_directory = request.keys.as_ref().map(|keys| keys.join(name));
        (name, setting, named.or(in_directory).filter(|_| is_needed))
    });
    let storage = [
        (CREDENTIALS, "repository.credentials_file", request.credentials.clone()),
        (STORE_CACERT, "repository.cacert", request.store_cacert.clone()),
    ];
    let all = storage.into_iter().chain(keys);
    all.filter_map(|(name, setting, path)| Some(Source { name, setting, path: path? })).collect()
}

fn read_source(Source { name, path, .. }: &Source, copy: &Path) -> Result<Vec<PlannedFile>, Error> {
    let content = match *name {
        CREDENTIALS => return Ok(Credentials::read_new(path, copy)?.files),
        "drill.key" if !path.exists() => {
            let next = "Add it to your keys with `etcdr keygen --dir DIR --drill-key`.";
            return Err(refusal(ExitCode::Key, format!("{} is missing", path.display()), next));
        }
        "identity.txt" => read_secret_file(path, MAX_KEY_BYTES).map_err(|error| {
            let next = "Copy the decryption key there, or leave out the drill with --tasks.";
            refusal(ExitCode::Key, format!("cannot read {}: {error}", path.display()), next)
        })?,
        _ => read_secret(path)?,
    };
    Ok(vec![PlannedFile::new(copy, FileKind::Secret, content)])
}

/// Sets `setting` to `path`. In a list, `path` replaces only the entry `copy`.
fn set_path(text: &str, setting: &str, copy: &Path, path: &Path) -> Result<String, Error> {
    let [copy, path] = [copy, path].map(|it| Value::from(path_text(it)));
    if !["restore.identities", "drills.public_keys"].contains(&setting) {
        return set_setting(text, setting, &path);
    }
    let mut list = match yaml_edit::get(&yaml_edit::parse(text).unwrap_or_default(), setting) {
        Value::Null => Vec::new(),
        Value::Array(list) => list.clone(),
        single => vec![single.clone()],
    };
    match list.iter_mut().find(|entry| **entry == copy) {
        Some(entry) => *entry = path,
        None => list.push(path),
    }
    set_setting(text, setting, &list.into())
}

// The drop-in.

/// Returns the command of the task's example unit, with the task's own configuration.
fn service_command(task: Task, program: &str) -> String {
    let unit = UNITS.iter().filter(|(name, _)| *name == task.service());
    let line = unit.flat_map(|(_, text)| text.lines()).find(|it| it.starts_with("ExecStart="));
    let config = path_text(task.file(CONFIG));
    let arguments = line.unwrap_or_default().split(' ').skip(1);
    let arguments = arguments.map(|word| if word.ends_with(".yaml") { &config } else { word });
    [program].into_iter().chain(arguments).collect::<Vec<_>>().join(" ")
}

fn drop_in_text(
    task: Task,
    program: &str,
    command: &str,
    repository: &Location,
) -> Result<String, Error> {
    let group = task.group();
    let mut text = format!(
        "# Written by `etcdr upkeep install`. Put your own directives into another drop-in.\n\
         [Service]\nExecStart=\nExecStart={command}\nSuccessExitStatus=3\n\
         # If you change the timer, set its period: Environment=ETCDR_UPKEEP_PERIOD=7d\n\
         ExecStopPost={program} upkeep heartbeat {task} --config {}\n\
         Group={group}\nCacheDirectory=\nStateDirectory=\nStateDirectory={group}\n",
        task.file(CONFIG).display()
    );
    if let Some(directory) = repository.directory_path() {
        text += &format!("ReadWritePaths={}\n", unit_word("", directory)?);
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::super::task::FILES;
    use super::*;

    #[test]
    fn each_task_gets_only_its_own_keys_and_configuration() {
        let cases = [
            (Prune, false, &["signing.key", "signing.pub"][..]),
            (Audit, false, &["signing.key", "signing.pub"]),
            (Drill, false, &["signing.pub", "identity.txt", "drill.key", "drill.pub"]),
            (Prune, true, &[]),
            (Drill, true, &["identity.txt", "drill.key", "drill.pub"]),
        ];
        for (task, is_unsigned, expected) in cases {
            let task = Task(task);
            let keys = Some("/no/such/keys".into());
            let sources =
                select_sources(task, &Request { keys, is_unsigned, ..Request::default() });
            assert_eq!(sources.iter().map(|it| it.name).collect::<Vec<_>>(), expected, "{task}");
            assert!(expected.iter().all(|name| FILES.contains(name)), "uninstall leaves a key");

            let command = service_command(task, "/opt/bin/etcdr");
            assert!(command.starts_with(&format!("/opt/bin/etcdr {task} ")), "{command}");
            assert!(command.contains(&format!("--config /etc/etcdr/upkeep/{task}/")), "{command}");
        }
    }

    #[test]
    fn a_list_of_keys_keeps_the_entries_of_the_user() {
        let cases = [
            ("null", json!(["/a: #b"])),
            ("/old", json!(["/old", "/a: #b"])),
            ("[/copy, /old]", json!(["/a: #b", "/old"])),
        ];
        for (list, expected) in cases {
            let text = format!("restore:\n  identities: {list}\n");
            let text = set_path(&text, "restore.identities", "/copy".as_ref(), "/a: #b".as_ref());
            assert_eq!(
                yaml_edit::parse(&text.unwrap()).unwrap()["restore"]["identities"],
                expected
            );
        }
    }
}
