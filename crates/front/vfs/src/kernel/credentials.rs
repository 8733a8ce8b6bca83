//! The capabilities of the thread behind a request. FUSE sends only its user id and thread id.

/// Bit numbers from `linux/capability.h`.
#[derive(Clone, Copy)]
pub enum Capability {
    /// `CAP_FSETID`: keeps the set-user-id and set-group-id bits of a file that it modifies.
    KeepSetId = 4,
    /// `CAP_SYS_ADMIN`: sees `trusted.*` attributes.
    Admin = 21,
}

/// The sender of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Credentials {
    /// File system user id.
    pub uid: u32,
    /// Thread id; zero for a thread outside the mount's PID namespace.
    pub thread: u32,
}

impl Credentials {
    /// Root, without a thread to inspect.
    pub const ROOT: Self = Self { uid: 0, thread: 0 };

    /// True when `group` is a supplementary group of the thread.
    pub fn is_in(self, group: u32) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.thread)).unwrap_or_default();
        let groups = status.lines().find_map(|line| line.strip_prefix("Groups:")).unwrap_or_default();
        groups.split_whitespace().any(|word| word.parse() == Ok(group))
    }

    /// True when the thread has `capability` in the mount's user namespace. This reads `/proc`, so call it only when
    /// the answer matters. If the thread cannot be inspected, root has every capability and other users have none.
    pub fn has(self, capability: Capability) -> bool {
        if self.thread == 0 {
            return self.uid == 0;
        }
        let read = |name: &str| std::fs::read_to_string(format!("/proc/{}/{name}", self.thread)).ok();
        let Some(effective) = read("status").and_then(|status| effective_set(&status, self.uid)) else {
            return self.uid == 0;
        };
        // Any user can have all capabilities in a user namespace of their own.
        effective & (1 << capability as u32) != 0
            && read("uid_map") == std::fs::read_to_string("/proc/self/uid_map").ok()
    }
}

/// The effective capabilities in `/proc/PID/status`. None if the thread acts for another user, as nfsd does.
fn effective_set(status: &str, uid: u32) -> Option<u64> {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
    let fs_uid: u32 = field("Uid:")?.split_whitespace().nth(3)?.parse().ok()?;
    u64::from_str_radix(field("CapEff:")?.trim(), 16).ok().filter(|_| fs_uid == uid)
}

#[cfg(test)]
mod tests {
    use super::effective_set;

    #[test]
    fn capabilities_count_only_for_the_user_of_the_request() {
        let status = "Name:\tnfsd\nUid:\t0\t0\t0\t0\nCapPrm:\t0000000000000001\nCapEff:\t0000000000200010\n";
        assert_eq!(effective_set(status, 0), Some(0x20_0010));
        assert_eq!(effective_set(status, 1000), None);
    }
}
