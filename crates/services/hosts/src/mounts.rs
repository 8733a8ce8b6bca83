//! Whether a directory is on the disk that its owner means.

use crate::{Error, Result, units};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const FSTAB: &str = "/etc/fstab";
const MOUNT_UNITS: &str = "/etc/systemd/system";

/// Refuses a path below a mount point on which nothing is mounted. The path need not exist.
pub fn check_mounted(path: &Path) -> Result<()> {
    let path = resolve(path);
    // Opening it sets off an automount.
    let _ = path.ancestors().find_map(|part| std::fs::read_dir(part).ok());
    let listed: Vec<PathBuf> = entries(&read(FSTAB)).map(|(_, place, _)| resolve(&place)).collect();
    let mounted: Vec<PathBuf> = entries(&read("/proc/self/mounts")).map(|(_, place, _)| place).collect();
    let has_unit = |place: &Path| Path::new(MOUNT_UNITS).join(units::escape(place) + ".mount").exists();
    let is_declared = |place: &Path| listed.iter().any(|it| it == place) || has_unit(place);
    match missing_mount(&path, is_declared, &mounted) {
        Some(place) => Err(Error::Refused(format!(
            "{0} is a mount point, but nothing is mounted there, so the data would fill the file system below it; run \
             `mount {1}`, or remove it from {FSTAB}",
            place.display(),
            cairn_types::text::shell_quote(place)
        ))),
        None => Ok(()),
    }
}

/// True when a path is, or would be created, on the root file system.
pub fn is_on_root(path: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    resolve(path).ancestors().find_map(device) == device("/".as_ref())
}

/// The places at which `/etc/fstab` mounts a cluster.
pub fn of_cluster(cluster: &str) -> Vec<PathBuf> {
    let is_it = |source: &str| source.trim_start_matches("cairn://").trim_end_matches('/') == cluster;
    let text = read(FSTAB);
    let found = entries(&text).filter(|(source, _, kind)| *kind == "fuse.cairn" && is_it(source));
    found.map(|(_, place, _)| place.components().collect()).collect()
}

/// An absolute path in which the part that exists has no links.
pub fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let real = |part: &Path| Some(part.canonicalize().ok()?.join(path.strip_prefix(part).ok()?));
    path.ancestors().find_map(real).unwrap_or_else(|| path.clone()).components().collect()
}

/// The innermost declared mount point above a path, unless it or something below it is mounted.
fn missing_mount<'a>(path: &'a Path, is_declared: impl Fn(&Path) -> bool, mounted: &[PathBuf]) -> Option<&'a Path> {
    let unmounted = |place: &&Path| place.parent().is_some() && !mounted.iter().any(|it| it == place);
    path.ancestors().take_while(unmounted).find(|place| is_declared(place))
}

fn read(path: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// The source, the place and the type in each line of fstab(5).
fn entries(text: &str) -> impl Iterator<Item = (&str, PathBuf, &str)> {
    text.lines().filter(|line| !line.trim_start().starts_with('#')).filter_map(|line| {
        let mut fields = line.split_whitespace();
        let source = fields.next()?;
        let place = fields.next().filter(|place| place.starts_with('/'))?;
        let mut pieces = place.split('\\');
        let mut bytes = pieces.next()?.as_bytes().to_vec();
        for (digits, rest) in pieces.filter_map(|piece| piece.split_at_checked(3)) {
            bytes.extend(u8::from_str_radix(digits, 8).into_iter().chain(rest.bytes()));
        }
        Some((source, OsString::from_vec(bytes).into(), fields.next().unwrap_or_default()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_with_nothing_on_it_is_found_from_any_path_below_it() {
        let fstab = "# /dev/sdx /srv ext4\nUUID=1 / ext4\nUUID=2 /srv/disk\\0401/ ext4 nofail\nUUID=3\t/data xfs\n\
                     /swap none swap\nUUID=4 /old xfs\n";
        let listed: Vec<PathBuf> = entries(fstab).map(|(_, place, _)| place).collect();
        let mounted = ["/", "/data", "/old/new"].map(PathBuf::from);
        for (path, missing) in [
            ("/srv/disk 1", Some("/srv/disk 1")),
            ("/srv/disk 1/a/cs", Some("/srv/disk 1")),
            ("/srv/disk", None),
            ("/data/cs", None),
            ("/old/cs", Some("/old")),
            ("/old/new/cs", None),
        ] {
            let found = missing_mount(path.as_ref(), |place| listed.iter().any(|it| it == place), &mounted);
            assert_eq!(found, missing.map(Path::new), "{path}");
        }
    }
}
