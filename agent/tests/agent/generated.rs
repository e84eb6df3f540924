//! Checks that the generated client and server of the admin API match its `.proto` file.
//!
//! The test regenerates the code and compares it with the committed file. Run
//! `ETCDR_BLESS=1 cargo test -p etcdr-agent` to update the file instead.

use std::fs;
use std::path::Path;

#[test]
fn generated_admin_api_matches_the_proto_file() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let protos = root.join("../schemas/proto");
    let descriptors = protox::compile([protos.join("admin.proto")], [protos]).expect("it compiles");

    let output_dir = tempfile::tempdir().unwrap();
    tonic_prost_build::configure()
        .build_transport(false)
        .extern_path(".etcdr.admin.v1", "::etcdr_schemas::pb::admin")
        .out_dir(output_dir.path())
        .compile_fds(descriptors)
        .unwrap();
    let generated = fs::read_to_string(output_dir.path().join("etcdr.admin.v1.rs")).unwrap();

    let path = root.join("src/admin/api/generated.rs");
    if std::env::var_os("ETCDR_BLESS").is_some() {
        fs::write(&path, &generated).unwrap();
    }

    let committed = fs::read_to_string(&path).unwrap_or_default();
    assert!(committed == generated, "{} is stale: run with ETCDR_BLESS=1", path.display());
}
