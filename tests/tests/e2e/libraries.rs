//! Tests that call the library crates directly, most of them against real etcd.

mod ancestor;
mod hashkv;
mod listings;
mod node;
mod opening_examples;
mod operations;
mod restore_boots;
