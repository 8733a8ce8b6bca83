//! The mount helper: what runs for `mount -t fuse.cairn` and for a line in fstab. Source: mount(8), "External helpers".
//!
//! mount(8) runs `/sbin/mount.fuse.cairn`, a link to this program. Without the link it runs `mount.fuse`, which runs
//! `cairn SOURCE DIRECTORY -o OPTIONS`.

use super::{FOREGROUND, remount, start};
use crate::context::Context;
use crate::exit;
use anyhow::{Result, bail};
use cairn_fuse::{MountArgs, MountEntry, MountOptions};
use std::path::Path;

/// How long a mount by mount(8) waits for the metadata servers by default. At boot they may still be starting.
const CONNECT_WAIT_SECONDS: u64 = 120;

/// If this process was started as a mount helper, does the helper's work and returns the exit code.
pub fn run_as_mount_helper() -> Option<i32> {
    let arguments: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let (program, arguments) = arguments.split_first()?;
    let own_name = Path::new(program).file_name()?.to_string_lossy();
    if own_name.starts_with("umount.") {
        return Some(unmount(&own_name, arguments));
    }
    let arguments = if own_name.starts_with("mount.") {
        arguments.to_vec()
    } else if is_from_mount_fuse(arguments) {
        without_dev_and_suid(arguments)
    } else {
        return None;
    };
    match run(&own_name, &arguments) {
        Ok(()) => Some(exit::DONE),
        Err(error) => {
            eprintln!("{own_name}: {}", exit::in_words(&error));
            Some(exit::code_of(&error))
        }
    }
}

/// What umount(8) runs as `/sbin/umount.fuse.cairn DIR [-flnrv]`. Unless it is forced or lazy, it commits first.
fn unmount(own_name: &str, arguments: &[String]) -> i32 {
    let Some((dir, flags)) = arguments.split_first() else {
        eprintln!("{own_name}: expected a mount point");
        return exit::USAGE;
    };
    let mut flags = flags.to_vec();
    // The type would make umount(8) look for a mount of just that type.
    if let Some(at) = flags.iter().position(|flag| flag == "-t") {
        flags.drain(at..flags.len().min(at + 2));
    }
    let waits = !flags.iter().any(|flag| matches!(flag.as_str(), "-f" | "-l" | "-N"));
    let committed = MountEntry::named(Path::new(dir)).filter(|_| waits).map_or(Ok(()), |entry| entry.commit_deferred());
    if let Err(error) = &committed {
        eprintln!(
            "{own_name}: changes to {dir} that had returned are lost, and the log of the mount has them: {error}"
        );
    }
    match std::process::Command::new("umount").args(["-i", "-c"]).args(flags).arg("--").arg(dir).status() {
        Ok(status) if status.success() => committed.map_or(exit::FAILED, |()| exit::DONE),
        Ok(status) => status.code().unwrap_or(exit::FAILED),
        Err(error) => {
            eprintln!("{own_name}: run umount: {error}");
            exit::FAILED
        }
    }
}

/// `mount.fuse` reduces the source `cairn#NAME` to `NAME`, which looks like a command. Its call is recognized by the
/// option list, to which it always adds `dev` or `nodev`, and `suid` or `nosuid`.
fn is_from_mount_fuse(arguments: &[String]) -> bool {
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let ([source, _, "-o", list] | [source, _, "-o", list, FOREGROUND]) = words[..] else { return false };
    let has = |flag: &str| list.split(',').any(|option| option.strip_prefix("no").unwrap_or(option) == flag);
    source != "mount" && !source.starts_with('-') && has("dev") && has("suid")
}

/// Removes the `dev` and `suid` that `mount.fuse` adds by default. As with the link, only `allow-dev` and `allow-suid`
/// enable them.
fn without_dev_and_suid(arguments: &[String]) -> Vec<String> {
    let mut arguments = arguments.to_vec();
    if let [_, _, _, list, ..] = &mut arguments[..] {
        *list = list.split(',').filter(|option| !matches!(*option, "dev" | "suid")).collect::<Vec<_>>().join(",");
    }
    arguments
}

/// Fails if the existing mount `entry` lacks a restriction that `options` has.
fn check_restrictions(entry: &MountEntry, options: &MountOptions) -> Result<()> {
    let dir = options.mountpoint.display();
    if entry.subdir() != options.subdir {
        bail!("{dir} is already a mount of the directory {:?} of this cluster; unmount it first", entry.subdir());
    }
    if !options.allow_other && entry.has("allow_other") {
        bail!("{dir} is already mounted with `allow_other`; unmount it first");
    }
    let flags =
        [("ro", options.read_only), ("nosuid", !options.suid), ("nodev", !options.dev), ("noexec", !options.exec)];
    let missing = flags.into_iter().filter_map(|(flag, is_wanted)| (is_wanted && !entry.has(flag)).then_some(flag));
    let missing = missing.collect::<Vec<_>>().join(",");
    if !missing.is_empty() {
        bail!("{dir} is already mounted without `{missing}`; use `-o remount,{missing}`");
    }
    Ok(())
}

fn run(own_name: &str, arguments: &[String]) -> Result<()> {
    let MountArgs { cluster, mut options, fake, unknown, .. } = cairn_fuse::parse_mount_args(arguments)?;
    for option in unknown {
        eprintln!("{own_name}: ignoring unknown mount option `{option}`");
    }
    if fake {
        return Ok(());
    }
    if options.remount {
        // mount(8) passes the complete list of flags, and omits these two because they are the defaults.
        options.given.splice(0..0, ["exec", "async"].map(str::to_owned));
        return remount(&options);
    }
    // `mount -a` skips a line only if its source equals that in the mount table. That is not so for `cairn#NAME` or
    // with `fsname=`, so it calls the helper again.
    let dir = options.mountpoint.display();
    let is_new = !cairn_handover::Predecessor::exists();
    let mounted = MountEntry::at(&options.mountpoint).filter(|_| is_new && options.mountpoint.is_dir());
    if let Some(entry) = mounted.filter(|entry| entry.cluster(&entry.mountpoint).as_ref() == Some(&cluster)) {
        check_restrictions(&entry, &options)?;
        eprintln!("{own_name}: cluster {cluster} is already mounted on {dir}; its options are unchanged");
        return Ok(());
    }
    options.connect_wait_seconds.get_or_insert(CONNECT_WAIT_SECONDS);
    start(&Context::of(&cluster, &cairn_client::cluster::config_dir()), &options)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_call_by_mount_fuse_is_told_from_a_command() {
        let is_helper = |line: &str| super::is_from_mount_fuse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert!(is_helper("cairn://stor1 /mnt -o rw,nosuid,nodev"));
        assert!(is_helper("stor1 /mnt -o rw,dev,suid"));
        assert!(is_helper("kv /mnt -o rw,nodev,suid --foreground"));
        assert!(!is_helper("mount /mnt -o rw,dev,suid"));
        assert!(!is_helper("get-attr /mnt -o json"));
        assert!(!is_helper("mont /mnt -o ro"));
    }
}
