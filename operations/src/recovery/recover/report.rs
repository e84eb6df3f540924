//! Describes the facts and the plan, and builds the commands to run, without side effects.

pub(super) mod advice;
mod choice;
pub(super) mod findings;
pub(super) mod instructions;
pub(super) mod reinstall;
pub(super) mod relocation;
pub(super) mod remedy;
