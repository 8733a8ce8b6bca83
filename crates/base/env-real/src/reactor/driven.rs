//! A reactor whose links, timer and turns the simulator provides.

use super::{Inner, Stopped};
use crate::simulated::Driven;
use cairn_wire::{Effects, Event, Now, Process};
use std::rc::Rc;

pub(super) struct Adapter<P: Process>(pub Rc<Inner<P>>);

impl<P: Process + 'static> Process for Adapter<P> {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        let mut state = self.0.state();
        let is_turn = matches!(event, Event::Turn);
        // The reactor has had its start.
        if !matches!(event, Event::Start) {
            state.step(now, event);
        }
        if !is_turn {
            return;
        }
        let Effects { net, wake_at, log, fatal, .. } = std::mem::take(&mut state.effects);
        state.closing.clear();
        out.net.extend(net);
        out.log.extend(log);
        wake_at.into_iter().for_each(|at| out.wake_at(at));
        fatal.into_iter().for_each(|why| self.0.halt(&mut state, Stopped::Fatal(why)));
        out.fatal = state.stopped.as_ref().map(|why| format!("{why:?}"));
        drop(state);
        self.0.run_hooks();
    }

    fn check_invariants(&self) {
        self.0.state.borrow().process.check_invariants();
    }
}

impl<P: Process + 'static> Driven for Adapter<P> {
    fn take_turn(&self) -> bool {
        self.0.turn_due.take()
    }
}
