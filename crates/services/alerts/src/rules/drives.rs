//! Rules about the SMART health of physical drives.

use super::Condition;
use crate::Severity::{Critical, Warning};
use crate::{Finding, Subject, View};
use cairn_hardware::health::{Drive, WORN_PERCENT};

const WORN_OUT_PERCENT: u64 = 95;

fn condition(drive: &Drive, rule: &str, predicate: &str, finding: Finding) -> Condition {
    let Drive { host, name, .. } = drive;
    let subject = Subject::drive(drive);
    let finding = finding
        .run("cairn drive list", "Show the health of all drives")
        .run("lsblk -o NAME,SERIAL,MOUNTPOINT", format!("On {host}, find the directories on it"))
        .run("cairn list-services", "Find the servers in those directories")
        .run(format!("cairn alert forget {}", subject.alert_id(rule)), "If the drive was removed, forget it");
    let summary = format!("The drive {name} on {host} {predicate}");
    Condition { host: Some(host.clone()), ..Condition::new(subject, summary, finding) }
}

fn title(Drive { host, name, model, serial, .. }: &Drive) -> String {
    format!("The drive {name} on {host} ({model}, serial {serial})")
}

pub(super) fn failing(view: &View) -> Vec<Condition> {
    let describe = |drive: &Drive| {
        let cause = format!("{} reports {}.", title(drive), drive.details.join(", "));
        let finding = Finding::new(Warning, cause, "It may fail soon, or has failed. Replace it.");
        condition(drive, "drive-failing", "has a SMART warning", finding)
    };
    view.drives.iter().filter(|drive| drive.has_warning()).map(describe).collect()
}

pub(super) fn worn(view: &View) -> Vec<Condition> {
    let describe = |drive: &Drive| {
        let percent = drive.wear_percent.filter(|percent| *percent >= WORN_PERCENT)?;
        let finding = Finding::new(
            if percent >= WORN_OUT_PERCENT { Critical } else { Warning },
            format!("{} has used {percent}% of its rated endurance.", title(drive)),
            "A worn-out SSD fails or becomes read-only. Drives of one age wear out together, so replace them in turn.",
        );
        Some(condition(drive, "drive-worn", &format!("is {percent}% worn"), finding))
    };
    view.drives.iter().filter_map(describe).collect()
}
