//! Hands a recovered member back to its platform.

use etcdr_platform::control::Recovered;
use etcdr_platform::member::LocalMember;

use super::RecoveryRun;
use crate::Error;
use crate::recover::outcomes::Done;

impl RecoveryRun<'_> {
    /// Starts and checks whatever depends on etcd, and returns what is left to do.
    pub(super) async fn confirm_platform(
        &self,
        host: &LocalMember,
        is_kubernetes_restore: bool,
    ) -> Result<Done, Error> {
        let moved_from = match self.facts.moving() {
            Some(record) if record.from != record.to => Some(record.from),
            _ => None,
        };
        let recovered = Recovered {
            is_kubernetes_restore,
            peers: self.facts.peers.iter().map(|peer| &peer.member).collect(),
            moved_from,
            reissued: match &self.facts.relocation {
                Some(relocation) => &relocation.changes.reissued,
                None => &[],
            },
            steps: &self.steps,
            on_event: self.context.on_event,
        };
        Ok(Done::default().and_tasks(host.platform.confirm(&recovered).await?))
    }
}
