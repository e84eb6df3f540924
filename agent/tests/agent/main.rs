//! Tests the agent's status, metrics, pages and admin API, from events to responses over real
//! sockets. The tests use a fixed clock.
#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, reason = "a test, its helpers too")]

mod admin;
mod drills;
mod examples;
mod generated;
mod health;
mod metrics;
mod pages;
mod reflection;
mod rotation;
mod samples;
mod status;
mod store;
