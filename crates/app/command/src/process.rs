//! Signals to the processes that a command has started.

/// Sends a signal to a child that has not been waited for.
#[expect(unsafe_code, reason = "kill(2)")]
pub fn signal(pid: u32, number: libc::c_int) {
    // SAFETY: plain system call; the process is our child and not yet waited for, so the id is not reused.
    unsafe { libc::kill(pid as libc::pid_t, number) };
}
