//! Fuzzes opening, checking, reading and inspecting a bbolt database.

use std::ops::ControlFlow;

use etcdr_restore_engine::bolt::{Db, Meta};
use etcdr_restore_engine::check::structure;
use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::inspect::{self, Options};
use etcdr_restore_engine::scan::key_space;
use etcdr_restore_engine::semantic::examine;
use etcdr_restore_engine::status::status;
use etcdr_schemas::NoProgress;
use etcdr_schemas::report::Severity;
use etcdr_schemas::report::inspect::Form;

/// Checks that a database that passes the structure check can be read completely, and that
/// inspection never fails.
pub(crate) fn run(data: &[u8]) {
    let options = Options { meta: None, prefix_depth: 2, top: 10 };
    let inspect_with = |options| {
        let form = Form::RawDatabase;
        inspect::database(
            "x".into(),
            form,
            data,
            inspect::is_bad_sector_error,
            options,
            &NoProgress,
        )
    };
    let report = inspect_with(options).expect("inspecting ends in a report");
    let _ = inspect_with(Options { meta: Some(1), ..options });
    serde_json::to_vec(&report).expect("a report is JSON");

    let Ok(db) = Db::open(data) else {
        assert!(!report.ok, "a file that does not open is called sound");
        return;
    };
    let findings = structure::check(&db, 1, &NoProgress).expect("memory does not fail");
    let is_corrupt = findings.iter().any(|finding| finding.severity == Severity::Damage);
    assert!(!is_corrupt || !report.ok, "inspect misses what the check finds: {findings:?}");

    let mut scanned_rows = 0;
    let scan_result = db.buckets().and_then(|buckets| {
        buckets.iter().try_for_each(|bucket| {
            db.last(bucket)?;
            db.scan(bucket, &mut |_, _| {
                scanned_rows += 1;
                Ok(ControlFlow::Continue(()))
            })
        })
    });
    assert!(is_corrupt || scan_result.is_ok(), "sound, and yet {scan_result:?}");
    let reported_rows: u64 = report.buckets.iter().map(|bucket| bucket.rows).sum();
    assert!(
        is_corrupt || reported_rows == scanned_rows,
        "{reported_rows} rows are reported, {scanned_rows} are found"
    );

    let _ = facts(&db);
    let _ = key_space(&db, None, 2);
    let _ = status(&db, 2);
    let examined = examine(data, None, 1, &NoProgress).expect("memory does not fail");
    assert_eq!(examined.structure.is_damaged(), is_corrupt || facts(&db).is_err());
}

/// Repairs the checksums of both meta pages.
#[allow(clippy::ptr_arg, reason = "the signature must match `Target::fix`")]
pub(crate) fn fix(data: &mut Vec<u8>) {
    let page_size =
        data.get(24..28).and_then(|raw| raw.try_into().ok()).map_or(4096, u32::from_le_bytes);
    for (page, offset) in [0, usize::try_from(page_size).unwrap_or(0)].into_iter().enumerate() {
        let Some(raw) = data.get_mut(offset..offset.saturating_add(80)) else { continue };
        let read_u64 = |start: usize| -> u64 {
            raw.get(start..start + 8)
                .and_then(|raw| raw.try_into().ok())
                .map_or(0, u64::from_le_bytes)
        };

        let meta = Meta {
            page_size,
            root: read_u64(32),
            freelist: Some(read_u64(48)).filter(|id| *id != u64::MAX),
            high_water_mark: read_u64(56),
            txid: read_u64(64),
        };
        raw.copy_from_slice(&meta.encode(page as u64));
    }
}
