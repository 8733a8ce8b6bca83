//! Which commands run until they are stopped. SIGHUP ends none of them: renewal hooks and `logrotate` send it.

use crate::Verb;
use crate::verbs::clusters::ClustersCommand;
use crate::verbs::drives::DrivesCommand;
use crate::verbs::ha::{Ha, HaCommand};
use crate::verbs::iscsi::{Iscsi, IscsiCommand};
use crate::verbs::manage::ManageCommand;
use crate::verbs::msm::{ManagerCommand, MsmCommand};
use crate::verbs::nvme::{Action, NvmeCommand};
use crate::verbs::volume::VolumeVerb;
use crate::verbs::volume::attach::AttachCommand;
use crate::verbs::{cs::CsVerb, mds::MdsVerb, nfs::NfsCommand, s3::S3Command};
use std::io::IsTerminal;

/// Covers the process of a mount, also when mount(8) has started it with arguments of its own.
pub fn protect_mount() {
    if std::env::args_os().any(|word| word == "--foreground") {
        cairn_reload::survive_hangup();
    }
}

/// Covers every other daemon.
pub fn protect(verb: &Verb) {
    if is_daemon(verb) {
        cairn_reload::survive_hangup();
    }
}

/// True for a command that runs until it is stopped.
pub fn is_daemon(verb: &Verb) -> bool {
    match verb {
        Verb::Agent
        | Verb::Clusters(ClustersCommand::Bridge(_))
        | Verb::Cs(CsVerb::Run { .. })
        | Verb::Csi(_)
        | Verb::Drives(DrivesCommand::HwflushCheck(_))
        | Verb::Ha(HaCommand::Ha(Ha::Supervisor))
        | Verb::Iscsi(IscsiCommand::Iscsi(Iscsi::Serve { .. }))
        | Verb::Manage(ManageCommand::Mgmt(_))
        | Verb::Mds(MdsVerb::Run { .. })
        | Verb::Mount(_)
        | Verb::Msm(MsmCommand::Msm(ManagerCommand::Serve(_)))
        | Verb::Nbd(_)
        | Verb::Nfs(NfsCommand::Serve { .. })
        | Verb::Nvme(NvmeCommand::Nvme(Action::Serve { .. }))
        | Verb::S3(S3Command::Serve(_))
        | Verb::Vhost(_)
        | Verb::Volume(VolumeVerb::Device(AttachCommand::SuperviseDevice { .. } | AttachCommand::ServeDevice { .. })) => {
            true
        }
        // A test cluster ends with the terminal that shows it.
        Verb::Quickstart(_) => !(std::io::stdin().is_terminal() || std::io::stderr().is_terminal()),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[test]
    fn daemons_are_told_from_commands_that_end() {
        let check = |line: &str| is_daemon(&crate::Cli::parse_from(format!("cairn {line}").split(' ')).verb);
        let daemons = "agent,bridge,cs run -r d,csi controller --socket s,ha supervisor,hwflush-check -l,iscsi serve,\
            mds run -r d,mgmt,mount d,msm serve --dir d,nbd serve v,nfs serve,nvme serve,s3 serve,\
            vhost serve v --unix s,volume supervise-device 1,volume serve-device 1";
        daemons.split(',').for_each(|line| assert!(check(line), "{line}"));
        ["top", "stat", "iscsi list", "volume list", "ha status"]
            .iter()
            .for_each(|line| assert!(!check(line), "{line}"));
    }
}
