//! Goal: generated files are what their sources say. Method: generate again in memory and compare;
//! `ETCDR_BLESS=1 cargo test -p etcdr-schemas` rewrites them instead.
#![allow(missing_docs, clippy::unwrap_used, reason = "a test, its helpers too")]

use std::fs;
use std::path::Path;

use etcdr_schemas::NoticeKind;
use etcdr_schemas::claim::ClaimRecord;
use etcdr_schemas::config::Config;
use etcdr_schemas::hold::Hold;
use etcdr_schemas::ledger::LedgerPage;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::pause::PauseRecord;
use etcdr_schemas::report::{self, Named, Report};
use etcdr_schemas::repository::{CopyRecord, RepositoryInfo};
use schemars::{JsonSchema, schema_for};

fn check(path: &str, fresh: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    if std::env::var_os("ETCDR_BLESS").is_some() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, fresh).unwrap();
    }
    let committed = fs::read_to_string(&path).unwrap_or_default();
    assert!(committed == fresh, "{} is stale: run with ETCDR_BLESS=1", path.display());
}

#[test]
fn protobuf_code_matches_its_proto() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for (file, package) in
        [("etcd", "etcdserverpb"), ("disk", "etcddisk"), ("admin", "etcdr.admin.v1")]
    {
        let set = protox::compile([root.join(format!("proto/{file}.proto"))], [root.join("proto")])
            .expect("our own proto compiles");
        let out = tempfile::tempdir().unwrap();
        prost_build::Config::new().bytes(["."]).out_dir(out.path()).compile_fds(set).unwrap();
        let code = fs::read_to_string(out.path().join(format!("{package}.rs"))).unwrap();
        check(&format!("src/pb/{file}.rs"), &code);
    }
}

/// What reflection shows of our own API: the sources' comments are no part of it.
#[test]
fn the_descriptor_of_the_admin_api_matches_its_proto() {
    use prost::Message as _;
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut set = protox::compile([root.join("proto/admin.proto")], [root.join("proto")])
        .expect("it compiles");
    for file in &mut set.file {
        file.source_code_info = None;
    }
    let (path, fresh) = (root.join("src/pb/admin.bin"), set.encode_to_vec());
    if std::env::var_os("ETCDR_BLESS").is_some() {
        fs::write(&path, &fresh).unwrap();
    }
    assert!(
        fs::read(&path).unwrap_or_default() == fresh,
        "admin.bin is stale: run with ETCDR_BLESS=1"
    );
}

fn schema<T: JsonSchema>(path: &str) {
    let json = serde_json::to_string_pretty(&schema_for!(T)).unwrap();
    check(path, &format!("{json}\n"));
}

fn report_schema<T: JsonSchema + Named>() {
    schema::<Report<T>>(&format!("json/{}.v1.json", T::THING));
}

#[test]
fn json_schemas_match_their_types() {
    schema::<Manifest>("json/manifest.v1.json");
    schema::<Config>("json/config.v1.json");
    schema::<ClaimRecord>("json/claim.v1.json");
    schema::<PauseRecord>("json/pause.v1.json");
    schema::<RepositoryInfo>("json/repository.v1.json");
    schema::<CopyRecord>("json/copy.v1.json");
    schema::<Hold>("json/snapshot-hold.v1.json");
    schema::<LedgerPage>("json/pruned-ledger.v1.json");
    report_schema::<report::InitReport>();
    report_schema::<report::KeygenReport>();
    report_schema::<report::SnapshotReport>();
    report_schema::<report::SnapshotList>();
    report_schema::<report::ExportReport>();
    report_schema::<report::SavedFileReport>();
    report_schema::<report::SnapshotStatusReport>();
    report_schema::<report::StreamReport>();
    report_schema::<report::StreamVerifyReport>();
    report_schema::<report::KeyHistoryReport>();
    report_schema::<report::StoredKeysReport>();
    report_schema::<report::TimelineReport>();
    report_schema::<report::RecoverReport>();
    report_schema::<report::UndeleteReport>();
    report_schema::<report::OpenReport>();
    report_schema::<report::KeyListReport>();
    report_schema::<report::KeyTestReport>();
    report_schema::<report::KeyRotateReport>();
    report_schema::<report::KeyChangeReport>();
    report_schema::<report::VerifyReport>();
    report_schema::<report::InspectReport>();
    report_schema::<report::RestorePlan>();
    report_schema::<report::RestoreReceipt>();
    report_schema::<report::DemoReport>();
    report_schema::<report::AuditReport>();
    report_schema::<report::AuditSet>();
    report_schema::<report::DrillReport>();
    report_schema::<report::DrillSet>();
    report_schema::<report::CopySet>();
    report_schema::<report::FileList>();
    report_schema::<report::ClustersReport>();
    report_schema::<report::DrillDefects>();
    report_schema::<report::DrillHistory>();
    report_schema::<report::DrillNotice>();
    report_schema::<report::ConfigCheckReport>();
    report_schema::<report::StatusReport>();
    report_schema::<report::PruneReport>();
    report_schema::<report::DeleteReport>();
    report_schema::<report::HoldReport>();
    report_schema::<report::RepositoryStateReport>();
    report_schema::<report::CopyReport>();
    report_schema::<report::VersionReport>();
    report_schema::<report::ErrorReport>();
}

#[test]
fn the_reference_lists_every_notice_code() {
    const PATH: &str = "../docs/cli.md";
    const HEADER: &str = "| code | level | meaning |\n|---|---|---|\n";

    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(PATH)).unwrap();
    let (before, table) = page.split_once(HEADER).unwrap();
    let after: String =
        table.split_inclusive('\n').skip_while(|line| line.starts_with('|')).collect();

    let rows = NoticeKind::ALL.iter().map(|kind| {
        let level = serde_json::to_value(kind.level()).unwrap();
        format!("| `{}` | {} | {} |\n", kind.code(), level.as_str().unwrap(), kind.description())
    });
    check(PATH, &format!("{before}{HEADER}{}{after}", rows.collect::<String>()));
}

/// A chart is a folder of its own when it is packed, and can name no file outside of it.
#[test]
fn the_chart_has_the_alerts_and_the_keys_of_the_configuration() {
    let read =
        |path: &str| fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap();
    for name in ["alerts.yaml", "watch-alerts.yaml"] {
        check(&format!("../charts/etcdr/{name}"), &read(&format!("../examples/prometheus/{name}")));
    }
    let values = "../charts/etcdr/values.schema.json";
    let mut schema: serde_json::Value = serde_json::from_str(&read(values)).unwrap();
    let mut config = serde_json::to_value(schema_for!(Config)).unwrap();
    schema["$defs"] = config["$defs"].take();
    for key in ["type", "properties", "additionalProperties"] {
        schema["properties"]["config"][key] = config[key].take();
    }
    check(values, &format!("{}\n", serde_json::to_string_pretty(&schema).unwrap()));
}
