//! Finds the processes that run a replaced executable, and that are not the main process of a packaged unit.

use std::path::Path;

/// Processes that one host names.
const NAMED_MAX: usize = 200;

/// A process of this host.
pub(super) struct Running {
    pub pid: u32,
    pub parent: u32,
    pub unit: Option<String>,
    pub description: String,
}

impl Running {
    pub fn read(pid: u32) -> Option<Self> {
        let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let unit = unit_of(&cgroups);
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let description = describe(pid, unit, &String::from_utf8_lossy(&line));
        Some(Self { pid, parent: parent_of(pid)?, unit: unit.map(str::to_owned), description })
    }
}

pub(super) fn pids() -> impl Iterator<Item = u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

pub(super) fn parent_of(pid: u32) -> Option<u32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

/// The processes that run an earlier file at the path `installed`.
pub(super) fn replaced(installed: &Path) -> Vec<Running> {
    let is_outdated =
        |pid: &u32| std::fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|path| is_replaced(&path, installed));
    pids().filter(is_outdated).filter_map(Running::read).collect()
}

/// Names those of them that are not known otherwise.
pub(super) fn outdated(installed: &Path, is_known: &dyn Fn(&Running) -> bool) -> Vec<String> {
    let unknown = replaced(installed).into_iter().filter(|process| !is_known(process));
    let mut all: Vec<String> = unknown.map(|process| process.description).collect();
    all.sort();
    all.dedup();
    if all.len() > NAMED_MAX {
        let more = all.split_off(NAMED_MAX).len();
        all.push(format!("{more} more"));
    }
    all
}

/// A package manager may rename the old file before it deletes it, as to `cairn.dpkg-tmp`.
fn is_replaced(executable: &Path, installed: &Path) -> bool {
    let executable = executable.to_string_lossy();
    let installed = installed.to_string_lossy();
    let rest = executable.strip_suffix(" (deleted)").and_then(|path| path.strip_prefix(&*installed));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', ';', '~']))
}

/// The service or mount unit in the text of `/proc/PID/cgroup`.
fn unit_of(cgroups: &str) -> Option<&str> {
    let mut last_parts = cgroups.lines().filter_map(|line| line.rsplit('/').next());
    last_parts.find(|name| name.ends_with(".service") || name.ends_with(".mount"))
}

/// It shows only the words that name the command, because an argument may be a secret.
fn describe(pid: u32, unit: Option<&str>, command_line: &str) -> String {
    if let Some(unit) = unit.filter(|unit| unit.ends_with(".mount")) {
        return unit.to_owned();
    }
    let mut words = command_line.split('\0').filter(|word| !word.is_empty()).peekable();
    let is_helper = words.next().is_some_and(|program| program.contains("mount."));
    while let Some(option) = words.next_if(|word| word.starts_with('-')) {
        let _ = words.next_if(|_| ["-c", "--cluster", "--mds-addr", "-o", "--output"].contains(&option));
    }
    let command: Vec<&str> = words.take(2).take_while(|word| !word.starts_with('-')).collect();
    let command = match command[..] {
        [_, place] if is_helper => format!("mount {place}"),
        _ => command.join(" "),
    };
    let within = unit.map(|unit| format!(" in {unit}")).unwrap_or_default();
    cairn_types::text::escape(&format!("cairn {command} (PID {pid}{within})")).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_with_the_old_executable_is_named_by_its_mount_unit_or_its_command() {
        for (executable, expected) in [
            ("/usr/bin/cairn (deleted)", true),
            ("/usr/bin/cairn.dpkg-tmp (deleted)", true),
            ("/usr/bin/cairn", false),
            ("/usr/bin/cairn-other (deleted)", false),
        ] {
            assert_eq!(is_replaced(executable.as_ref(), "/usr/bin/cairn".as_ref()), expected, "{executable}");
        }
        let helper = "/sbin/mount.fuse.cairn cairn://stor1 /mnt/stor1 -o rw --foreground";
        for (cgroup, line, expected) in [
            ("0::/system.slice/mnt-stor1.mount", helper, "mnt-stor1.mount"),
            ("0::/user.slice/session-3.scope", helper, "cairn mount /mnt/stor1 (PID 7)"),
            ("1:cpu:/\n0::/system.slice/a.service", "cairn -c x nbd serve v", "cairn nbd serve (PID 7 in a.service)"),
            ("0::/", "cairn --cluster=x node join TOKEN", "cairn node join (PID 7)"),
        ] {
            assert_eq!(describe(7, unit_of(cgroup), &line.replace(' ', "\0")), expected);
        }
    }
}
