//! What the node plugin does unasked: it keeps its registration and the keys of its connections up to date, follows engines that
//! move, removes what volumes have left, and freezes file systems for the controller.
//!
//! *Invariant.* While all is well it only watches two things at the API, and looks at its volumes once in [`TIDY`].
//!
//! *When things fail.* It is logged, and tried again in the next round.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use addax_api::{ResourceExt, Volume};
use futures::StreamExt;
use kube::runtime::{WatchStreamExt, watcher};
use tokio::task::{JoinHandle, JoinSet};
use tonic::Status;

use super::{Plugin, record};
use crate::Result;
use crate::freeze::{self, Step};
use crate::objects::Patience;

/// How often the kernel is asked for connections that do not serve.
const LOOK: Duration = Duration::from_secs(1);
const TIDY: Duration = Duration::from_secs(600);
/// The pause before a registration is tried again.
const RETRY: Duration = Duration::from_secs(5);

fn logged<T>(what: &str, outcome: Result<T>) -> Option<T> {
    outcome.inspect_err(|status| tracing::warn!("{what}: {}", status.message())).ok()
}

impl Plugin {
    pub(super) async fn upkeep(&self) -> Infallible {
        tokio::join!(self.follow_engines(), self.follow_secret(), self.follow_freezes(), self.tidy()).0
    }

    async fn recorded(&self) -> Vec<String> {
        logged("the records", self.blocking(|steps| Ok(record::volumes(&steps.state)?)).await).unwrap_or_default()
    }

    pub(super) async fn thaw_all(&self) {
        for volume in self.recorded().await {
            logged("thawing", self.blocking(move |steps| steps.thaw(&volume)).await);
        }
    }

    async fn tidy(&self) -> Infallible {
        loop {
            self.register_at_last().await;
            for volume in self.recorded().await {
                logged("tidying up", self.in_turn(volume, |steps, volume| steps.tidy(volume)).await);
            }
            tokio::time::sleep(TIDY).await;
        }
    }

    /// Each volume by itself: a connection to a dead node takes long to fail.
    async fn follow_engines(&self) -> Infallible {
        let mut mending: BTreeMap<String, JoinHandle<_>> = BTreeMap::new();
        loop {
            mending.retain(|_, task| !task.is_finished());
            for volume in logged("the connections", self.blocking(|steps| steps.ailing()).await).unwrap_or_default() {
                let steps = self.steps.clone();
                let start = |volume: &String| {
                    let volume = volume.clone();
                    tokio::task::spawn_blocking(move || logged(&format!("following {volume}"), steps.mend(&volume)))
                };
                mending.entry(volume).or_insert_with_key(start);
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    async fn register_at_last(&self) {
        while logged("registering", self.register().await).is_none() {
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn follow_secret(&self) {
        let mut known = None;
        loop {
            match logged("fetching host keys", self.keys.fetch(known.as_deref()).await) {
                Some((version, keys)) if known.as_ref() != Some(&version) => {
                    known = Some(version);
                    logged("applying new host keys", self.blocking(move |steps| steps.rekey(&keys)).await);
                    // The Secret is recreated after its Node was deleted, which deletes the registration too.
                    self.register_at_last().await;
                }
                Some(_) => {}
                None => tokio::time::sleep(RETRY).await,
            }
        }
    }

    async fn follow_freezes(&self) {
        let ours = watcher::Config::default().labels(&format!("{}={}", freeze::NODE, self.options.node));
        let mut events = watcher(self.objects.api::<Volume>(), ours).default_backoff().boxed();
        // By volume, the last request that this process has taken up.
        let (mut known, mut tasks) = (BTreeMap::new(), JoinSet::new());
        while let Some(event) = events.next().await {
            while tasks.try_join_next().is_some() {}
            match event {
                Ok(watcher::Event::Apply(volume) | watcher::Event::InitApply(volume)) => {
                    let Some((step, id)) = freeze::request(&volume).filter(|_| freeze::outcome(&volume).is_none())
                    else {
                        continue;
                    };
                    let (this, name, id) = (self.clone(), volume.name_any(), id.to_owned());
                    if known.insert(name.clone(), id.clone()).as_ref() != Some(&id) {
                        tasks.spawn(async move { logged("freezing", this.answer(&name, step, &id).await) });
                    }
                }
                Ok(watcher::Event::Delete(volume)) => drop(known.remove(&volume.name_any())),
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "requests to freeze cannot be watched"),
            }
        }
    }

    async fn answer(&self, volume: &str, step: Step, id: &str) -> Result<()> {
        let outcome = match step {
            Step::Freeze => self.keep_frozen(volume, id).await,
            Step::Thaw => Err(Status::aborted("its plugin was started again, and has thawed it")),
        };
        freeze::answer(&self.objects, volume, Step::Thaw, id, outcome).await
    }

    /// Well only if it was frozen from the first answer until the controller has asked for the thaw.
    async fn keep_frozen(&self, volume: &str, id: &str) -> Result<()> {
        let _turn = self.locks.take(&[volume]).await?;
        let (frozen, thawed) = (volume.to_owned(), volume.to_owned());
        let waited = async {
            freeze::answer(&self.objects, volume, Step::Freeze, id, Ok(())).await?;
            let patience = Patience::new();
            loop {
                match freeze::request(&self.objects.get(volume).await?).filter(|(_, asked)| *asked == id) {
                    Some((Step::Freeze, _)) => patience.pause("the snapshot is not taken").await?,
                    Some((Step::Thaw, _)) => return Ok(()),
                    None => return Err(Status::aborted("the request was withdrawn")),
                }
            }
        };
        let held = match self.blocking(move |steps| steps.freeze(&frozen)).await {
            Ok(()) => tokio::time::timeout(freeze::LIMIT, waited)
                .await
                .unwrap_or_else(|_| Err(Status::aborted(format!("it was thawed after {} s", freeze::LIMIT.as_secs())))),
            failed => failed,
        };
        self.blocking(move |steps| steps.thaw(&thawed)).await.and(held)
    }
}
