//! `etcdr stream fold`: makes a snapshot of a moment.

use etcdr_operations::archive::MomentName;
use etcdr_operations::resolve::{Reference, Source};
use etcdr_operations::stop::StopFlag;
use etcdr_repository::SnapshotName;
use etcdr_schemas::ExitCode;

use crate::commands::snapshot::{StoringFlags, store};
use crate::exit::CliError;
use crate::failure::Result;
use crate::layers::Layers;
use crate::options::Global;
use crate::resolve::{Lookup, MomentFlags};
use crate::scratch;

/// Save a moment of the stream as a snapshot of its own
///
/// A moment can be restored as long as `stream.keep` says; a snapshot stays as long as the rules of
/// the retention say, and with `etcdr snapshot hold` for ever. It is made of the snapshot before
/// the moment and the archived changes. etcd is not asked.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr stream fold @2026-11-29T02:41:09Z
  etcdr stream fold @r190411")]
pub(in crate::commands) struct Args {
    /// @TIME, @rREVISION or now
    name: SnapshotName,

    #[command(flatten)]
    storing: StoringFlags,
}

impl Args {
    /// What was typed, over the file.
    pub(super) fn layer(&self, over: &mut Layers) {
        self.storing.layer(over);
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let name = &self.name;
        if MomentName::of(name).is_none() {
            let what = format!("{name} is a snapshot already");
            return Err(CliError::usage(what, "Name a moment: @TIME, @rREVISION or now.").into());
        }
        let repository = global.open().await?;
        let lookup = Lookup::in_one_repository(global, MomentFlags::default());
        let resolved = lookup.build(&Reference::Name(name.clone()), &scratch::temporary).await?;
        let code = resolved.code();
        let Source::PointInTime(_, mut built) = resolved.value else {
            return Err(CliError {
                what: format!("no changes of cluster {} are archived", global.cluster),
                safe: "Nothing was written.".into(),
                next: "Set `stream.enabled` in the configuration of the agents.".into(),
                code: ExitCode::NotCovered,
            }
            .into());
        };

        built.written.seal().await?;
        let (label, taken_at) = (built.found.label(), built.found.taken_at());
        let path = built.written.path();
        let stored = store(global, &repository, &path, label, taken_at, &stop).await?;
        Ok(if stored == ExitCode::Done { code } else { stored })
    }
}
