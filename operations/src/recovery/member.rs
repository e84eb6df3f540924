//! The etcd member of this machine: whether its data are sound, and how it joins its cluster again
//! when they are lost.
//!
//! Healing is dangerous. A member that comes back without its data and under its old id has
//! forgotten what it promised to the others, and so the cluster may lose writes that it has
//! acknowledged. So a member whose data are lost always becomes a new one, with a new id, and only
//! while the others have quorum. What could not be looked at is never taken for lost.
//!
//! - [`etcd_settings`] reads etcd's own settings, and makes its command line of them.
//! - [`record`] is what this machine remembers of its member, on another disk than the data.
//! - [`examine`] compares the data directory with that.
//! - [`hindrance`] says what keeps an etcd from running, and may pass.
//! - [`join`] decides the next step of a member that comes back (pure), and carries it out.
//! - [`recover`] is for a cluster whose quorum is lost for good.
//! - [`survivor`] asks a member of it that still answers what it has.
//! - [`moment`] saves what was archived after its newest snapshot.
//! - [`aside`] moves old data away. Nothing is deleted.

pub mod aside;
pub mod etcd_settings;
pub mod examine;
mod hindrance;
pub mod join;
pub mod moment;
pub mod record;
pub mod recover;
pub mod survivor;

pub use etcd_settings::{EtcdSettings, Formation};
pub use examine::{Condition, Examination};
pub use hindrance::hindrance;
pub use record::{MemberRecord, NodeFolder, Order};
