//! Checks that generated files are up to date, by regenerating them in memory and comparing.
//!
//! Run `ETCDR_BLESS=1 cargo test -p etcdr-schemas` to rewrite the files instead.

use std::fs;
use std::path::Path;

use etcdr_schemas::claim::ClaimRecord;
use etcdr_schemas::config::Config;
use etcdr_schemas::hold::Hold;
use etcdr_schemas::ledger::LedgerPage;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::pause::PauseRecord;
use etcdr_schemas::report::{self, Named, Report};
use etcdr_schemas::repository::{CopyRecord, RepositoryInfo};
use schemars::{JsonSchema, schema_for};

/// Asserts that the file at `path` contains `generated`. With `ETCDR_BLESS`, writes the file first.
fn check_file(path: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    if std::env::var_os("ETCDR_BLESS").is_some() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, generated).unwrap();
    }

    let committed = fs::read_to_string(&path).unwrap_or_default();
    assert!(committed == generated, "{} is stale: run with ETCDR_BLESS=1", path.display());
}

#[test]
fn protobuf_code_matches_its_proto() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for (file, package) in
        [("etcd", "etcdserverpb"), ("disk", "etcddisk"), ("admin", "etcdr.admin.v1")]
    {
        let descriptors =
            protox::compile([root.join(format!("proto/{file}.proto"))], [root.join("proto")])
                .expect("our own proto compiles");
        let out_dir = tempfile::tempdir().unwrap();
        prost_build::Config::new()
            .bytes(["."])
            .out_dir(out_dir.path())
            .compile_fds(descriptors)
            .unwrap();

        let code = fs::read_to_string(out_dir.path().join(format!("{package}.rs"))).unwrap();
        check_file(&format!("src/pb/{file}.rs"), &code);
    }
}

/// Checks the descriptor that gRPC reflection serves. It excludes the comments in the `.proto`
/// file.
#[test]
fn admin_api_descriptor_matches_its_proto() {
    use prost::Message as _;

    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut descriptors = protox::compile([root.join("proto/admin.proto")], [root.join("proto")])
        .expect("it compiles");
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }

    let path = root.join("src/pb/admin.bin");
    let generated = descriptors.encode_to_vec();
    if std::env::var_os("ETCDR_BLESS").is_some() {
        fs::write(&path, &generated).unwrap();
    }
    assert!(
        fs::read(&path).unwrap_or_default() == generated,
        "admin.bin is stale: run with ETCDR_BLESS=1"
    );
}

fn check_schema<T: JsonSchema>(path: &str) {
    let json = serde_json::to_string_pretty(&schema_for!(T)).unwrap();
    check_file(path, &format!("{json}\n"));
}

fn check_report_schema<T: JsonSchema + Named>() {
    check_schema::<Report<T>>(&format!("json/{}.v1.json", T::THING));
}

#[test]
fn json_schemas_match_their_types() {
    check_schema::<Manifest>("json/manifest.v1.json");
    check_schema::<etcdr_schemas::lineage::LineageRecord>("json/manifest-lineage.v1.json");
    check_schema::<Config>("json/config.v1.json");
    check_schema::<ClaimRecord>("json/claim.v1.json");
    check_schema::<PauseRecord>("json/pause.v1.json");
    check_schema::<RepositoryInfo>("json/repository.v1.json");
    check_schema::<CopyRecord>("json/copy.v1.json");
    check_schema::<Hold>("json/snapshot-hold.v1.json");
    check_schema::<LedgerPage>("json/pruned-ledger.v1.json");
    check_report_schema::<report::InitReport>();
    check_report_schema::<report::InstallReport>();
    check_report_schema::<report::UpkeepInstallReport>();
    check_report_schema::<report::KeygenReport>();
    check_report_schema::<report::UnsignedDeletionsReport>();
    check_report_schema::<report::SnapshotReport>();
    check_report_schema::<report::SnapshotList>();
    check_report_schema::<report::ExportReport>();
    check_report_schema::<report::SavedFileReport>();
    check_report_schema::<report::SnapshotStatusReport>();
    check_report_schema::<report::StreamReport>();
    check_report_schema::<report::StreamVerifyReport>();
    check_report_schema::<report::KeyHistoryReport>();
    check_report_schema::<report::StoredKeysReport>();
    check_report_schema::<report::TimelineReport>();
    check_report_schema::<report::RecoverReport>();
    check_report_schema::<report::DiffReport>();
    check_report_schema::<report::RecentChangesReport>();
    check_report_schema::<report::RevertReport>();
    check_report_schema::<report::UndeleteReport>();
    check_report_schema::<report::OpenReport>();
    check_report_schema::<report::KeyListReport>();
    check_report_schema::<report::KeyTestReport>();
    check_report_schema::<report::KeyRotateReport>();
    check_report_schema::<report::KeyChangeReport>();
    check_report_schema::<report::VerifyReport>();
    check_report_schema::<report::WithAssumptions<report::InspectReport>>();
    check_report_schema::<report::WithAssumptions<report::RestorePlan>>();
    check_report_schema::<report::WithAssumptions<report::RestoreReceipt>>();
    check_report_schema::<report::DemoReport>();
    check_report_schema::<report::AuditReport>();
    check_report_schema::<report::AuditSet>();
    check_report_schema::<report::DrillReport>();
    check_report_schema::<report::DrillSet>();
    check_report_schema::<report::CopySet>();
    check_report_schema::<report::FileList>();
    check_report_schema::<report::ClustersReport>();
    check_report_schema::<report::DrillDefects>();
    check_report_schema::<report::DrillHistory>();
    check_report_schema::<report::DrillPeriod>();
    check_report_schema::<report::DrillNotice>();
    check_report_schema::<report::ConfigCheckReport>();
    check_report_schema::<report::StatusReport>();
    check_report_schema::<report::PruneReport>();
    check_report_schema::<report::DeleteReport>();
    check_report_schema::<report::HoldReport>();
    check_report_schema::<report::RepositoryStateReport>();
    check_report_schema::<report::CopyReport>();
    check_report_schema::<report::VersionReport>();
    check_report_schema::<report::ErrorReport>();
}

/// A packaged Helm chart cannot refer to files outside its directory, so it needs its own copies.
#[test]
fn helm_chart_has_the_current_alerts_and_config_schema() {
    let read_file =
        |path: &str| fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap();

    for name in ["alerts.yaml", "watch-alerts.yaml"] {
        let alerts = read_file(&format!("../examples/prometheus/{name}"));
        check_file(&format!("../charts/etcdr/{name}"), &alerts);
    }

    let values_schema_path = "../charts/etcdr/values.schema.json";
    let mut schema: serde_json::Value =
        serde_json::from_str(&read_file(values_schema_path)).unwrap();
    let mut config = serde_json::to_value(schema_for!(Config)).unwrap();
    schema["$defs"] = config["$defs"].take();
    for key in ["type", "properties", "additionalProperties"] {
        schema["properties"]["config"][key] = config[key].take();
    }
    check_file(
        values_schema_path,
        &format!("{}\n", serde_json::to_string_pretty(&schema).unwrap()),
    );
}
