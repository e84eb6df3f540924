//! Confirms that the restored Kubernetes objects still exist after controllers have reacted.
//!
//! A single read after the waiting period is enough. A key that was deleted in the meantime is
//! either missing or has a different create revision.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use etcdr_node::{Client, Error};
use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_schemas::Revision;
use etcdr_schemas::report::undelete::{Reason, ReasonCode, WriteResult};
use etcdr_setup::support::at_rest::EncryptionConfig;
use etcdr_setup::support::stop::StopFlag;
use tokio::time::{sleep, timeout};

use super::live::LiveObject;
use super::plan::PendingWrite;
use super::reads::get_each_key;
use super::write::Outcome;

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl<'p> Outcome<'p> {
    /// Returns the completed writes of Kubernetes objects, excluding plain keys.
    #[must_use]
    pub fn kubernetes_objects(&self) -> Vec<&'p PendingWrite> {
        self.back.iter().copied().filter(|write| write.is_kubernetes_object).collect()
    }

    /// Waits for `duration` so that controllers can react, and then checks each Kubernetes object
    /// that was written. If `stop` is raised first, the objects remain unconfirmed.
    ///
    /// # Errors
    /// Fails if a request to etcd fails. The objects then remain unconfirmed.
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
        get_each_key(client, keys, |stored| {
            live.insert(Bytes::copy_from_slice(&stored.key), LiveObject::new(&stored, encryption));
        })
        .await?;

        for write in written {
            let Some(state) = self.write_states.get_mut(&write.verdict_index) else { continue };
            let create_revision =
                write.replaced_version.map(|previous| previous.create_revision).or(state.revision);
            (state.result, state.reason) =
                check_written_object(live.get(&write.object.key), create_revision);
        }
        Ok(())
    }
}

/// Checks whether a written object has survived. `create_revision` is the key's create revision
/// immediately after the write.
fn check_written_object(
    live: Option<&LiveObject>,
    create_revision: Option<Revision>,
) -> (WriteResult, Option<Reason>) {
    let deleted_again =
        |text| (WriteResult::DeletedAgain, Some(Reason::warning(ReasonCode::NotRestored, text)));

    let Some(LiveObject { version, content }) = live else {
        return deleted_again("it was deleted again after the write");
    };
    if Some(version.create_revision) != create_revision {
        return deleted_again("it was deleted and recreated after the write");
    }
    if content.is_terminating() {
        return deleted_again("it was marked for deletion after the write");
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
