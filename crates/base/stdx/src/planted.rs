//! The planted-bug switch: known mistakes that can be turned on to prove that a checker sees them.
//!
//! A core asks `planted!("ack_before_sync")` at the place of the mistake. In a normal build the macro is the constant
//! `false` and the branch disappears; only with the feature `planted` (never in a release) does it consult the
//! thread-local choice made by the simulator. Each name is listed in `sim/src/planted.rs` with the invariant that must
//! catch it.

#[cfg(feature = "planted")]
thread_local! {
    static ACTIVE: std::cell::Cell<Option<&'static str>> = const { std::cell::Cell::new(None) };
    static SMALL_LIMITS: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Turns one planted bug on for this thread, or all off with `None`. Without the feature this does nothing.
pub fn activate(name: Option<&'static str>) {
    #[cfg(feature = "planted")]
    ACTIVE.with(|active| active.set(name));
    #[cfg(not(feature = "planted"))]
    let _ = name;
}

/// True when this build can plant bugs at all.
pub const fn available() -> bool {
    cfg!(feature = "planted")
}

/// True when the planted bug `name` is on. Use through [`crate::planted!`].
#[inline(always)]
pub fn is_active(name: &str) -> bool {
    #[cfg(feature = "planted")]
    return ACTIVE.with(|active| active.get() == Some(name));
    #[cfg(not(feature = "planted"))]
    {
        let _ = name;
        false
    }
}

/// Makes every [`crate::limit!`] on this thread small, or what it is in a release. Without the feature this does
/// nothing.
pub fn set_small_limits(small: bool) {
    #[cfg(feature = "planted")]
    SMALL_LIMITS.with(|limits| limits.set(small));
    #[cfg(not(feature = "planted"))]
    let _ = small;
}

/// True when limits are small. Use through [`crate::limit!`].
#[inline(always)]
pub fn has_small_limits() -> bool {
    #[cfg(feature = "planted")]
    return SMALL_LIMITS.with(std::cell::Cell::get);
    #[cfg(not(feature = "planted"))]
    {
        false
    }
}

/// A number that differs between two runs of one seed: what a core may never use, and a planted bug does.
pub fn unseeded() -> u64 {
    use std::hash::{BuildHasher, Hasher};
    std::hash::RandomState::new().build_hasher().finish()
}

/// `planted!("name")`: true when that planted bug is on, the constant `false` in normal builds.
#[macro_export]
macro_rules! planted {
    ($name:literal) => {
        $crate::planted::is_active($name)
    };
}

/// `limit!(16_384, 3)`: how much one command, page or message takes at most. It is the first number in normal builds.
///
/// A simulated cluster has a few dozen chunks and never reaches such a limit, so what goes on where the last command
/// ended would never run. In builds with the feature `planted` the simulator chooses the second number for some seeds.
/// State machines that are replicated use it, too: it must not change while a cluster runs.
#[macro_export]
macro_rules! limit {
    ($usual:expr, $small:expr) => {
        if $crate::planted::has_small_limits() { $small } else { $usual }
    };
}
