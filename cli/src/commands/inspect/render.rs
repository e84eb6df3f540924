//! Renders the report of `etcdr inspect` as text: sections with aligned columns, at most 100
//! characters wide unless names are longer.

use std::fmt::Write as _;

use etcdr_backup::verify;
use etcdr_schemas::Message;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::inspect::{
    BucketFacts, DigestState, Form, KeyFacts, MetaPage, PrefixFacts, Prefixes, Recovery, Space,
};
use etcdr_schemas::report::{InspectReport, Severity};
use etcdr_schemas::units::format_bytes;

use crate::details;
use crate::output::render_table;

/// The maximum number of characters shown of a key prefix.
const MAX_PREFIX_CHARS: usize = 48;

/// Returns advice on recovering a data directory or handling any other corrupt source.
pub(super) fn recovery_advice(report: &InspectReport) -> Option<Message> {
    if let Some(advice) = &report.advice {
        return Some(advice.next.clone());
    }
    let other_meta = report.recovery.as_ref().and_then(|recovery| recovery.other_meta.as_ref());
    (!report.ok).then(|| match other_meta.filter(|other_meta| other_meta.sound) {
        Some(other_meta) => format!(
            "Inspect meta page {} (transaction {}) with --meta {}, because the tree of that meta \
             page is intact. If you need to restore, use another snapshot.",
            other_meta.page, other_meta.txid, other_meta.page
        )
        .into(),
        None => verify::use_another(),
    })
}

/// Renders the report. Meta pages, buckets and raft state are shown only with `--wide`.
pub(super) fn render_text(report: &InspectReport) -> String {
    let show_internals = details::are_enabled();
    let mut sections = vec![render_overview(report)];
    if show_internals {
        sections.push(render_meta_pages(&report.metas));
    }
    // The free space of a corrupt database includes its unreadable pages.
    if let Some(space) =
        report.space.as_ref().filter(|_| show_internals || !has_incomplete_counts(report))
    {
        sections.push(render_space_usage(space, show_internals));
    }
    if show_internals && !report.buckets.is_empty() {
        sections.push(render_bbolt_buckets(&report.buckets));
    }
    if report.space.is_some() {
        sections.push(render_cluster(report, show_internals));
    }
    sections.extend(
        report.keys.as_ref().map(|keys| render_key_statistics(report, keys, show_internals)),
    );
    sections.extend(render_wal_and_raft_snapshot(report));
    sections.extend(
        report
            .prefixes
            .as_ref()
            .map(|prefixes| render_key_prefixes(prefixes) + incomplete_counts_note(report)),
    );
    sections
        .extend(report.recovery.as_ref().map(|recovery| render_recovery(recovery, show_internals)));
    if !show_internals {
        sections.push("Add --wide for meta pages, buckets and raft state.".to_owned());
    }

    sections.retain(|section| !section.is_empty());
    sections.join("\n\n")
}

/// Returns `true` if the counts omit records that could not be read.
fn has_incomplete_counts(report: &InspectReport) -> bool {
    report.recovery.as_ref().is_some_and(|recovery| recovery.lost_parts > 0)
}

fn incomplete_counts_note(report: &InspectReport) -> &'static str {
    if has_incomplete_counts(report) { "\n(readable records only)" } else { "" }
}

/// A section of labeled values, one per line, with the values aligned.
#[derive(Default)]
struct AlignedFieldList(String);

impl AlignedFieldList {
    fn push_field(&mut self, label: &str, value: impl AsRef<str>) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.0, "{label:<18}{}", value.as_ref());
    }

    fn finish(self) -> String {
        self.0.trim_end().to_owned()
    }
}

/// Renders the source, its type, its overall state and all findings.
fn render_overview(report: &InspectReport) -> String {
    let mut rows = AlignedFieldList::default();
    rows.push_field("source", &report.subject);

    let form = match report.form {
        Form::SnapshotFile => "snapshot file",
        Form::RawDatabase => "raw database",
        Form::RepositoryImage => "stored snapshot",
        Form::DataDirectory => "data directory",
    };
    let digest = match report.digest {
        DigestState::Matches => ", checksum matches",
        DigestState::Differs => ", CHECKSUM MISMATCH",
        DigestState::None => ", no checksum",
        DigestState::NotChecked => "",
    };
    rows.push_field(
        "type",
        format!("{form}, {} ({} bytes){digest}", format_bytes(report.file_size), report.file_size),
    );

    let damage = report.findings.iter().filter(|finding| finding.severity == Severity::Damage);
    let verdict = match damage.count() {
        0 => "intact".to_owned(),
        1 => "DAMAGED: 1 finding".to_owned(),
        count => format!("DAMAGED: {count} findings"),
    };
    rows.push_field("state", verdict);
    for finding in &report.findings {
        let severity = match finding.severity {
            Severity::Notice => "note",
            Severity::Warning => "warning",
            Severity::Damage => "DAMAGE",
        };
        rows.push_field(
            severity,
            format!("{}: {}: {}", finding.code, finding.place, finding.message),
        );
    }
    rows.finish()
}

fn render_meta_pages(metas: &[MetaPage]) -> String {
    let row = |meta: &MetaPage| {
        [
            meta.page.to_string(),
            yes_or_no(meta.valid).to_owned(),
            yes_or_no(meta.used).to_owned(),
            meta.txid.to_string(),
            meta.root.to_string(),
            value_or_dash(meta.freelist),
            meta.high_water_mark.to_string(),
            meta.page_size.to_string(),
        ]
    };

    let columns = [
        ("META", 0),
        ("VALID", 0),
        ("USED", 0),
        ("TXID", 0),
        ("ROOT", 2),
        ("FREELIST", 3),
        ("PAGES", 0),
        ("PAGE SIZE", 1),
    ];
    render_table(columns, &metas.iter().map(row).collect::<Vec<_>>())
}

fn render_space_usage(space: &Space, show_internals: bool) -> String {
    let mut rows = AlignedFieldList::default();
    rows.push_field("size", format!("{} ({} bytes)", format_bytes(space.size), space.size));
    rows.push_field("in use", format_bytes(space.in_use));
    rows.push_field(
        "free",
        format!("{} ({}% fragmented)", format_bytes(space.free), space.fragmentation_percent),
    );
    rows.push_field("after defrag", format!("about {}", format_bytes(space.defragmented)));
    if !show_internals {
        return rows.finish();
    }

    rows.push_field(
        "freelist",
        if space.freelist_stored { "stored" } else { "not stored (normal for etcd on Linux)" },
    );
    if space.behind > 0 {
        rows.push_field(
            "trailing data",
            format!("{} (preallocated space or the checksum)", format_bytes(space.behind)),
        );
    }
    rows.finish()
}

fn render_bbolt_buckets(buckets: &[BucketFacts]) -> String {
    let row = |bucket: &BucketFacts| {
        let fill = format!("{}%", bucket.fill_percent);
        [
            bucket.name.clone(),
            bucket.rows.to_string(),
            format_bytes(bucket.key_bytes),
            format_bytes(bucket.value_bytes),
            if bucket.inline { "inline".to_owned() } else { bucket.depth.to_string() },
            bucket.leaf_pages.to_string(),
            bucket.branch_pages.to_string(),
            bucket.overflow_pages.to_string(),
            if bucket.inline { "-".to_owned() } else { fill },
        ]
    };

    let columns = [
        ("BUCKET", 0),
        ("RECORDS", 0),
        ("KEYS", 1),
        ("VALUES", 0),
        ("DEPTH", 5),
        ("LEAVES", 4),
        ("BRANCHES", 6),
        ("OVERFLOW", 3),
        ("FILL", 2),
    ];
    render_table(columns, &buckets.iter().map(row).collect::<Vec<_>>())
}

fn render_cluster(report: &InspectReport, show_internals: bool) -> String {
    let InspectReport { cluster, raft, auth, .. } = report;
    let mut rows = AlignedFieldList::default();
    let id_origin = match cluster.id_from.as_deref() {
        Some("members") => " (computed; correct only if these are the original members)".to_owned(),
        Some("log") => " (from the WAL)".to_owned(),
        Some(id_origin) => format!(" (from the {id_origin})"),
        None => String::new(),
    };
    rows.push_field("cluster ID", format!("{}{id_origin}", value_or_dash(cluster.id)));
    rows.push_field("cluster version", value_or_dash(cluster.version.as_ref()));
    rows.push_field("storage version", value_or_dash(cluster.storage_version.as_ref()));
    if let Some(downgrade) = &cluster.downgrade {
        let state = if downgrade.enabled { "in progress" } else { "off" };
        rows.push_field(
            "downgrade",
            format!(
                "to {}, {state}",
                value_or_dash(Some(&downgrade.target).filter(|target| !target.is_empty()))
            ),
        );
    }

    for member in &cluster.members {
        let name = if member.name.is_empty() { "(not started)" } else { &member.name };
        let role = if member.learner { " learner" } else { "" };
        rows.push_field(
            "member",
            format!("{} {name}{role} {}", member.id, member.peer_urls.join(",")),
        );
    }
    if !cluster.removed.is_empty() {
        let ids: Vec<_> = cluster.removed.iter().map(ToString::to_string).collect();
        rows.push_field("removed members", ids.join(" "));
    }

    if show_internals {
        let index = raft.consistent_index.map(|index| index.0);
        rows.push_field(
            "raft",
            format!(
                "index {}, term {}",
                value_or_dash(index),
                value_or_dash(raft.term.map(|term| term.0))
            ),
        );
        rows.push_field("conf state", value_or_dash(raft.conf_state.as_ref()));
    }

    let state = if auth.enabled { "ENABLED" } else { "disabled" };
    let users = counted(auth.users, "user");
    rows.push_field("auth", format!("{state}; {users}, {}", counted(auth.roles, "role")));
    for alarm in &report.alarms {
        rows.push_field("ALARM", format!("{} on member {}", alarm.kind, alarm.member_id));
    }
    rows.finish()
}

fn render_key_statistics(report: &InspectReport, keys: &KeyFacts, show_internals: bool) -> String {
    let mut rows = AlignedFieldList::default();
    let scope = if has_incomplete_counts(report) { " (readable records only)" } else { "" };
    rows.push_field("revision", format!("{}{scope}", keys.revision));
    let compact = match (keys.compact_revision, keys.finished_compact_revision) {
        (None, _) => "never".to_owned(),
        (scheduled, finished) if scheduled == finished => format!("at {}", value_or_dash(finished)),
        (scheduled, finished) => {
            format!(
                "at {}, NOT FINISHED (last finished at {})",
                value_or_dash(scheduled),
                value_or_dash(finished)
            )
        }
    };
    rows.push_field("compacted", compact);

    let about = if keys.estimated { "about " } else { "" };
    rows.push_field(
        "live keys",
        format!("{about}{}, {}{scope}", keys.live_keys, format_bytes(keys.live_bytes)),
    );
    let revision_count =
        format!("{} (including {})", keys.revisions, counted(keys.deletions, "deletion"));
    rows.push_field(
        "all revisions",
        format!("{revision_count}, {}{scope}", format_bytes(keys.bytes)),
    );
    rows.push_field("largest record", format_bytes(keys.largest_row));
    if keys.malformed > 0 {
        rows.push_field("MALFORMED records", keys.malformed.to_string());
    }

    let ttls = report.leases.by_ttl.iter().take(6);
    let ttls: Vec<_> = ttls.map(|ttl| format!("{} x {} s", ttl.count, ttl.ttl_seconds)).collect();
    let ttls = if ttls.is_empty() { String::new() } else { format!(" ({})", ttls.join(", ")) };
    rows.push_field("leases", format!("{}{ttls}", report.leases.count));

    if let Some(status) = report.status.as_ref().filter(|_| show_internals) {
        let live = value_or_dash(status.total_keys);
        rows.push_field(
            "snapshot status",
            format!(
                "hash {:x}, revision {}, total keys {} (3.6: {live}), size {}",
                status.hash, status.revision, status.total_rows, status.total_size
            ),
        );
    }
    rows.finish()
}

/// Renders the WAL and the raft snapshot of a data directory, or returns `None` if there are none.
fn render_wal_and_raft_snapshot(report: &InspectReport) -> Option<String> {
    let mut rows = AlignedFieldList::default();
    if let Some(wal) = &report.log {
        rows.push_field(
            "WAL of member",
            format!("{} in cluster {}", wal.member_id, wal.cluster_id),
        );
        let range = match (wal.first_index, wal.last_index) {
            (Some(first), Some(last)) => format!("{} to {}", first.0, last.0),
            _ => "none".to_owned(),
        };
        let plural = if wal.segments == 1 { "" } else { "s" };
        rows.push_field("WAL entries", format!("{range}, in {} file{plural}", wal.segments));
        rows.push_field("WAL state", format!("term {}, commit {}", wal.term.0, wal.commit.0));
        if let Some(offset) = wal.torn_at {
            rows.push_field("torn WAL write", format!("at byte {offset} of the last file"));
        }
    }

    if let Some(snapshot) = &report.raft_snapshot {
        let voters: Vec<_> = snapshot.voters.iter().map(ToString::to_string).collect();
        rows.push_field(
            "raft snapshot",
            format!("{} (index {}, term {})", snapshot.file, snapshot.index.0, snapshot.term.0),
        );
        rows.push_field("voters", voters.join(" "));
    }

    let text = rows.finish();
    (!text.is_empty()).then_some(text)
}

fn render_key_prefixes(prefixes: &Prefixes) -> String {
    let row = |prefix: &PrefixFacts| {
        let name = if prefix.prefix.is_empty() { "(none)" } else { &prefix.prefix };
        let mut shown: String = name.chars().take(MAX_PREFIX_CHARS).collect();
        if shown.len() < name.len() {
            shown.push('…');
        }
        [
            shown,
            prefix.live_keys.to_string(),
            format_bytes(prefix.live_bytes),
            prefix.revisions.to_string(),
            format_bytes(prefix.bytes),
        ]
    };

    let render_table = |title, list: &[PrefixFacts]| {
        let columns =
            [(title, 0), ("LIVE KEYS", 0), ("LIVE BYTES", 1), ("REVISIONS", 2), ("BYTES", 0)];
        render_table(columns, &list.iter().map(row).collect::<Vec<_>>())
    };

    let mut text = render_table("PREFIX (BY BYTES)", &prefixes.by_bytes);
    let names =
        |list: &[PrefixFacts]| list.iter().map(|entry| entry.prefix.clone()).collect::<Vec<_>>();
    if names(&prefixes.by_count) != names(&prefixes.by_bytes) {
        text = format!("{text}\n\n{}", render_table("PREFIX (BY REVISIONS)", &prefixes.by_count));
    }

    let hidden = prefixes.count.saturating_sub(prefixes.by_bytes.len() as u64);
    if hidden > 0 {
        text = format!("{text}\n({hidden} more; increase --top to list them)");
    }
    if let Some(others) = &prefixes.others {
        text = format!(
            "{text}\n(revisions under other prefixes, not counted individually: {})",
            others.revisions
        );
    }
    text
}

/// Renders statistics on the readable and unreadable parts of a corrupt database.
fn render_recovery(recovery: &Recovery, show_internals: bool) -> String {
    let mut rows = AlignedFieldList::default();
    rows.push_field("records read", recovery.rows_read.to_string());
    rows.push_field("unreadable parts", recovery.lost_parts.to_string());
    if !show_internals {
        return rows.finish();
    }

    if recovery.stray_pages > 0 {
        let newest = recovery
            .newest_stray_revision
            .map_or_else(String::new, |newest| format!(", up to revision {newest}"));
        rows.push_field(
            "unreachable pages",
            format!(
                "{}, containing {}{newest} (including outdated copies)",
                recovery.stray_pages,
                counted(recovery.stray_revisions, "revision")
            ),
        );
    }
    if !recovery.stray_roots.is_empty() {
        let pages: Vec<_> = recovery.stray_roots.iter().map(ToString::to_string).collect();
        rows.push_field("root candidates", pages.join(", "));
    }
    if let Some(other_meta) = &recovery.other_meta {
        let state = if other_meta.sound { "intact" } else { "also damaged" };
        rows.push_field(
            "other meta page",
            format!(
                "{} (transaction {}): {state}, {}",
                other_meta.page,
                other_meta.txid,
                counted(other_meta.rows_read, "record")
            ),
        );
    }
    rows.finish()
}

const fn yes_or_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

fn value_or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
