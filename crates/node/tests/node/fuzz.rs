//! Bounded fuzzing of the endpoint parser. The `fuzz` directory runs the same code under libFuzzer.

#[path = "../../../../tests/fuzz/bounded.rs"]
mod bounded;
#[path = "../../../../tests/fuzz/bodies/endpoint.rs"]
mod endpoint;

use bounded::{Target, nothing_to_fix};

#[test]
fn endpoint() {
    bounded::bounded(Target {
        name: "endpoint",
        run: endpoint::run,
        fix: nothing_to_fix,
        inputs: 10_000,
    });
}
