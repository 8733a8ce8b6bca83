//! Marks the code whose panics somebody catches. In the executable, every other panic stops the process, also below a
//! plain `catch_unwind`; see `cairn_env_real::panics`.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

thread_local! {
    static IS_CAUGHT: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, and returns its panic as an error. The caller must discard whatever `work` may have left half changed.
///
/// # Errors
/// The payload of the panic.
pub fn catch<R>(work: impl FnOnce() -> R) -> std::thread::Result<R> {
    let _scope = Scope::enter(true);
    catch_unwind(AssertUnwindSafe(work))
}

/// True while this thread runs below [`catch`].
pub fn is_caught() -> bool {
    IS_CAUGHT.get()
}

/// Sets [`is_caught`] until it is dropped. It is for code that moves work to another stack or thread.
#[must_use]
pub struct Scope {
    was_caught: bool,
}

impl Scope {
    pub fn enter(is_caught: bool) -> Self {
        Self { was_caught: IS_CAUGHT.replace(is_caught) }
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        IS_CAUGHT.set(self.was_caught);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_lasts_exactly_as_long_as_the_outermost_catch() {
        assert!(!is_caught());
        let after_inner_panic = catch(|| {
            let inner = catch(|| panic!("on purpose"));
            (inner.is_err(), is_caught())
        });
        assert_eq!(after_inner_panic.ok(), Some((true, true)));
        assert!(!is_caught());
    }
}
