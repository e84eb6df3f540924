//! Takes back changes to Kubernetes objects through the API server.
//!
//! A revert is a new edit. It applies the inverse of the selected writes to the live object, so
//! the status stays, the generation rises, and validation and admission apply.
//!
//! | Layer | Modules |
//! |---|---|
//! | Fields | `view` has the fields that a revert may change, `owners` reads `managedFields` |
//! | Writes | `writers` attributes a write, `inverse` undoes one, `history` those of an object |
//! | Decisions | `rules` leaves objects out, `decision` compares an intent with the live object |
//! | Effects | `api` sends requests, and [`Revert`] runs the steps |
//!
//! Only `api` and [`Revert`] perform I/O. Every write has the `resourceVersion` that it was
//! computed from as its precondition, and has passed the API server's dry run.
//!
//! ```
//! use etcdr_revert::{Writers, attribute};
//! use serde_json::json;
//!
//! let managed = json!([{"manager": "kubectl-edit", "fieldsV1": {"f:data": {"f:price": {}}}}]);
//! let before = json!({"data": {"price": "1"}});
//! let after = json!({"data": {"price": "100"}, "metadata": {"managedFields": managed}});
//!
//! let write = attribute(&before, &after, &Writers::tools());
//! assert!(write.authors.contains("kubectl-edit"));
//! ```

// `kube` needs this crate to select a version of the API.
use k8s_openapi as _;

mod api;
mod decision;
mod error;
mod handover;
mod history;
mod inverse;
mod object_id;
mod owners;
mod rules;
mod run;
mod view;
mod writers;

pub use api::{Api, Kubeconfig};
pub use error::Error;
pub use handover::has_pending_handover;
pub use history::{History, Version};
pub use object_id::{HelmRecord, ObjectId};
pub use owners::{UNKNOWN_MANAGER, main_manager};
pub use rules::{Advice, Request};
pub use run::{Revert, Step};
pub use view::{COUNTER_ANNOTATIONS, LAST_APPLIED, has_same_view, is_terminating, outline};
pub use writers::{Attribution, Writers, attribute};

/// The field manager that a revert writes as.
const FIELD_MANAGER: &str = "etcdr";

#[cfg(test)]
mod tests;
