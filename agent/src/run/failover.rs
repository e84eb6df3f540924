//! Snapshots while the first store is down: they are saved into a further repository, under the
//! claims of that one. `copying` brings them back.

use std::sync::Arc;
use std::time::Duration;

use etcdr_operations::settings::Settings;
use etcdr_operations::trust;
use etcdr_repository::{Recipients, StoreWait};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::Error;
use crate::event::Event;

/// The first store is waited for so many times `agent.takeover`: five minutes by default.
const TAKEOVERS: u32 = 5;

/// What the events have said of the first repository.
#[derive(Debug, Default)]
pub(super) struct FirstStore {
    down_since: watch::Sender<Option<Instant>>,
    recipients: watch::Sender<Option<Vec<String>>>,
}

type Observer = Arc<dyn Fn(&Event) + Send + Sync>;

impl FirstStore {
    /// Hears all events before `observer` does.
    pub(super) fn before(observer: Observer) -> (Arc<Self>, Observer) {
        let own = Arc::<Self>::default();
        let hears = Arc::clone(&own);
        let observer = move |event: &Event| {
            hears.apply(event);
            observer(event);
        };
        (own, Arc::new(observer))
    }

    fn apply(&self, event: &Event) {
        match event {
            Event::StoreFailed { .. } | Event::StoreWait(StoreWait::Waiting { .. }) => {
                self.down_since.send_modify(|since| *since = since.or(Some(Instant::now())));
            }
            Event::StoreAnswered | Event::Catalog(_) | Event::StoreWait(StoreWait::Over { .. }) => {
                self.down_since.send_replace(None);
            }
            Event::Recipients { used, .. } => {
                self.recipients.send_replace(used.clone());
            }
            _ => {}
        }
    }

    /// Whether snapshots go to a further repository.
    pub(super) fn is_down(&self, settings: &Settings) -> bool {
        let patience = settings.config.agent.takeover.0.saturating_mul(TAKEOVERS);
        settings.config.copies().any(|one| one.copy)
            && self.down_since.borrow().is_some_and(|since| since.elapsed() >= patience)
    }

    /// Returns when they do, and the first store has had one more chance.
    pub(super) async fn given_up(&self, settings: &Settings) {
        sleep(settings.config.agent.takeover.0).await;
        while !self.is_down(settings) {
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Whom the first repository encrypts to. The list of a further one never counts: nobody had a
    /// reason to keep it up to date.
    pub(super) fn recipients(&self, settings: &Settings) -> Result<Option<Recipients>, Error> {
        match (trust::known_recipients(settings), self.recipients.borrow().as_deref()) {
            (Err(_), Some([])) => Ok(None),
            (Err(_), Some(texts)) => Ok(Some(Recipients::parse(texts)?)),
            (known, _) => Ok(known?),
        }
    }
}
