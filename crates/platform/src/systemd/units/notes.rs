//! Builds the notes about this host's etcd unit that `config check` and `restore` print.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use etcdr_schemas::message::quote;
use etcdr_schemas::{Message, Notice, NoticeKind, message};

use super::search::{UnitSearch, is_systemd_running, serves_endpoint};
use super::unit::{Unit, real};
use crate::accounts::Accounts;

/// Returns a note if the unit that serves `endpoint` would start an empty cluster after losing its
/// data. The note contains the command that prevents this.
#[must_use]
pub fn bootstrap_note(endpoint: &str, host_name: &str) -> Option<Notice> {
    let unit =
        find_unit(&UnitSearch { endpoint: Some(endpoint), ..Default::default() }, host_name)?;
    if !unit.can_bootstrap() || !serves_endpoint(&unit, endpoint, host_name) {
        return None;
    }

    let (path, directive) = unit.require_data_drop_in();
    let command = format!(
        "mkdir -p {} && printf '%s\\n' '[Unit]' {} > {} && systemctl daemon-reload",
        quote_path(path.parent()?),
        quote(&directive),
        quote_path(&path)
    );
    Some(NoticeKind::ConfigCanBootstrap.with(message![
        format!(
            "if the members lose their data, {} starts a new, empty cluster. To make it fail \
             instead, add this drop-in on every etcd host: ",
            unit.name
        ),
        Message::code(command)
    ]))
}

/// Returns a note if this host's etcd unit would not start on a restore into these directories.
#[must_use]
pub fn restore_note(data_dir: &Path, wal_dir: Option<&Path>, host_name: &str) -> Option<Notice> {
    let search = UnitSearch { data_dir: Some(data_dir), ..Default::default() };
    let unit = match find_unit(&search, host_name) {
        Some(unit) => unit,
        None => find_unit(&UnitSearch::default(), host_name)?,
    };

    let written_wal = match wal_dir {
        Some(directory) => directory.to_owned(),
        None => data_dir.join("member/wal"),
    };
    let directories = [
        ("--data-dir", unit.settings.data_dir(), data_dir),
        ("--wal-dir", unit.settings.wal_dir(), &written_wal),
    ];
    let different = directories.iter().find(|(_, used, written)| real(used) != real(written));
    if let Some((flag, used, written)) = different {
        return Some(NoticeKind::RestoreUnitMismatch.with(message![
            format!(
                "{} uses {}, not {}, so it would not start on the restored data. To restore that \
                 member, pass ",
                unit.name,
                used.display(),
                written.display()
            ),
            Message::code(format!("{flag} {}", quote_path(used))),
            "."
        ]));
    }

    let user = unit.user.as_deref()?;
    let owner = fs::metadata(data_dir.join("member")).ok()?.uid();
    if Accounts::users().id_of(user)? == owner {
        return None;
    }

    let mut paths = vec![quote_path(data_dir)];
    if let Some(wal_dir) = wal_dir {
        paths.push(quote_path(wal_dir));
    }
    Some(NoticeKind::RestoreUnitMismatch.with(message![
        format!(
            "{} runs as {user}, who does not own the restored files. Before you start it, run ",
            unit.name
        ),
        Message::code(format!("chown -R {} {}", quote(&unit.owner()), paths.join(" "))),
        "."
    ]))
}

fn find_unit(search: &UnitSearch<'_>, host_name: &str) -> Option<Unit> {
    if !is_systemd_running() {
        return None;
    }
    search.find_on_host(host_name).ok()?
}

fn quote_path(path: &Path) -> String {
    quote(&path.to_string_lossy())
}
