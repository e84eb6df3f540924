//! Tests the agent's status, metrics, pages and admin API, from events to responses over real
//! sockets. The tests use a fixed clock.
#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, reason = "a test, its helpers too")]

#[path = "watching/admin.rs"]
mod admin;
#[path = "watching/drills.rs"]
mod drills;
#[path = "watching/examples.rs"]
mod examples;
#[path = "watching/health.rs"]
mod health;
#[path = "watching/metrics.rs"]
mod metrics;
#[path = "watching/pages.rs"]
mod pages;
#[path = "watching/reflection.rs"]
mod reflection;
#[path = "watching/rotation.rs"]
mod rotation;
#[path = "watching/samples.rs"]
mod samples;
#[path = "watching/status.rs"]
mod status;
#[path = "watching/store.rs"]
mod store;
