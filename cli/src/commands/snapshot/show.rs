//! `etcdr snapshot show`: prints everything that is recorded about a snapshot.

use std::fmt::Write as _;

use chrono::{DateTime, Utc};
use etcdr_agent::format::span;
use etcdr_repository::{HoldState, LoadedManifest, SnapshotName};
use etcdr_schemas::manifest::{Agreement, AgreementKind, Encryption, ImageKind, Manifest};
use etcdr_schemas::report::{SignatureState, SnapshotReport};
use etcdr_schemas::units::format_bytes;
use etcdr_schemas::{ExitCode, HasNotices as _};

use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::{context, output, resolve, text_wrap};

const LOCKED_CHECKSUM: &str = "encrypted (pass --identity)";

/// Show the details of a snapshot
#[derive(Debug, clap::Args)]
pub(in crate::commands) struct Args {
    /// Snapshot to show. One of latest, latest~N, a snapshot ID or a unique part of one, @TIME or
    /// @rREVISION
    #[arg(default_value = "latest")]
    name: SnapshotName,
}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let selected = RecoveryPointLookup::new(global, PointFlags::SNAPSHOT_ONLY)
            .select_repository(&self.name)
            .await?;
        let global = &selected.global;
        let repository = global.open_repository().await?;
        let (id, _) = resolve::find_snapshot_in(global, &repository, &selected.value).await?;
        let LoadedManifest { manifest, signature, .. } =
            repository.manifest(&global.cluster, &id).await?;

        let warnings = manifest.notices();
        let hold = repository.hold_of(&global.cluster, &id, context::now()).await?;
        let held = hold.as_ref().and_then(HoldState::hold_description);
        let report = SnapshotReport {
            manifest,
            signature,
            warnings: Vec::new(),
            notes: Vec::new(),
            notices: Vec::new(),
            held,
        }
        .with_notices(warnings);
        output::print(global.output, report, render_text)?;
        Ok(ExitCode::Done)
    }
}

fn render_text(report: &SnapshotReport) -> String {
    let manifest = &report.manifest;
    let mut text = String::new();
    let mut add_row = |name: &str, value: String| {
        // Writing to a String cannot fail.
        let _ = writeln!(
            text,
            "{}",
            text_wrap::wrap_indented_for_stdout(&format!("{name:<18}{value}"), 18)
        );
    };

    add_row("ID", manifest.id.to_string());
    add_row("cluster", manifest.cluster.to_string());
    add_row("etcd cluster ID", format_or_dash(manifest.cluster_id));
    add_row("taken", describe_taken_at(manifest));
    if manifest.kind == ImageKind::Imported {
        add_row("imported", format_time(manifest.finished_at));
    }
    add_row("source", manifest.source.endpoint.clone());
    add_row("etcd version", manifest.source.server_version.clone().unwrap_or_else(|| "-".into()));
    add_row("revision", manifest.revision.to_string());
    add_row("compact revision", format_or_dash(manifest.compact_revision));

    add_row("size", format_bytes(manifest.image.plain_size));
    add_row(
        "stored",
        format!("{} at {}", format_bytes(manifest.image.stored_size), manifest.image.key),
    );
    let sha256 = manifest.image.plain_sha256;
    add_row("sha256", sha256.map_or(LOCKED_CHECKSUM.to_owned(), |sha256| sha256.to_string()));

    add_row("encrypted to", describe_encryption(manifest));
    add_row("signature", describe_signature(report.signature).into());
    add_row("HashKV", describe_hash_kv(manifest));
    if let Some(agreement) = &manifest.agreement {
        add_row("consistency check", describe_member_consistency(agreement, manifest.started_at));
    }
    if let Some(held) = &report.held {
        add_row("hold", held.clone());
    }

    for member in &manifest.members {
        let role = if member.learner { " (learner)" } else { "" };
        add_row(
            "member",
            format!("{} {}{role} {}", member.id, member.name, member.peer_urls.join(",")),
        );
    }
    for alarm in &manifest.alarms {
        add_row("alarm", format!("{} on member {}", alarm.kind, alarm.member_id));
    }
    for unanswered in &manifest.unasked {
        let member = unanswered.member_id.map(|id| format!(" of member {id}")).unwrap_or_default();
        add_row("unknown", format!("{}{member}: {}", unanswered.question, unanswered.reason));
    }
    for reason in &manifest.suspect {
        add_row("SUSPECT", reason.clone());
    }
    text
}

/// Describes the consistency check of the members, and the age of the last full check at
/// `started_at`.
fn describe_member_consistency(agreement: &Agreement, started_at: DateTime<Utc>) -> String {
    let method = match (agreement.how, &agreement.compared) {
        (AgreementKind::Full, _) => "full".to_owned(),
        (AgreementKind::Cached, Some(hash)) => format!(
            "cached hashes of the compaction at revision {} ({} matched, {} differed, {} not \
             compared)",
            hash.revision,
            hash.agreed.len(),
            hash.dissented.len(),
            hash.unknown.len()
        ),
        _ => "skipped".to_owned(),
    };

    let reason = agreement.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    let last_full_check = match (agreement.how, &agreement.last_full) {
        (AgreementKind::Full, _) => String::new(),
        (_, None) => "; no earlier full check".to_owned(),
        (_, Some(check)) => {
            let age = (started_at - check.at).to_std().unwrap_or_default();
            format!(
                "; the last full check was {} earlier, for snapshot {}",
                span(age.as_secs()),
                check.snapshot
            )
        }
    };
    format!("{method}{reason}{last_full_check}")
}

fn describe_taken_at(manifest: &Manifest) -> String {
    match (manifest.kind, manifest.taken_at) {
        (ImageKind::Full, _) => {
            format!("{} to {}", format_time(manifest.started_at), format_time(manifest.finished_at))
        }
        (ImageKind::Imported, Some(time)) => format_time(time),
        (ImageKind::Imported, None) => "unknown".to_owned(),
    }
}

fn format_time(time: DateTime<Utc>) -> String {
    time.format("%Y-%m-%d %H:%M:%S UTC").to_string()
}

fn format_or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn describe_encryption(manifest: &Manifest) -> String {
    match &manifest.image.codec.encryption {
        Some(Encryption::Age { recipients }) => recipients.join(", "),
        None => "none (not encrypted)".to_owned(),
    }
}

const fn describe_signature(state: SignatureState) -> &'static str {
    match state {
        SignatureState::Unsigned => "none",
        SignatureState::NotChecked => "present, not verified (pass --public-key)",
        SignatureState::Verified => "valid",
    }
}

fn describe_hash_kv(manifest: &Manifest) -> String {
    let Some(hash) = &manifest.hash_kv else {
        return if manifest.has_locked_checksums() { LOCKED_CHECKSUM } else { "-" }.to_owned();
    };
    format!(
        "{} at revision {} (members: {} matched, {} differed, {} not compared)",
        hash.hash,
        hash.revision,
        hash.agreed.len(),
        hash.dissented.len(),
        hash.unknown.len()
    )
}
