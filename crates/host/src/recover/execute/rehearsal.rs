//! The end of a rehearsal, and its removal.

use etcdr_platform::aside::move_aside;
use etcdr_platform::instructions::quote_paths;
use etcdr_platform::layout::host_file_error;
use etcdr_platform::member::LocalMember;
use etcdr_schemas::message::quote;

use super::RecoveryRun;
use crate::Error;
use crate::recover::host::journal::{Journal, RecoveryPhase};
use crate::recover::outcomes::{Done, FollowUp};
use crate::recover::step::Step;

impl RecoveryRun<'_> {
    /// Starts any API server, and marks the journal as finished. Nothing is saved or announced.
    pub(super) async fn finish_rehearsal(
        &self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<Done, Error> {
        let confirmed = self.confirm_platform(host, false).await?;
        self.host_control.complete_phase(journal, RecoveryPhase::Started)?;

        let why = "This is a rehearsal, so nothing else runs. To see the restored data:";
        let look = FollowUp::Offered(Step::here(why, inspection_command(host)));
        Ok(confirmed.and(Done::leaving([look])).running())
    }

    /// Moves the data of a stopped rehearsal aside, so that no later recovery takes it for its own.
    pub(super) fn set_rehearsal_aside(&self, host: &LocalMember) -> Result<Done, Error> {
        let LocalMember { data_dir, wal_dir, .. } = host;
        let now = (self.context.clock)();
        move_aside(data_dir, wal_dir.as_deref(), "the rehearsal has ended", None, now)
            .map_err(host_file_error(data_dir))?;
        Ok(Done::with(format!("Moved the rehearsal's data in {} aside", data_dir.display())))
    }
}

fn inspection_command(host: &LocalMember) -> String {
    if let Some(control_plane) = &host.profile.control_plane
        && control_plane.has_api_server
    {
        let kubeconfig = quote_paths(&[&control_plane.kubeconfig]);
        return format!("kubectl --kubeconfig {kubeconfig} get namespaces,nodes,pods -A");
    }

    let connect = &host.connect;
    let files = [("--cacert", &connect.cacert), ("--cert", &connect.cert), ("--key", &connect.key)];
    let mut command = format!("etcdctl --endpoints {}", quote(&connect.endpoint));
    for (flag, path) in files {
        if let Some(path) = path {
            command += &format!(" {flag} {}", quote_paths(&[path]));
        }
    }
    command + " get '' --from-key --keys-only --limit 20"
}
