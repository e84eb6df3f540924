//! Bounded fuzzing of the engine's parsers. The `fuzz` crate runs the same targets under libFuzzer.

#[path = "../../../tests/fuzz/bodies/blocks.rs"]
mod blocks;
#[path = "../../../tests/fuzz/bodies/bolt.rs"]
mod bolt;
#[macro_use]
#[path = "../../../tests/fuzz/bounded.rs"]
mod bounded;
#[path = "../../../tests/fuzz/bodies/initial_cluster.rs"]
mod initial_cluster;
#[path = "../../../tests/fuzz/bodies/objects.rs"]
mod objects;
#[path = "../../../tests/fuzz/bodies/rows.rs"]
mod rows;
#[path = "../../../tests/fuzz/bodies/salvage.rs"]
mod salvage;
#[path = "../../../tests/fuzz/bodies/scan.rs"]
mod scan;
#[path = "../../../tests/fuzz/bodies/snap.rs"]
mod snap;
#[path = "../../../tests/fuzz/bodies/wal.rs"]
mod wal;

use bounded::nothing_to_fix;

targets! {
    bolt: bolt::fix, 3000;
    scan: scan::fix, 1500;
    wal: wal::fix, 3000;
    salvage: wal::fix, 600;
    snap: snap::fix, 5000;
    rows: nothing_to_fix, 30_000;
    objects: nothing_to_fix, 10_000;
    blocks: nothing_to_fix, 30_000;
    initial_cluster: nothing_to_fix, 10_000;
}
