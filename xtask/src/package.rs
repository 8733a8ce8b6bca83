//! `cargo xtask package`: builds a Debian package and an RPM for the architecture and C library of this machine.

use crate::docs::packaged;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

const USAGE: &str = "usage: cargo xtask package [--format deb|rpm] [--binary FILE] [--out DIR]
  --format FORMAT  build only this package; by default, each whose tool (dpkg-deb, rpmbuild) is installed
  --binary FILE    package this executable instead of building the release profile
  --out DIR        where the packages go; TARGET/debian and TARGET/rpm by default";

const NEEDRESTART_FILE: &str = "etc/needrestart/conf.d/cairn.conf";
/// Where debuggers and backtraces look for the symbols of `/usr/bin/cairn`.
const SYMBOLS_FILE: &str = "usr/lib/debug/usr/bin/cairn.debug";

/// What differs between the kinds of package.
pub(crate) struct Format {
    name: &'static str,
    tool: &'static str,
    /// The default output directory, below the target directory.
    out: &'static str,
    license: &'static str,
    zsh_completion: &'static str,
    /// Returns the package. That of the symbols is put beside it.
    pack: fn(&Staged<'_>, &Path) -> Result<PathBuf>,
}

pub(crate) static FORMATS: [Format; 2] = [
    Format {
        name: "deb",
        tool: "dpkg-deb",
        out: "debian",
        license: "usr/share/doc/cairn/copyright",
        zsh_completion: "usr/share/zsh/vendor-completions/_cairn",
        pack: pack_deb,
    },
    Format {
        name: "rpm",
        tool: "rpmbuild",
        out: "rpm",
        license: "usr/share/licenses/cairn/LICENSE",
        zsh_completion: "usr/share/zsh/site-functions/_cairn",
        pack: pack_rpm,
    },
];

pub(crate) static TARBALL: Format = Format {
    name: "tar.gz",
    tool: "tar",
    out: "dist",
    license: "usr/LICENSE",
    zsh_completion: "usr/share/zsh/site-functions/_cairn",
    pack: pack_tarball,
};

/// The files of a package, in their places below `tree`.
struct Staged<'a> {
    root: &'a Path,
    work: &'a Path,
    tree: PathBuf,
    /// The same for the package of the symbols.
    symbols: PathBuf,
    version: String,
}

pub(crate) type Result<T> = std::result::Result<T, String>;

/// Builds the packages and prints their paths.
pub fn run(root: &Path, arguments: &[String]) -> ExitCode {
    let mut binary = None;
    let mut out = None;
    let mut only = None;
    for option in arguments.chunks(2) {
        match option {
            [flag, path] if flag == "--binary" => binary = Some(PathBuf::from(path)),
            [flag, path] if flag == "--out" => out = Some(PathBuf::from(path)),
            [flag, name] if flag == "--format" && FORMATS.iter().any(|format| format.name == name) => {
                only = Some(name.as_str());
            }
            _ => {
                eprintln!("{USAGE}");
                return ExitCode::from(2);
            }
        }
    }
    match package_all(root, only, binary, out.as_deref()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

fn package_all(root: &Path, only: Option<&str>, binary: Option<PathBuf>, out: Option<&Path>) -> Result<()> {
    let wanted = FORMATS.iter().filter(|format| only.is_none_or(|name| name == format.name));
    let (formats, skipped): (Vec<&Format>, Vec<&Format>) =
        wanted.partition(|format| Command::new(format.tool).arg("--version").output().is_ok());
    for format in skipped {
        eprintln!("no .{} is built, because {} is not installed", format.name, format.tool);
    }
    if formats.is_empty() {
        return Err("no package was built".to_owned());
    }
    let binary = binary.map_or_else(|| build_release(root), Ok)?;
    for format in formats {
        let out = out.map_or_else(|| target_dir().join(format.out), Path::to_owned);
        println!("{}", package(root, format, &binary, &out)?.display());
    }
    Ok(())
}

pub(crate) fn target_dir() -> PathBuf {
    let xtask = std::env::current_exe().expect("xtask knows its executable");
    xtask.ancestors().nth(2).expect("xtask is in TARGET/PROFILE").to_owned()
}

pub(crate) fn build_release(root: &Path) -> Result<PathBuf> {
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--release", "--locked", "--package", "cairn"]).env("CAIRN_CONSOLE_REQUIRED", "1");
    crate::steps::remove_package_variables(&mut cargo);
    output(cargo.current_dir(root))?;
    Ok(target_dir().join("release/cairn"))
}

pub(crate) fn package(root: &Path, format: &Format, binary: &Path, out: &Path) -> Result<PathBuf> {
    let out = std::path::absolute(out).map_err(failed("resolve", out))?;
    let work = out.join(format!(".cairn-package-{}", std::process::id()));
    let built = stage(root, format, binary, &work).and_then(|staged| (format.pack)(&staged, &out));
    let _ = fs::remove_dir_all(&work);
    built
}

fn stage<'a>(root: &'a Path, format: &Format, binary: &Path, work: &'a Path) -> Result<Staged<'a>> {
    let tree = work.join("debian/cairn");
    let cairn = tree.join("usr/bin/cairn");
    let symbols = work.join("symbols");
    install_stripped(binary, &cairn, &symbols.join(SYMBOLS_FILE))?;
    let version = package_version(&version_of(binary)?);
    install_files(root, &tree)?;
    install(&root.join("LICENSE"), &tree.join(format.license), 0o644)?;
    install_help(format, &cairn, &tree)?;
    Ok(Staged { root, work, tree, symbols, version })
}

/// Installs an executable without its symbols. They go to the file `symbols`, which the executable then names.
pub(crate) fn install_stripped(binary: &Path, to: &Path, symbols: &Path) -> Result<()> {
    install(binary, symbols, 0o644)?;
    output(Command::new("objcopy").arg("--only-keep-debug").arg(symbols))?;
    install(binary, to, 0o755)?;
    output(Command::new("objcopy").args(["--strip-all", "--add-gnu-debuglink"]).arg(symbols).arg(to)).map(drop)
}

pub(crate) fn version_of(binary: &Path) -> Result<String> {
    let program = std::path::absolute(binary).map_err(failed("resolve", binary))?;
    let reported = output(Command::new(program).arg("--version"))?;
    reported.strip_prefix("cairn ").map(str::to_owned).ok_or_else(|| format!("{} is not cairn", binary.display()))
}

/// dpkg and RPM sort a pre-release before its release only with a tilde.
pub(crate) fn package_version(version: &str) -> String {
    version.replace('-', "~")
}

/// The builder's umask must not show in the package.
fn reset_modes(tree: &Path) -> Result<()> {
    output(Command::new("chmod").args(["-R", "u=rwX,go=rX,a-s"]).arg(tree)).map(drop)
}

fn pack_deb(Staged { root, work, tree, symbols, version }: &Staged<'_>, out: &Path) -> Result<PathBuf> {
    let architecture = output(Command::new("dpkg").arg("--print-architecture"))?;
    let depends = libraries(work, &tree.join("usr/bin/cairn"))?;
    let templates = root.join("packaging/debian");
    write(&tree.join("DEBIAN/conffiles"), &format!("/{NEEDRESTART_FILE}\n"))?;
    for script in ["postinst", "prerm", "postrm"] {
        install(&templates.join(script), &tree.join("DEBIAN").join(script), 0o755)?;
    }
    let fields = format!("Version: {version}\nArchitecture: {architecture}\n");
    build_deb(symbols, &templates.join("dbgsym.control"), &format!("{fields}Depends: cairn (= {version})\n"), out)?;
    build_deb(tree, &templates.join("control"), &format!("{fields}Depends: {depends}\n"), out)?;
    Ok(out.join(format!("cairn_{version}_{architecture}.deb")))
}

/// The archive of the symbols unpacks over the other, and puts them beside the executable.
fn pack_tarball(Staged { root, work, tree, symbols, version }: &Staged<'_>, out: &Path) -> Result<PathBuf> {
    let name = format!("cairn-{version}-linux-{}", std::env::consts::ARCH);
    let top = work.join("tarball").join(&name);
    create_dir(&top)?;
    fs::rename(tree.join("usr"), &top).map_err(failed("create", &top))?;
    install(&tree.join(NEEDRESTART_FILE), &top.join(NEEDRESTART_FILE), 0o644)?;
    write(&top.join("INSTALL.md"), &packaged::installation_page(root, Path::new("share/doc/cairn"))?)?;
    let archive = out.join(format!("{name}.tar.gz"));
    tar(&work.join("tarball"), &archive)?;
    let debug = work.join("debug");
    install(&symbols.join(SYMBOLS_FILE), &debug.join(&name).join("bin/cairn.debug"), 0o644)?;
    tar(&debug, &out.join(format!("{name}-symbols.tar.gz")))?;
    Ok(archive)
}

/// rpmbuild finds the shared libraries that the executable needs by itself.
fn pack_rpm(Staged { root, work, tree, symbols, version }: &Staged<'_>, out: &Path) -> Result<PathBuf> {
    install(&symbols.join(SYMBOLS_FILE), &tree.join(SYMBOLS_FILE), 0o644)?;
    reset_modes(tree)?;
    let architecture = output(Command::new("rpmbuild").args(["--eval", "%{_target_cpu}"]))?;
    let ending = format!("{version}-1.{architecture}.rpm");
    let database = work.join("database");
    let mut rpmbuild = Command::new("rpmbuild");
    for (key, value) in [("_topdir", *work), ("_rpmdir", out), ("_dbpath", &database), ("cairn_tree", tree)] {
        rpmbuild.arg("--define").arg(format!("{key} {}", value.display()));
    }
    rpmbuild.arg("--define").arg(format!("cairn_scripts {}", root.join("packaging/debian").display()));
    rpmbuild.args(["--define", &format!("cairn_version {version}")]);
    rpmbuild.args(["--define", &format!("_rpmfilename %%{{NAME}}-{ending}")]);
    output(rpmbuild.args(["-bb", "--quiet"]).arg(root.join("packaging/rpm/cairn.spec")))?;
    Ok(out.join(format!("cairn-{ending}")))
}

/// The units, the mount helper, the docs, the files for monitoring, and the directories that the units expect.
fn install_files(root: &Path, tree: &Path) -> Result<()> {
    for dir in ["etc/cairn", "var/lib/cairn", "usr/sbin", "usr/lib/systemd", "usr/share/doc/cairn"] {
        create_dir(&tree.join(dir))?;
    }
    let units = tree.join("usr/lib/systemd/system");
    output(Command::new("cp").arg("-R").arg(root.join("packaging/systemd")).arg(units))?;
    packaged::install(root, &tree.join("usr/share/doc/cairn"))?;
    install(&root.join("packaging/needrestart/cairn.conf"), &tree.join(NEEDRESTART_FILE), 0o644)?;
    let rules = tree.join("usr/lib/udev/rules.d/61-cairn-guest.rules");
    install(&root.join("packaging/udev/61-cairn-guest.rules"), &rules, 0o644)?;
    install(&root.join("packaging/lvm/add-lvm-filter"), &tree.join("usr/share/cairn/add-lvm-filter"), 0o755)?;
    let helpers = ["mount.fuse", "mount.fuseblk", "umount.fuse", "umount.fuseblk"]
        .map(|name| tree.join(format!("usr/sbin/{name}.cairn")));
    helpers.iter().try_for_each(|helper| symlink("../bin/cairn", helper).map_err(failed("create", helper)))
}

/// Man pages and completion scripts, as the packaged executable generates them.
fn install_help(format: &Format, cairn: &Path, tree: &Path) -> Result<()> {
    let pages = tree.join("usr/share/man/man1");
    output(Command::new(cairn).arg("man-pages").arg(&pages))?;
    output(Command::new("gzip").args(["-9", "--no-name", "--recursive"]).arg(&pages))?;
    for (shell, path) in [
        ("bash", "usr/share/bash-completion/completions/cairn"),
        ("zsh", format.zsh_completion),
        ("fish", "usr/share/fish/vendor_completions.d/cairn.fish"),
    ] {
        write(&tree.join(path), &(output(Command::new(cairn).args(["completions", shell]))? + "\n"))?;
    }
    Ok(())
}

/// The packages of the shared libraries that the executable needs.
fn libraries(work: &Path, cairn: &Path) -> Result<String> {
    // dpkg-shlibdeps runs only in something that looks like a source package.
    write(&work.join("debian/control"), "")?;
    create_dir(&work.join("debian/cairn/DEBIAN"))?;
    let line = output(Command::new("dpkg-shlibdeps").arg("-O").arg(cairn).current_dir(work))?;
    line.strip_prefix("shlibs:Depends=").map(str::to_owned).ok_or_else(|| format!("dpkg-shlibdeps said {line:?}"))
}

/// Makes a package of `tree` in the directory `out`. Its control file is `template` with `fields` added.
pub(crate) fn build_deb(tree: &Path, template: &Path, fields: &str, out: &Path) -> Result<()> {
    let mut md5sum = Command::new("find");
    let sums = output(md5sum.args(["usr", "-type", "f", "-exec", "md5sum", "{}", "+"]).current_dir(tree))?;
    write(&tree.join("DEBIAN/md5sums"), &(sums + "\n"))?;
    let usage = output(Command::new("du").args(["-sk", "--apparent-size", "usr"]).current_dir(tree))?;
    let size_kib = usage.split('\t').next().unwrap_or_default();
    let control = fs::read_to_string(template).map_err(failed("read", template))?;
    write(&tree.join("DEBIAN/control"), &format!("{control}{fields}Installed-Size: {size_kib}\n"))?;
    reset_modes(tree)?;
    output(Command::new("dpkg-deb").args(["--root-owner-group", "--build"]).arg(tree).arg(out)).map(drop)
}

/// Archives the content of a directory, compressed if the name says so. The same files give the same bytes.
pub(crate) fn tar(dir: &Path, archive: &Path) -> Result<()> {
    reset_modes(dir)?;
    let mut tar = Command::new("tar");
    tar.args(["--create", "--auto-compress", "--force-local", "--sort=name"]);
    tar.args(["--mtime=@0", "--owner=0", "--group=0", "--numeric-owner"]);
    output(tar.arg("--file").arg(archive).arg("--directory").arg(dir).args(names_in(dir)?)).map(drop)
}

pub(crate) fn names_in(dir: &Path) -> Result<BTreeSet<OsString>> {
    let entries = fs::read_dir(dir).map_err(failed("list", dir))?;
    entries.map(|entry| Ok(entry.map_err(failed("list", dir))?.file_name())).collect()
}

/// Runs a command, which must succeed, and returns its standard output without the final newline.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let done = command.stderr(Stdio::inherit()).output();
    let done = done.map_err(|error| format!("cannot run {}: {error}", command.get_program().display()))?;
    if !done.status.success() {
        return Err(format!("{command:?} ended with {}", done.status));
    }
    Ok(String::from_utf8_lossy(&done.stdout).trim_end().to_owned())
}

pub(crate) fn failed<'a>(action: &'a str, path: &'a Path) -> impl Fn(std::io::Error) -> String + 'a {
    move |error| format!("{action} {}: {error}", path.display())
}

pub(crate) fn create_dir(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).map_err(failed("create", dir))
}

pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    create_dir(path.parent().expect("a file is in a directory"))?;
    fs::write(path, text).map_err(failed("write", path))
}

pub(crate) fn install(from: &Path, to: &Path, mode: u32) -> Result<()> {
    create_dir(to.parent().expect("a file is in a directory"))?;
    fs::copy(from, to).map_err(failed("copy", from))?;
    fs::set_permissions(to, Permissions::from_mode(mode)).map_err(failed("change the mode of", to))
}
