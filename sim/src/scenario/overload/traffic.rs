//! A closed-loop load: each flow goes through a volume in order, and keeps so many requests in flight.

use crate::scenario::{Scenario, TOKEN_TASKS};
use cairn_types::BLOCK_SIZE_U64;
use std::collections::BTreeMap;

#[derive(Clone, Copy)]
pub(super) struct Flow {
    pub client: usize,
    pub volume: usize,
    pub is_write: bool,
    /// Bytes of a request, and from the start of one to the next.
    pub size: u64,
    pub stride: u64,
    pub depth: u64,
    /// How many are still to be submitted.
    pub requests: u64,
    /// Nanoseconds between the end of a request and the start of the next.
    pub think: u64,
}

impl Flow {
    /// Endless writes by the first client.
    pub fn writes(volume: usize, size: u64, depth: u64) -> Self {
        Self { client: 0, volume, is_write: true, size, stride: size, depth, requests: u64::MAX, think: 0 }
    }
}

struct Running {
    flow: Flow,
    offset: u64,
    in_flight: u64,
    resumes_at: u64,
    /// When each of its requests ended.
    ends: Vec<u64>,
}

#[derive(Default)]
pub(super) struct Traffic {
    flows: Vec<Running>,
    /// By token: the flow, and when the request began.
    in_flight: BTreeMap<u64, (usize, u64)>,
    /// When each finished request began and ended.
    finished: Vec<(u64, u64)>,
    /// The scenario's operations at the last look.
    pending_count: usize,
}

impl Traffic {
    pub fn start(&mut self, flows: impl IntoIterator<Item = Flow>) {
        let running = |flow| Running { flow, offset: 0, in_flight: 0, resumes_at: 0, ends: Vec::new() };
        self.flows.extend(flows.into_iter().map(running));
    }

    /// No flow submits more requests.
    pub fn stop(&mut self) {
        self.flows.iter_mut().for_each(|running| running.flow.requests = 0);
    }

    pub fn is_over(&self) -> bool {
        self.in_flight.is_empty() && self.flows.iter().all(|running| running.flow.requests == 0)
    }

    /// Notes the requests that have ended, and submits those that are due. True when any has ended.
    pub fn tend(&mut self, scenario: &mut Scenario) -> bool {
        let now = scenario.now();
        let count = self.finished.len();
        if scenario.pending.len() != self.pending_count || scenario.pending.len() != self.in_flight.len() {
            for (_, (index, begun)) in self.in_flight.extract_if(.., |token, _| !scenario.pending.contains_key(token)) {
                let running = &mut self.flows[index];
                running.in_flight -= 1;
                running.resumes_at = now + running.flow.think;
                if running.flow.think > 0 {
                    scenario.cluster.world.wake_driver(running.flow.think, TOKEN_TASKS);
                }
                running.ends.push(now);
                self.finished.push((begun, now));
            }
        }
        for (index, Running { flow, offset, in_flight, resumes_at, .. }) in self.flows.iter_mut().enumerate() {
            while flow.requests > 0 && *in_flight < flow.depth && now >= *resumes_at {
                let Some(handle) = scenario.loads[flow.client].handle(flow.volume) else { break };
                let submit = if flow.is_write { Scenario::write } else { Scenario::read };
                submit(
                    scenario,
                    flow.client,
                    flow.volume,
                    handle,
                    *offset / BLOCK_SIZE_U64,
                    flow.size / BLOCK_SIZE_U64,
                );
                self.in_flight.insert(scenario.next_token, (index, now));
                *offset = (*offset + flow.stride) % scenario.volumes[flow.volume].info.size;
                flow.requests -= 1;
                *in_flight += 1;
            }
        }
        self.pending_count = scenario.pending.len();
        self.finished.len() > count
    }

    /// Of the requests that have ended since then, ascending.
    pub fn latencies(&self, since: u64) -> Vec<u64> {
        let recent = self.finished.iter().rev().take_while(|(_, ended)| *ended > since);
        let mut latencies: Vec<u64> = recent.map(|(begun, ended)| ended - begun).collect();
        latencies.sort_unstable();
        latencies
    }

    /// The times between `since`, the ends of the requests of a client's last flow, and `now`.
    pub fn pauses(&self, client: usize, since: u64, now: u64) -> Vec<u64> {
        let running = self.flows.iter().rfind(|running| running.flow.client == client).expect("it has a flow");
        let ends = running.ends.iter().copied().filter(|ended| *ended > since);
        let times: Vec<u64> = [since].into_iter().chain(ends).chain([now]).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).collect()
    }

    /// The longest time between `since` and `now` in which no request ended.
    pub fn longest_pause(&self, since: u64, now: u64) -> u64 {
        let ends = self.finished.iter().map(|(_, ended)| *ended).filter(|ended| *ended > since);
        let times: Vec<u64> = [since].into_iter().chain(ends).chain([now]).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }
}
