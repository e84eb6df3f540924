//! Tests of behavior that all commands share: output, exit codes and signals.

mod escaping;
mod exit_codes;
mod output;
mod signals;
mod suggested_commands;
