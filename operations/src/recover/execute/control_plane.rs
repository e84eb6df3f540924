//! Hands a recovered member back to its platform.

use super::RecoveryRun;
use crate::Error;
use crate::platform::control::Recovered;
use crate::platform::member::LocalMember;
use crate::recover::outcomes::Done;

impl RecoveryRun<'_> {
    /// Starts and checks whatever depends on etcd, and returns what is left to do.
    pub(super) async fn confirm_platform(
        &self,
        host: &LocalMember,
        is_kubernetes_restore: bool,
    ) -> Result<Done, Error> {
        let recovered = Recovered {
            is_kubernetes_restore,
            peers: self.facts.peers.iter().map(|peer| &peer.member).collect(),
            moved_from: self.facts.moving().filter(|it| it.from != it.to).map(|it| it.from),
            reissued: self.facts.relocation.as_ref().map_or(&[], |it| &it.changes.reissued),
            steps: &self.steps,
            on_event: self.context.on_event,
        };
        Ok(Done::default().and_tasks(host.platform.confirm(&recovered).await?))
    }
}
