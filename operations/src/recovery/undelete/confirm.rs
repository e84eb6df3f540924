//! Checks what controllers did with the restored Kubernetes objects.
//!
//! One read at the end of the watch is enough: a key that was deleted in between is missing or has
//! another create revision.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use etcdr_node::{Client, Error};
use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_schemas::Revision;
use etcdr_schemas::report::undelete::{Reason, ReasonCode, WriteResult};
use tokio::time::{sleep, timeout};

use super::live::{LiveObject, get_each};
use super::plan::Lost;
use super::write::Outcome;
use crate::snapshots::get::EncryptionConfig;
use crate::support::stop::StopFlag;

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl<'p> Outcome<'p> {
    /// Returns the written objects that controllers may react to.
    #[must_use]
    pub fn kubernetes_objects(&self) -> Vec<&'p Lost> {
        self.back.iter().copied().filter(|write| write.is_object).collect()
    }

    /// Gives controllers `duration` to react, and then checks each written Kubernetes object. If
    /// `stop` is raised first, the objects stay unconfirmed.
    ///
    /// # Errors
    /// Those of any call to etcd. The objects then stay unconfirmed.
    pub async fn confirm(
        &mut self,
        client: &Client,
        duration: Duration,
        encryption: &EncryptionConfig,
        stop: &StopFlag,
    ) -> Result<(), Error> {
        let written = self.kubernetes_objects();
        let stopped = async {
            while !stop.is_raised() {
                sleep(STOP_POLL_INTERVAL).await;
            }
        };
        if written.is_empty() || timeout(duration, stopped).await.is_ok() {
            return Ok(());
        }

        let mut live = HashMap::new();
        let keys: Vec<_> = written.iter().map(|write| write.object.key.clone()).collect();
        get_each(client, keys, |stored| {
            live.insert(Bytes::copy_from_slice(&stored.key), LiveObject::new(&stored, encryption));
        })
        .await?;

        for write in written {
            let Some(state) = self.states.get_mut(&write.position) else { continue };
            let created =
                write.previous.map(|previous| previous.create_revision).or(state.revision);
            (state.result, state.reason) = judge(live.get(&write.object.key), created);
        }
        Ok(())
    }
}

/// `created` is the create revision that the key had after the write.
fn judge(live: Option<&LiveObject>, created: Option<Revision>) -> (WriteResult, Option<Reason>) {
    let deleted =
        |text| (WriteResult::DeletedAgain, Some(Reason::warning(ReasonCode::NotRestored, text)));
    let Some(LiveObject { version, content }) = live else {
        return deleted("it was deleted again after the write");
    };
    if Some(version.create_revision) != created {
        return deleted("it was deleted and recreated after the write");
    }
    if content.is_terminating() {
        return deleted("it was marked for deletion after the write");
    }

    let reason = match content.details() {
        Details::Claim { phase, .. } if phase == "Lost" => Some(Reason::warning(
            ReasonCode::ClaimLost,
            "the claim is Lost: restore its volume, or delete the claim to get an empty volume",
        )),
        Details::Volume(volume) if matches!(&*volume.phase, "Released" | "Failed") => {
            let text = format!("the volume is {}: no claim is bound to it", volume.phase);
            Some(Reason::warning(ReasonCode::VolumeReclaim, text))
        }
        _ => None,
    };
    (WriteResult::Confirmed, reason)
}
