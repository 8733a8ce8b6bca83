//! A fixed piece of work, whose time says how fast this machine is at present.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::OnceLock;

/// The budget is that of a machine with two cores.
const THREAD_COUNT: usize = 2;
const ROUND_COUNT: usize = 5;
const STEP_COUNT: u64 = 500_000;

/// The median of some rounds on two threads. The first call takes a few seconds.
pub fn calibrate_ms() -> u64 {
    static MEASURED: OnceLock<u64> = OnceLock::new();
    *MEASURED.get_or_init(measure_ms)
}

fn measure_ms() -> u64 {
    let mut rounds = [(); ROUND_COUNT].map(|()| {
        let started = crate::steps::now();
        std::thread::scope(|scope| (0..THREAD_COUNT).for_each(|_| drop(scope.spawn(work))));
        started.elapsed()
    });
    rounds.sort();
    rounds[ROUND_COUNT / 2].as_millis() as u64
}

/// Allocates and follows pointers, as the compiler and the simulator do.
fn work() {
    let mut map = BTreeMap::new();
    for step in 0..STEP_COUNT {
        map.insert(step.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 46, step.to_string());
    }
    black_box(map);
}
