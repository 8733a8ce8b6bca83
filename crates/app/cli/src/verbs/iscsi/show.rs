//! The output of `cairn iscsi`.

use crate::report::Report;
use crate::table::print_table;
use cairn_iscsi::config::{AccountInfo, ChapHash, LunInfo, TargetInfo, TargetStatus};
use cairn_types::format_size;
use cairn_types::text::escape;

fn or_dash(text: Option<impl ToString>) -> String {
    text.map(|text| text.to_string()).filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

fn status(target: &TargetInfo) -> &'static str {
    match target.status {
        TargetStatus::Running => "running",
        TargetStatus::NoGateway => "no gateway",
        TargetStatus::Stopped => "stopped",
    }
}

pub(super) fn targets(targets: Vec<TargetInfo>) -> Report {
    let row = |target: &TargetInfo| {
        let portals: Vec<_> = target.addresses.iter().filter(|it| it.up).map(|it| it.address.as_str()).collect();
        let luns = target.luns.len().to_string();
        let sessions = target.sessions.len().to_string();
        [
            target.name.clone(),
            target.iqn.clone(),
            status(target).to_owned(),
            luns,
            sessions,
            or_dash(Some(portals.join(","))),
        ]
    };
    Report::table(targets, ["NAME", "IQN", "STATUS", "LUNS", "SESSIONS", "PORTALS"], row)
}

pub(super) fn target(target: TargetInfo) {
    let list = |list: &Option<Vec<String>>| match list.as_deref() {
        None => "off".to_owned(),
        Some([]) => "on, and admits nobody".to_owned(),
        Some(entries) => entries.join(", "),
    };
    println!("Name:        {}\nIQN:         {}\nStatus:      {}", target.name, target.iqn, status(&target));
    println!("CHAP:        {}\nAllow-list:  {}", list(&target.users), list(&target.allow));
    if target.chap == ChapHash::Sha256 {
        println!("CHAP hash:   only SHA-256");
    }
    if target.users.is_none() && target.allow.is_none() {
        println!("Open to:     {}", if target.loopback_only { "loopback only" } else { "anyone (insecure)" });
    }
    if !target.portals.is_empty() {
        println!("Only on:     {}", target.portals.join(", "));
    }
    for portal in &target.addresses {
        let state = if portal.up { "up" } else { "down" };
        println!("Portal:      {} (gateway {} on {}, {state})", portal.address, portal.gateway, escape(&portal.host));
    }
    for session in &target.sessions {
        println!("Session:     {} from {} to gateway {}", escape(&session.initiator), session.address, session.gateway);
    }
    if !target.luns.is_empty() {
        println!();
        print_table(["LUN", "VOLUME", "SIZE", "USED", "SECTOR", "ACCESS", "ONLINE"], target.luns.iter().map(lun_row));
    }
    if target.status == TargetStatus::NoGateway {
        eprintln!("note: no gateway offers this target; run `cairn iscsi serve`");
    }
}

fn lun_row(lun: &LunInfo) -> [String; 7] {
    let online = match &lun.error {
        Some(error) => format!("no: {error}"),
        None => if lun.online { "yes" } else { "no" }.to_owned(),
    };
    [
        lun.lun.to_string(),
        lun.volume.clone().unwrap_or_else(|| format!("{} (deleted)", lun.volume_id)),
        or_dash(lun.size.map(format_size)),
        or_dash(lun.used.map(format_size)),
        lun.sector_size.to_string(),
        if lun.read_only { "read-only" } else { "read-write" }.to_owned(),
        online,
    ]
}

pub(super) fn kept(lun: &LunInfo) {
    if let Some(volume) = &lun.volume {
        eprintln!("note: volume {volume} of LUN {} is kept; `cairn volume delete` deletes it", lun.lun);
    }
}

pub(super) fn accounts(accounts: &[AccountInfo]) {
    let row =
        |it: &AccountInfo| [it.user.clone(), or_dash(it.mutual_user.as_ref()), or_dash(Some(it.targets.join(",")))];
    print_table(["USER", "MUTUAL USER", "TARGETS"], accounts.iter().map(row));
}
