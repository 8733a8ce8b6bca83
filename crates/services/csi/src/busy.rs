//! One call at a time for each volume or snapshot (CSI 1.12, "Concurrency").

use crate::{Error, Result};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use tonic::Code;

/// The subjects of the calls in progress.
#[derive(Clone, Default)]
pub(crate) struct Busy(Arc<Mutex<BTreeSet<String>>>);

/// Keeps other calls from a subject until it is dropped.
pub(crate) struct Claim(Busy, String);

impl Busy {
    /// Fails with `ABORTED` while another call has the subject.
    pub(crate) fn claim(&self, kind: &str, name: &str) -> Result<Claim> {
        let subject = format!("{kind} {name}");
        if !self.0.lock().expect("no panic holds it").insert(subject.clone()) {
            return Err(Error::new(Code::Aborted, format!("another call for {subject} is in progress")));
        }
        Ok(Claim(self.clone(), subject))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.0.lock().expect("no panic holds it").remove(&self.1);
    }
}
