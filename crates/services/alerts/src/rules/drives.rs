//! The rule about the SMART health of physical drives.

use super::Condition;
use crate::Severity::Warning;
use crate::{Finding, Subject, View};
use cairn_hardware::health::Drive;

pub(super) fn failing(view: &View) -> Vec<Condition> {
    let condition = |drive: &Drive| {
        let Drive { host, name, model, serial, .. } = drive;
        let cause =
            format!("The drive {name} on {host} ({model}, serial {serial}) reports {}.", drive.details.join(", "));
        let finding = Finding::new(Warning, cause, "It may fail soon. Replace it while it still works.")
            .run("cairn drives", "Show the health of all drives")
            .run("lsblk -o NAME,SERIAL,MOUNTPOINT", format!("On {host}, find the directories on it"))
            .run("cairn list-services", "Find the servers in those directories");
        let summary = format!("The drive {name} on {host} has a SMART warning");
        Condition { host: Some(host.clone()), ..Condition::new(Subject::drive(drive), summary, finding) }
    };
    view.drives.iter().filter(|drive| drive.has_warning()).map(condition).collect()
}
