//! SIGHUP ends no command that runs until it is stopped: renewal hooks and `logrotate` send it.

use cairn_command::facts::Life;
use std::io::IsTerminal;

/// Covers the process of a mount, also when mount(8) has started it with arguments of its own.
pub fn protect_mount() {
    if std::env::args_os().any(|word| word == "--foreground") {
        cairn_reload::survive_hangup();
    }
}

/// Covers every other daemon.
pub fn protect(life: Life) {
    let has_terminal = || std::io::stdin().is_terminal() || std::io::stderr().is_terminal();
    if life == Life::Daemon || (life == Life::Foreground && !has_terminal()) {
        cairn_reload::survive_hangup();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invocation::tests::parse;

    #[test]
    fn daemons_are_told_from_commands_that_end() {
        let check = |line: &str| parse(line).unwrap().facts.life == Life::Daemon;
        let daemons = "agent,bridge,cs run -r d,csi controller --socket s,ha supervisor,hwflush-check -l,iscsi serve,\
            mds run -r d,mgmt,mount d,msm serve --dir d,nbd serve v,nfs serve,nvme serve,s3 serve,\
            vhost serve v --unix s,volume supervise-device 1,volume serve-device 1";
        daemons.split(',').for_each(|line| assert!(check(line), "{line}"));
        ["top", "stat", "iscsi list", "volume list", "ha status"]
            .iter()
            .for_each(|line| assert!(!check(line), "{line}"));
    }
}
