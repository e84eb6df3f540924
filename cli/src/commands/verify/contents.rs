//! Renders the statistics of a database's contents as text.

use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{Breakdown, Contents, Counted, Tally};
use etcdr_schemas::units::format_bytes;

use crate::output;

/// The maximum number of entries shown in each table or list. JSON output has more.
const MAX_SHOWN_ENTRIES: usize = 15;

/// Renders the totals, HashKV, leases, authentication, encryption keys and breakdown tables.
pub(super) fn render_text(contents: &Contents) -> String {
    let Contents { live, rows, .. } = contents;
    let mut lines = vec![format!(
        "{}, {} of values; {} in the revision history",
        counted(live.keys, "live key"),
        format_bytes(live.bytes),
        counted(rows, "change")
    )];
    if let Some(hash) = &contents.hash_kv {
        let verdict = match contents.hash_kv_matches {
            Some(true) => ", matches the hash that the members reported",
            Some(false) => ", DOES NOT MATCH the hash that the members reported",
            None => "",
        };
        lines.push(format!("HashKV {} at revision {}{verdict}", hash.hash, hash.revision));
    }
    lines.push(render_leases(contents));

    if contents.auth.users + contents.auth.roles > 0 {
        let state = if contents.auth.enabled { "enabled" } else { "disabled" };
        let users = counted(contents.auth.users, "user");
        let roles = counted(contents.auth.roles, "role");
        lines.push(format!("authentication is {state}: {users}, {roles}"));
    }

    for key in &contents.encryption_keys {
        lines.push(format!(
            "{} encrypted at rest with {} key {}: this backup is unusable without that key",
            counted(key.values, "value"),
            key.provider,
            key.key
        ));
    }
    if !contents.encodings.is_empty() && contents.kubernetes {
        let counts =
            contents.encodings.iter().map(|entry| format!("{} {}", entry.keys, entry.name));
        lines.push(format!("values: {}", counts.collect::<Vec<_>>().join(", ")));
    }

    lines.extend(render_breakdown("RESOURCE", &contents.resources));
    lines.extend(render_breakdown("NAMESPACE", &contents.namespaces));
    lines.extend(render_breakdown("PREFIX", &contents.prefixes));
    lines.join("\n")
}

fn render_leases(contents: &Contents) -> String {
    let leases = &contents.leases;
    let mut text = format!(
        "{}, {}",
        counted(leases.count, "lease"),
        counted(leases.attached_keys, "attached key")
    );
    if leases.dangling_keys > 0 {
        let lease_ids =
            leases.dangling.iter().take(MAX_SHOWN_ENTRIES).map(|lease| lease.id.as_str());
        let lease_ids = lease_ids.collect::<Vec<_>>().join(" ");
        text += &format!(
            "; {} with a lease that does not exist: {lease_ids}{}",
            counted(leases.dangling_keys, "key"),
            if leases.dangling.len() > MAX_SHOWN_ENTRIES { " ..." } else { "" }
        );
    }
    text
}

/// Renders a table of the first entries and a total for the rest. Returns `None` if it is empty.
fn render_breakdown(title: &str, breakdown: &Breakdown) -> Option<String> {
    let mut others = breakdown.other;
    for Counted { keys, bytes, .. } in breakdown.named.iter().skip(MAX_SHOWN_ENTRIES) {
        others.add(Tally { keys: *keys, bytes: *bytes });
    }

    let make_row = |name: &str, keys: u64, bytes: u64| {
        [name.to_owned(), keys.to_string(), format_bytes(bytes)]
    };
    let shown = breakdown.named.iter().take(MAX_SHOWN_ENTRIES);
    let mut rows: Vec<_> = shown
        .map(|entry| {
            let name = if entry.name.is_empty() { "(no prefix)" } else { &entry.name };
            make_row(name, entry.keys, entry.bytes)
        })
        .collect();
    if others.keys > 0 {
        rows.push(make_row("(others)", others.keys, others.bytes));
    }

    let table = |rows: Vec<_>| output::render_table([(title, 0), ("KEYS", 0), ("BYTES", 0)], &rows);
    (!rows.is_empty()).then(|| format!("\n{}", table(rows)))
}
