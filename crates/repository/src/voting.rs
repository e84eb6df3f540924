//! Creates the objects of the change archive on a storage backend without conditional writes.
//!
//! Such a backend lets an upload that arrives late overwrite a newer one. The writers therefore
//! choose the contents first, with a [`Ballot`], and all uploads to a key have the same bytes
//! (docs/format.md, "Votes").

use bytes::Bytes;
use etcdr_schemas::stream::MAX_SEGMENT_BYTES;
use etcdr_schemas::{ClusterName, Diagnose as _, MemberId, Sha256Digest};
use futures_util::future::join_all;
use object_store::path::Path;
use tokio::runtime::Handle;

use crate::ballot::{Ballot, Vote};
use crate::error::Result;
use crate::records::{none_if_missing, was_created};
use crate::repository::Repository;
use crate::store::objects::{self, WriteCondition, conflict_error, write_not_applied_error};
use crate::{bridge, layout};

/// The maximum number of votes that one attempt stores. Without a conflict, it needs two.
const MAX_OWN_VOTES: usize = 100;
/// The maximum number of votes for one object. Each failed attempt can leave one.
const MAX_LISTED_VOTES: usize = 20_000;

impl Repository {
    /// Creates a segment or a timeline record. Returns `false` if the key has another writer's
    /// contents. Of writers that start together, the one with the lowest `member` is preferred.
    pub(crate) async fn create_archive_object(
        &self,
        cluster: &ClusterName,
        key: &Path,
        bytes: &Bytes,
        member: MemberId,
    ) -> Result<bool> {
        if self.write_condition() != WriteCondition::NotKept {
            return was_created(self.create_object(key, bytes).await);
        }

        let directory = layout::votes_for(cluster, key);
        let ballot = Ballot::new(member, checksum(bytes).await?);
        Box::pin(self.create_by_vote(&directory, key, bytes, ballot)).await
    }

    async fn create_by_vote(
        &self,
        directory: &Path,
        key: &Path,
        bytes: &Bytes,
        mut ballot: Ballot,
    ) -> Result<bool> {
        let Some(chosen) = self.choose_contents(directory, bytes.clone(), &mut ballot).await?
        else {
            // The proposal has been deleted, normally because its writer has finished.
            return self.head_object(key).await?.map(|_| false).ok_or_else(|| conflict_error(key));
        };

        // The writer of the chosen contents may have stopped, so every writer uploads them. If a
        // writer has finished and deleted its votes, this finds its object instead.
        let once = self.retry_policy.without_retries();
        let store = self.writable_store().await?;
        let create = objects::create(store, key, &chosen, &once, WriteCondition::NotKept);
        let (is_stored, disposable) = match was_created(create.await) {
            // The failed upload may still arrive, so the votes stay.
            Err(error) if !error.is_permanent() => {
                (was_created(self.create_object(key, &chosen).await)?, Vec::new())
            }
            is_stored => (is_stored?, ballot.disposable_votes()),
        };

        let delete = |vote| async move {
            if let Err(error) = self.delete_object(&layout::vote(directory, vote)).await {
                tracing::debug!(%error, "cannot delete a vote; leaving it to the next prune");
            }
        };
        join_all(disposable.into_iter().map(delete)).await;
        Ok(is_stored && chosen == *bytes)
    }

    /// Votes until `ballot` is decided, and returns the chosen contents unless they are gone.
    async fn choose_contents(
        &self,
        directory: &Path,
        mut contents: Bytes,
        ballot: &mut Ballot,
    ) -> Result<Option<Bytes>> {
        let store = self.writable_store().await?;
        for _ in 0..MAX_OWN_VOTES {
            let Some(vote) = ballot.next_vote() else { return Ok(Some(contents)) };
            let body = if vote.is_confirmation() { Bytes::new() } else { contents.clone() };
            objects::upload(store, &layout::vote(directory, vote), body, &self.retry_policy)
                .await?;

            let parse = |entry: object_store::ObjectMeta| layout::parse_vote(&entry.location);
            let listed = self.list_records(directory, MAX_LISTED_VOTES, parse).await?;
            if listed.len() == MAX_LISTED_VOTES {
                break;
            }

            ballot.observe(&listed);
            if let Some(next) = ballot.next_vote().filter(|next| next.sha256() != vote.sha256()) {
                let proposed = self.read_proposal(directory, &listed, next.sha256()).await?;
                let Some(proposed) = proposed else { return Ok(None) };
                contents = proposed;
            }
        }
        Err(conflict_error(directory))
    }

    /// Reads the contents that another writer has proposed.
    async fn read_proposal(
        &self,
        directory: &Path,
        listed: &[Vote],
        sha256: Sha256Digest,
    ) -> Result<Option<Bytes>> {
        let mut result = Ok(None);
        for vote in listed.iter().filter(|it| !it.is_confirmation() && it.sha256() == sha256) {
            let key = layout::vote(directory, *vote);
            let read = self.read_small_object(&key, MAX_SEGMENT_BYTES).await;
            let Some(contents) = none_if_missing(read)? else { continue };
            if checksum(&contents).await? == sha256 {
                return Ok(Some(contents));
            }
            result = Err(write_not_applied_error("read", &key, "it does not match its checksum"));
        }
        result
    }
}

async fn checksum(bytes: &Bytes) -> Result<Sha256Digest> {
    let bytes = bytes.clone();
    bridge::spawn_blocking(&Handle::current(), move || Ok(Sha256Digest::of(&bytes))).join().await
}
