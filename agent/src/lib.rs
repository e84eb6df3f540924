//! The etcdr agent: a long-running daemon that runs next to each etcd member.
//!
//! The agent runs saves, prunes and drills on a schedule. It also monitors the members and
//! the storage backend, maintains the members' database files, and reports the state of each. The
//! agents store no data in etcd. They decide which agent performs a scheduled run (a *tick* in the
//! code) through locks (*claims*), which are small objects in the repository that are created with
//! a conditional write.
//!
//! Modules in reading order:
//!
//! - [`schedule`] computes when a schedule fires, and `claims` ranks the agents for each run. Both
//!   computations are pure, so that all agents reach the same result.
//! - `claims` also acquires and renews the lock for a run, takes over the lock of a dead agent, and
//!   confirms the lock before a snapshot is committed. `interlock` keeps snapshots and
//!   defragmentation from overlapping across all agents, and `run::pauses` pauses schedules
//!   cluster-wide.
//! - [`run`] is the main loop. It runs the schedules, the maintenance tasks, the monitors and the
//!   requests ([`command`]). [`maintenance`] compacts and defragments etcd.
//! - [`event`] defines all events. [`log`], [`metrics`] and [`status`] are derived only from
//!   events. [`pages`] serves them over HTTP, and [`admin`] implements the admin API.
//! - [`supervisor`] keeps the etcd process running for `etcdr node`.
//! - [`serve()`] assembles these parts for the calling binary.
//! - [`night_watch`] is monitor-only mode, which runs without etcd. It reports on all clusters and
//!   drills external snapshots.
//!
//! The agents try to acquire the lock for a run in order of rank. An agent ranks highest if its
//! member is up to date, reports no errors and is not the leader. A member without a leader ranks
//! last. The first agent tries at once, the second after one takeover period, and so on.
//!
//! Invariants:
//!
//! - **Each scheduled run takes one snapshot.** The storage backend determines which agent holds
//!   the lock. The lock is confirmed just before the manifest is written, and the write must finish
//!   before another agent may take over.
//! - **No agent relies on another agent's clock.** Each agent uses its own monotonic clock to
//!   decide whether a lock holder is alive. A lock that has not been renewed for the takeover
//!   period (`agent.takeover`) is stale.
//! - **Snapshots take priority over defragmentation.** No member is defragmented while it streams a
//!   snapshot or while another member is unhealthy.
//! - **One run catches up on any number of missed runs.**
//! - **The main loop never waits for an observer**, and all state is bounded. An agent that runs
//!   for years needs no more memory than an agent that runs for a day.
//! - **An invalid configuration has no effect.** The previous configuration stays in use.
//!
//! To learn the code, follow one scheduled run through `run::saving`, `claims` and
//! [`etcdr_backup::save`].
//!
//! All agents of a cluster identify a run by its scheduled time, even if their clocks differ:
//!
//! ```
//! use etcdr_setup::support::schedule::Schedule;
//! use etcdr_schemas::ClusterName;
//!
//! let cluster = ClusterName::default();
//! let schedule = Schedule::plain("hourly", "0 * * * *", "UTC", &cluster)?;
//! let now = "2026-11-22T07:30:00Z".parse()?;
//! let tick = schedule.last_at_or_before(now);
//! assert_eq!(tick, Some("2026-11-22T07:00:00Z".parse()?));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod admin;
pub(crate) mod claims;
pub mod command;
pub mod configuration;
mod error;
pub mod event;
pub mod format;
mod interlock;
pub mod log;
pub mod maintenance;
pub mod metrics;
pub mod night_watch;
pub mod pages;
pub mod run;
mod serve;
pub mod status;
pub mod supervisor;

pub use error::Error;
pub use run::DrillProgram;
pub use serve::{AgentEnvironment, Notice, serve};
pub use supervisor::{DesiredState, Supervisor};
