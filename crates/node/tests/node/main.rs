//! Tests of the etcd client against malformed input and misbehaving servers.

mod fuzz;
mod hostile;
