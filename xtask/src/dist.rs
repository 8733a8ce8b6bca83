//! `cargo xtask dist`: builds all files of a release from one executable, with their checksums.

use crate::package::{self, Result, create_dir, failed, install, output, write};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

const USAGE: &str = "usage: cargo xtask dist [--binary FILE] [--out DIR] [--tag TAG]
  --binary FILE  use this executable instead of building the release profile
  --out DIR      where the files go; TARGET/dist by default
  --tag TAG      fail unless this Git tag, such as v1.2.3, is the version";

/// The programs that the packages need, and the Debian package of each.
const TOOLS: [(&str, &str); 3] = [("objcopy", "binutils"), ("dpkg-shlibdeps", "dpkg-dev"), ("rpmbuild", "rpm")];
const CHART: &str = "integrations/kubernetes/chart";
/// The files of `integrations/proxmox`, each with the directory below which it is installed, and its mode.
const PLUGIN_FILES: [(&str, &str, u32); 11] = [
    ("PVE/Storage/Custom/CairnPlugin.pm", "usr/share/perl5", 0o644),
    ("Cairn/PVE/Guest.pm", "usr/share/perl5", 0o644),
    ("Cairn/PVE/Programs.pm", "usr/share/perl5", 0o644),
    ("Cairn/PVE/Record.pm", "usr/share/perl5", 0o644),
    ("Cairn/PVE/Recovery.pm", "usr/share/perl5", 0o644),
    ("Cairn/PVE/Site.pm", "usr/share/perl5", 0o644),
    ("cairn-pve", "usr/sbin", 0o755),
    ("failover", "usr/share/cairn-pve", 0o755),
    ("stop-server", "usr/share/cairn-pve", 0o755),
    ("systemd/system/cairn-pve-save.service", "usr/lib", 0o644),
    ("systemd/system/cairn-pve-save.timer", "usr/lib", 0o644),
];
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Builds the files and prints their paths.
pub fn run(root: &Path, arguments: &[String]) -> ExitCode {
    let mut binary = None;
    let mut out = package::target_dir().join("dist");
    let mut tag = None;
    for option in arguments.chunks(2) {
        match option {
            [flag, path] if flag == "--binary" => binary = Some(PathBuf::from(path)),
            [flag, path] if flag == "--out" => out = PathBuf::from(path),
            [flag, name] if flag == "--tag" => tag = Some(name.as_str()),
            _ => {
                eprintln!("{USAGE}");
                return ExitCode::from(2);
            }
        }
    }
    crate::steps::verdict("dist", || {
        check_versions(root, tag)?;
        require_tools()?;
        let binary = binary.map_or_else(|| package::build_release(root), Ok)?;
        // A build that fails leaves no part of a release in `out`.
        let work = out.join(format!(".cairn-dist-{}", std::process::id()));
        let built = build(root, &binary, &work).and_then(|files| move_files(&files, &out));
        let _ = fs::remove_dir_all(&work);
        built
    })
}

fn check_versions(root: &Path, tag: Option<&str>) -> Result<()> {
    if let Some(tag) = tag
        && tag.strip_prefix('v').unwrap_or(tag) != VERSION
    {
        return Err(format!("the tag is {tag}, but Cargo.toml has the version {VERSION}"));
    }
    let path = root.join(CHART).join("Chart.yaml");
    let chart = fs::read_to_string(&path).map_err(failed("read", &path))?;
    if !chart.lines().any(|line| line.strip_prefix("version: ") == Some(VERSION)) {
        return Err(format!("{} does not have the version {VERSION}", path.display()));
    }
    Ok(())
}

fn require_tools() -> Result<()> {
    for (tool, package) in TOOLS {
        if Command::new(tool).arg("--version").output().is_err() {
            return Err(format!("{tool} is not installed; install the package {package}, or use `.ci/run dist`"));
        }
    }
    Ok(())
}

/// Returns the directory below `work` that has the files.
fn build(root: &Path, binary: &Path, work: &Path) -> Result<PathBuf> {
    let version = package::version_of(binary)?;
    if version != VERSION {
        return Err(format!("{} has the version {version}, but this tree has {VERSION}", binary.display()));
    }
    let files = work.join("files");
    for format in package::FORMATS.iter().chain([&package::TARBALL]) {
        package::package(root, format, binary, &files)?;
    }
    pack_proxmox_plugin(root, &work.join("plugin"), &files)?;
    pack_chart(root, &work.join("chart"), &files)?;
    let image = files.join(format!("cairn-image-{VERSION}-{}.tar", std::env::consts::ARCH));
    crate::image::build_from(root, binary, image)?;
    // Forges rename a file that has a tilde, and its checksum would then be skipped.
    for name in package::names_in(&files)? {
        let published = files.join(name.to_string_lossy().replace('~', "."));
        fs::rename(files.join(name), &published).map_err(failed("create", &published))?;
    }
    let sums = output(Command::new("sha256sum").args(package::names_in(&files)?).current_dir(&files))?;
    write(&files.join("SHA256SUMS"), &(sums + "\n"))?;
    Ok(files)
}

fn pack_proxmox_plugin(root: &Path, tree: &Path, out: &Path) -> Result<()> {
    for (file, dir, mode) in PLUGIN_FILES {
        install(&root.join("integrations/proxmox").join(file), &tree.join(dir).join(file), mode)?;
    }
    install(&root.join("LICENSE"), &tree.join("usr/share/doc/cairn-pve/copyright"), 0o644)?;
    // Proxmox VE reloads its daemons at this trigger.
    write(&tree.join("DEBIAN/triggers"), "activate-noawait pve-api-updates\n")?;
    let version = package::package_version(VERSION);
    let fields = format!("Version: {version}\nDepends: cairn (= {version}), libpve-storage-perl, libnbd-bin\n");
    package::build_deb(tree, &root.join("packaging/debian/pve.control"), &fields, out)
}

fn pack_chart(root: &Path, tree: &Path, out: &Path) -> Result<()> {
    create_dir(tree)?;
    output(Command::new("cp").arg("-R").arg(root.join(CHART)).arg(tree.join("cairn-csi")))?;
    package::tar(tree, &out.join(format!("cairn-csi-{VERSION}.tgz")))
}

fn move_files(from: &Path, to: &Path) -> Result<()> {
    for name in package::names_in(from)? {
        let file = to.join(&name);
        fs::rename(from.join(name), &file).map_err(failed("create", &file))?;
        println!("{}", file.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tag_and_the_chart_must_have_the_version_of_the_workspace() {
        assert_eq!(check_versions(&crate::root(), Some(&format!("v{VERSION}"))), Ok(()));
        assert!(check_versions(&crate::root(), Some("v0.0.1")).unwrap_err().contains("the tag is v0.0.1"));
    }
}
