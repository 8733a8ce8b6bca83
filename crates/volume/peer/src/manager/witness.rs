//! A cluster's connections to the witness.

use super::{Connection, ManagerReply, ManagerRequest, PairReport, Registration};
use crate::mirror::records::Pair;
use crate::site::{Site, unavailable};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, timeout};
use cairn_macros::boxed;
use cairn_mirror::{Report, Verdict};
use cairn_service::operation::{Error, Result};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

const CALL_TIME_MAX: Duration = Duration::from_secs(5);
/// A bridge without mirrors reports this often, so that the witness shows it as connected.
const IDLE_EVERY: Duration = Duration::from_secs(2);
const BATCH_MAX: usize = 256;

impl PairReport {
    pub fn of(pair: &Pair, report: Report) -> Self {
        Self { pair: pair.id.clone(), volume: pair.name.clone(), peer: pair.peer.clone(), report, group: None }
    }
}

/// A connection that is opened when it is needed.
#[derive(Default)]
pub struct WitnessLink {
    open: Option<(Registration, Connection)>,
    round_trip_us: Option<u64>,
}

impl WitnessLink {
    /// Returns the fingerprint of the witness and one verdict for each report.
    #[boxed]
    pub async fn ask(
        &mut self,
        site: &Site,
        reports: Vec<PairReport>,
        is_bridge: bool,
    ) -> Result<(String, Vec<Verdict>)> {
        let registration = Registration::require(&site.store).await?;
        let count = reports.len();
        let mut connection = match self.open.take() {
            Some((known, connection)) if known == registration => connection,
            _ => registration.connect(site).await?,
        };
        let begun = monotonic();
        let request = ManagerRequest::Witness { reports, is_bridge, round_trip_us: self.round_trip_us };
        match connection.call(&request, CALL_TIME_MAX).await? {
            ManagerReply::Verdicts(verdicts) if verdicts.len() == count => {
                self.round_trip_us = Some(since(begun).as_micros() as u64);
                Ok((self.open.insert((registration, connection)).0.fingerprint.clone(), verdicts))
            }
            _ => Err(super::unexpected()),
        }
    }
}

type Answer = oneshot::Sender<Result<(String, Vec<Verdict>), String>>;

/// Sends the reports of all mirrors of a bridge over one connection.
#[derive(Default)]
pub struct WitnessQueue {
    queued: RefCell<VecDeque<(Vec<PairReport>, Answer)>>,
    wake: Notify,
}

impl WitnessQueue {
    /// The verdicts of the witness with this fingerprint on the reports of one group.
    #[boxed]
    pub async fn ask(&self, witness: &str, mut reports: Vec<PairReport>) -> Result<Vec<Verdict>> {
        let group = reports.get(1).map(|report| report.pair.clone());
        reports.iter_mut().for_each(|report| report.group.clone_from(&group));
        let (sender, answer) = oneshot::channel();
        self.queued.borrow_mut().push_back((reports, sender));
        self.wake.notify_one();
        match answer.await.map_err(|_| unavailable("the bridge has paused"))?.map_err(unavailable)? {
            (judge, verdicts) if judge == witness => Ok(verdicts),
            _ => Err(Error::Refused("the witness has changed".to_owned())),
        }
    }

    /// Sends the queued reports in batches. It never returns.
    #[boxed]
    pub async fn run(&self, site: &Site) {
        let mut link = WitnessLink::default();
        loop {
            if self.queued.borrow().is_empty() {
                let is_idle = timeout(IDLE_EVERY, self.wake.notified()).await.is_err();
                if !is_idle {
                    continue;
                }
                if !Registration::witness(&site.store).await.is_ok_and(|witness| witness.is_some()) {
                    link = WitnessLink::default();
                    continue;
                }
            }
            let mut reports = Vec::new();
            let mut answers = Vec::new();
            while reports.len() < BATCH_MAX {
                let Some((group, answer)) = self.queued.borrow_mut().pop_front() else { break };
                answers.push((reports.len()..reports.len() + group.len(), answer));
                reports.extend(group);
            }
            let outcome = link.ask(site, reports, true).await.map_err(|error| error.to_string());
            for (range, answer) in answers {
                let own = outcome.as_ref().map(|(judge, all)| (judge.clone(), all[range].to_vec()));
                let _ = answer.send(own.map_err(String::clone));
            }
        }
    }
}
