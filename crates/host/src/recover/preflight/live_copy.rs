//! Takes a consistent copy of the database of this host's running member.

use std::io::Write as _;
use std::time::Duration;

use etcdr_node::Client;
use etcdr_restore_engine::outfile::OutFile;
use futures_util::TryStreamExt as _;
use tokio::task::spawn_blocking;

use crate::Error;
use crate::recover::context::Context;
use crate::recover::probe::connect_options;
use crate::recover::probe::facts::RecoveryFacts;

/// The maximum time without data from the member.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Streams a snapshot into a temporary file.
pub(super) async fn copy_running_member(
    context: &Context<'_>,
    facts: &RecoveryFacts,
) -> Result<OutFile, Error> {
    let (connect, _credentials) = connect_options(context, facts)?;
    let mut chunks = Client::connect(&connect).await?.snapshot(STALL_TIMEOUT).await?;
    let mut file = (context.new_file)(facts.spare_dir.as_deref())?;
    file.require_room(chunks.total())?;

    while let Some(chunk) = chunks.try_next().await? {
        file = spawn_blocking(move || file.write_all(&chunk).map(|()| file)).await??;
    }
    file.flush()?;
    Ok(file)
}
