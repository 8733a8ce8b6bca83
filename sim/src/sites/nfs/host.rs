//! An NFS client that raises the counters, and recovers its state as Linux does.

use super::counters::{Counter, Counters, Place, Tenure};
use super::portal::{HardMount, Portal};
use crate::sites::{below, pause};
use cairn_env_real::runtime::sleep;
use cairn_nfs::client::{Client, Error, File, Lock, Open, Result, status};
use cairn_types::Duration;
use std::rc::Rc;

const RENEW_PERIOD: Duration = Duration::from_secs(10);

/// The name by which the server knows a process.
pub(super) fn name_of(process: usize) -> String {
    format!("host-{process}")
}

/// A client that has just booted.
pub(super) fn boot(portal: &Rc<Portal>, process: usize) -> Client<HardMount> {
    Client::new(HardMount { portal: Rc::clone(portal), process }, &name_of(process), below(u64::MAX))
}

/// Repeats a call for as long as the server asks for that.
async fn patiently<T>(call: impl AsyncFn() -> Result<T>) -> Result<T> {
    loop {
        match call().await {
            Err(Error::Status(status::DELAY | status::GRACE | status::RETRY_UNCACHED_REP)) => pause(500).await,
            outcome => return outcome,
        }
    }
}

fn is_forgotten(error: Error) -> bool {
    matches!(error, Error::NoSlot | Error::Status(status::BADSESSION | status::STALE_CLIENTID))
}

fn lock_of(place: Place) -> Lock {
    let (offset, length) = place.range();
    if place == Place::Size { Lock::WHOLE } else { Lock { is_exclusive: true, offset, length: length.into() } }
}

/// What a client has to reclaim.
#[derive(Clone, Copy)]
enum Held<'a> {
    Nothing,
    Open(&'a File),
    Lock(&'a File, &'a Tenure<'a>),
}

pub(super) struct Host<'a> {
    pub counters: &'a Counters,
    pub process: usize,
    pub client: Client<HardMount>,
}

impl Host<'_> {
    /// Ends when the client has lost its state. It then boots again.
    pub async fn run(&self) {
        let work = async {
            loop {
                let begun = self.counters.request(self.process);
                match self.use_file(self.counters.any()).await {
                    Ok(()) => {}
                    Err(error @ Error::Status(_)) if self.counters.is_excused(begun) => {
                        return tracing::info!("{error}");
                    }
                    Err(error) => {
                        return self.counters.shared.ledger.fail(format!("live client {}: {error}", self.process));
                    }
                }
            }
        };
        let renew = async {
            loop {
                sleep(RENEW_PERIOD).await;
                self.keep_silence().await;
                // The next call of the work meets the same error.
                let _ = self.client.renew().await;
            }
        };
        tokio::select! {
            biased;
            () = work => {}
            () = renew => {}
        }
    }

    async fn keep_silence(&self) {
        let lasts = |(process, until)| process == self.process && self.counters.shared.time.get() < until;
        while self.counters.silence.get().is_some_and(lasts) {
            pause(500).await;
        }
    }

    /// Makes a call. If the server does not know the client, that first reclaims what it holds.
    async fn call<T>(&self, held: Held<'_>, call: impl AsyncFn() -> Result<T>) -> Result<T> {
        self.keep_silence().await;
        loop {
            match patiently(&call).await {
                Err(error) if is_forgotten(error) => {}
                outcome => return outcome,
            }
            while let Err(error) = self.recover(held).await {
                if !is_forgotten(error) {
                    return Err(error);
                }
            }
        }
    }

    async fn recover(&self, held: Held<'_>) -> Result<()> {
        let client = &self.client;
        let before = self.client.id();
        if client.connect().await? && client.id() == before {
            return Ok(());
        }
        tracing::info!("has a new client ID");
        let reclaim = async {
            if let Held::Open(file) | Held::Lock(file, _) = held {
                patiently(async || client.reclaim_open(file).await).await?;
            }
            let Held::Lock(file, tenure) = held else { return Ok(()) };
            let lock = lock_of(tenure.counter.place);
            tenure.guard("a reclaim", patiently(async || client.reclaim_lock(file, lock).await)).await
        };
        let outcome = reclaim.await;
        if matches!(held, Held::Lock(..)) && !outcome.is_err_and(is_forgotten) {
            let granted = u64::from(outcome.is_ok());
            self.counters.reclaims.update(|counts| (counts.0 + granted, counts.1 + 1 - granted));
        }
        outcome?;
        patiently(async || client.reclaim_complete().await).await
    }

    async fn use_file(&self, counter: &Counter) -> Result<()> {
        let client = &self.client;
        let lock = lock_of(counter.place);
        let think_ms = self.counters.shared.think_ms;
        let open = async || client.open(&client.resolve("/").await?, counter.place.file_name(), Open::WRITE).await;
        let file = &self.call(Held::Nothing, open).await?;
        for _ in 0..=below(8) {
            pause(think_ms).await;
            let request = self.counters.request(self.process);
            let is_waiting = below(4) == 0;
            match self.call(Held::Open(file), async || client.lock(file, lock, is_waiting).await).await {
                Err(Error::Status(status::DENIED)) => continue,
                locked => locked?,
            }
            self.raise(file, &self.counters.grant(counter, request)).await?;
            self.call(Held::Open(file), async || client.unlock(file, lock).await).await?;
        }
        self.call(Held::Open(file), async || client.close(file).await).await
    }

    async fn raise(&self, file: &File, tenure: &Tenure<'_>) -> Result<()> {
        let client = &self.client;
        let held = Held::Lock(file, tenure);
        let place = tenure.counter.place;
        let (start, len) = place.range();
        let is_stable = below(2) == 0;
        let before = self.call(held, async || client.getattr(&file.handle).await).await?;
        let value = place.decode(before.size, &self.call(held, async || client.read(file, start, len).await).await?.0);
        tenure.note_read(value);
        self.check_change(tenure, value, before.change);
        pause(self.counters.shared.think_ms / 2).await;
        let (offset, data) = place.encode(value + 1);
        loop {
            let write = async || tenure.guard("a write", client.write(file, offset, &data, is_stable)).await;
            let verifier = self.call(held, write).await?;
            let after = self.call(held, async || client.getattr(&file.handle).await).await?;
            self.check_change(tenure, value + 1, after.change);
            if is_stable || self.call(held, async || client.commit(file).await).await? == verifier {
                tenure.note_update(value + 1);
                return Ok(());
            }
        }
    }

    /// Without faults, `change` has risen if the counter has. It has not if nothing in the file has changed.
    fn check_change(&self, tenure: &Tenure<'_>, value: u64, change: u64) {
        let last = tenure.counter.last_seen.replace((value, change));
        let name = tenure.counter.place.file_name();
        let is_alone = self.counters.all.iter().filter(|it| it.place.file_name() == name).count() == 1;
        let is_right =
            if value == last.0 { change == last.1 || (change > last.1 && !is_alone) } else { change > last.1 };
        if !is_right && last.1 != 0 && !self.counters.has_faults {
            tenure.fail(format!("the value and the attribute change go from {last:?} to {:?}", (value, change)));
        }
    }
}
