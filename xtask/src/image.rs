//! `cargo xtask image`: builds the container image without a container engine.
//!
//! It runs quickstart by default, and the Helm chart runs the CSI driver from it.
//! The image has `cairn`, this machine's file system tools and their libraries. The archive is an OCI image layout that
//! also has Docker's `manifest.json`, so containerd, Podman, Docker and skopeo read it.

use crate::package::{
    Result, build_release, create_dir, failed, install, install_stripped, output, tar, target_dir, version_of, write,
};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

const USAGE: &str = "usage: cargo xtask image [--tag NAME:TAG] [--binary FILE] [--add PROGRAM]... [--out FILE]
  --tag NAME:TAG  the name of the image; localhost/cairn:VERSION by default
  --binary FILE   use this executable instead of building the release profile
  --add PROGRAM   also put this program into /usr/bin, such as a debugger
  --out FILE      the archive; TARGET/image/cairn-VERSION.tar by default";

/// What the node plug-in, a mount, a storage pod and the file `env` of quickstart run, and the Debian package of each.
const TOOLS: [(&str, &str); 12] = [
    ("sh", "dash"),
    ("cat", "coreutils"),
    ("timeout", "coreutils"),
    ("tar", "tar"),
    ("gzip", "gzip"),
    ("blkid", "util-linux"),
    ("mount", "mount"),
    ("e2fsck", "e2fsprogs"),
    ("mkfs.ext4", "e2fsprogs"),
    ("resize2fs", "e2fsprogs"),
    ("mkfs.xfs", "xfsprogs"),
    ("xfs_growfs", "xfsprogs"),
];
const PROCESS: &str = concat!(
    r#""config":{"Entrypoint":["/usr/bin/cairn"],"Cmd":["quickstart","--dir","/data/cluster"],"#,
    r#""Env":["PATH=/usr/bin"]}"#
);
const NAME_SIZE_MAX: usize = 255;

#[derive(Default)]
struct Options {
    tag: Option<String>,
    binary: Option<PathBuf>,
    added: Vec<String>,
    out: Option<PathBuf>,
}

/// Builds the archive and prints its path.
pub fn run(root: &Path, arguments: &[String]) -> ExitCode {
    let mut options = Options::default();
    for option in arguments.chunks(2) {
        match option {
            [flag, tag] if flag == "--tag" => options.tag = Some(tag.clone()),
            [flag, path] if flag == "--binary" => options.binary = Some(path.into()),
            [flag, program] if flag == "--add" => options.added.push(program.clone()),
            [flag, path] if flag == "--out" => options.out = Some(path.into()),
            _ => {
                eprintln!("{USAGE}");
                return ExitCode::from(2);
            }
        }
    }
    match build(root, options) {
        Ok(archive) => {
            println!("{}", archive.display());
            ExitCode::SUCCESS
        }
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

/// Builds the archive `out` of an image with the default name.
pub(crate) fn build_from(root: &Path, binary: &Path, out: PathBuf) -> Result<()> {
    build(root, Options { binary: Some(binary.to_owned()), out: Some(out), ..Options::default() }).map(drop)
}

fn build(root: &Path, options: Options) -> Result<PathBuf> {
    let tag = options.tag.as_deref().map(full_name).transpose()?;
    let mut programs = Vec::new();
    for (tool, package) in TOOLS {
        programs.push(find(tool).ok_or_else(|| format!("{tool} is not installed; the package {package} has it"))?);
    }
    // Its package starts a daemon, which a machine that only tests should not need.
    match find("smartctl") {
        Some(smartctl) => programs.push(smartctl),
        None => eprintln!("warning: smartmontools is not installed, so this image cannot watch the health of drives"),
    }
    for program in &options.added {
        programs.push(find(program).ok_or_else(|| format!("the program {program} was not found"))?);
    }
    let binary = options.binary.map_or_else(|| build_release(root), Ok)?;
    let version = version_of(&binary)?;
    let tag = tag.unwrap_or_else(|| format!("localhost/cairn:{version}"));
    let out = options.out.unwrap_or_else(|| target_dir().join(format!("image/cairn-{version}.tar")));
    let work = out.with_file_name(format!(".cairn-image-{}", std::process::id()));
    let built = stage(root, &binary, &programs, &work.join("root")).and_then(|()| pack(&work, &tag, &out));
    let _ = fs::remove_dir_all(&work);
    built.map(|()| out)
}

/// The name as the kubelet asks for it. It takes one without a registry for one of Docker Hub.
fn full_name(tag: &str) -> Result<String> {
    let is_of = |text: &str, more: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || more.contains(c));
    let is_valid = |(name, version): &(&str, &str)| {
        let is_name = is_of(name, "._-/:") && !name.split('/').any(str::is_empty) && *name == name.to_lowercase();
        is_name && !version.is_empty() && is_of(version, "._-") && tag.len() <= NAME_SIZE_MAX
    };
    let invalid = || format!("{tag:?} is not NAME:TAG with a name in lowercase, as in registry.example/cairn:0.3.0");
    let (name, _) = tag.rsplit_once(':').filter(is_valid).ok_or_else(invalid)?;
    Ok(match name.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => tag.to_owned(),
        Some(_) => format!("docker.io/{tag}"),
        None => format!("docker.io/library/{tag}"),
    })
}

fn find(program: &str) -> Option<PathBuf> {
    if program.contains('/') {
        return Some(PathBuf::from(program)).filter(|path| path.is_file());
    }
    let dirs = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"].map(PathBuf::from).into_iter();
    let path = std::env::var_os("PATH").unwrap_or_default();
    dirs.chain(std::env::split_paths(&path)).map(|dir| dir.join(program)).find(|path| path.is_file())
}

/// The shared libraries of a program, with its loader. A static program or a script has none.
fn libraries(program: &Path) -> Result<Vec<PathBuf>> {
    let listed = Command::new("ldd").arg(program).output().map_err(|error| format!("cannot run ldd: {error}"))?;
    let text = String::from_utf8_lossy(&listed.stdout);
    if let Some(line) = text.lines().find(|line| line.contains("not found")) {
        return Err(format!("{} lacks a library: {}", program.display(), line.trim()));
    }
    Ok(text.split_whitespace().filter(|word| word.starts_with('/')).map(PathBuf::from).collect())
}

fn stage(root: &Path, binary: &Path, programs: &[PathBuf], tree: &Path) -> Result<()> {
    let inside = |path: &Path| tree.join(path.strip_prefix("/").unwrap_or(path));
    install_stripped(binary, &tree.join("usr/bin/cairn"), &tree.with_file_name("cairn.debug"))?;
    let mut shared = BTreeSet::from_iter(libraries(binary)?);
    for program in programs {
        install(program, &tree.join("usr/bin").join(program.file_name().expect("it is a file")), 0o755)?;
        shared.extend(libraries(program)?);
    }
    shared.iter().try_for_each(|library| install(library, &inside(library), 0o755))?;
    // It has the features of a new ext4.
    let settings = Some(PathBuf::from("/etc/mke2fs.conf")).into_iter();
    let packages = packages_of(programs.iter().chain(&shared));
    if !packages.is_empty() {
        let mut query = Command::new("dpkg-query");
        query.args(["--show", "--showformat=${Package}: ${source:Package}=${source:Version}\n"]);
        write(&tree.join("usr/share/doc/cairn/sources"), &(output(query.args(&packages))? + "\n"))?;
    }
    let notices = packages.iter().map(|package| PathBuf::from(format!("/usr/share/doc/{package}/copyright")));
    for file in settings.chain(notices).filter(|file| file.exists()) {
        install(&file, &inside(&file), 0o644)?;
    }
    install(&root.join("LICENSE"), &tree.join("usr/share/doc/cairn/copyright"), 0o644)?;
    write(&tree.join("etc/passwd"), "root:x:0:0:root:/:/usr/bin/false\n")?;
    write(&tree.join("etc/group"), "root:x:0:\n")?;
    ["data", "etc/cairn", "run", "tmp", "var"].iter().try_for_each(|dir| create_dir(&tree.join(dir)))?;
    // e2fsck and resize2fs find out from it whether a device is mounted.
    std::os::unix::fs::symlink("../proc/self/mounts", tree.join("etc/mtab")).map_err(failed("fill", tree))?;
    std::os::unix::fs::symlink("usr/bin", tree.join("bin")).map_err(failed("fill", tree))
}

/// The Debian packages that `files` are from. Other systems yield none.
fn packages_of<'a>(files: impl Iterator<Item = &'a PathBuf>) -> BTreeSet<String> {
    // A package may list a file with or without `/usr`.
    let plain = files.map(|file| file.strip_prefix("/usr").map_or(file.clone(), |rest| Path::new("/").join(rest)));
    let spellings = plain.flat_map(|file| [format!("/usr{}", file.display()), file.display().to_string()]);
    let found = Command::new("dpkg-query").arg("--search").args(spellings).output().map(|it| it.stdout);
    let text = String::from_utf8_lossy(&found.unwrap_or_default()).into_owned();
    let packages = text.lines().filter_map(|line| line.split(':').next());
    // The lines about diversions begin with several words.
    packages.filter(|package| !package.contains(' ')).map(str::to_owned).collect()
}

/// Moves a file into the layout. Returns its digest, and the fields of its descriptor.
fn add_blob(layout: &Path, file: &Path, kind: &str) -> Result<(String, String)> {
    let content = fs::File::open(file).map_err(failed("read", file))?;
    let size = content.metadata().map_err(failed("read", file))?.len();
    let digest: String = output(Command::new("sha256sum").stdin(content))?.chars().take(64).collect();
    create_dir(&layout.join("blobs/sha256"))?;
    fs::rename(file, layout.join("blobs/sha256").join(&digest)).map_err(failed("move", file))?;
    let fields = format!(r#""mediaType":"application/vnd.oci.image.{kind}","digest":"sha256:{digest}","size":{size}"#);
    Ok((digest, fields))
}

fn pack(work: &Path, tag: &str, out: &Path) -> Result<()> {
    let layout = work.join("layout");
    let blob = work.join("blob");
    let add_json = |kind: &str, text: String| write(&blob, &text).and_then(|()| add_blob(&layout, &blob, kind));
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    tar(&work.join("root"), &blob)?;
    let (layer, layer_fields) = add_blob(&layout, &blob, "layer.v1.tar")?;
    let rootfs = format!(r#""rootfs":{{"type":"layers","diff_ids":["sha256:{layer}"]}}"#);
    let (config, config_fields) =
        add_json("config.v1+json", format!(r#"{{"architecture":"{architecture}","os":"linux",{PROCESS},{rootfs}}}"#))?;
    let head = r#""schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json""#;
    let (_, manifest_fields) = add_json(
        "manifest.v1+json",
        format!(r#"{{{head},"config":{{{config_fields}}},"layers":[{{{layer_fields}}}]}}"#),
    )?;
    let names = format!(r#""io.containerd.image.name":"{tag}","org.opencontainers.image.ref.name":"{tag}""#);
    let index = format!(r#"{{"schemaVersion":2,"manifests":[{{{manifest_fields},"annotations":{{{names}}}}}]}}"#);
    write(&layout.join("index.json"), &index)?;
    write(&layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
    let docker =
        format!(r#"[{{"Config":"blobs/sha256/{config}","RepoTags":["{tag}"],"Layers":["blobs/sha256/{layer}"]}}]"#);
    write(&layout.join("manifest.json"), &docker)?;
    tar(&layout, &blob)?;
    fs::rename(&blob, out).map_err(failed("create", out))
}

#[cfg(test)]
mod tests {
    use super::full_name;

    #[test]
    fn a_name_is_completed_as_the_kubelet_does_or_refused() {
        assert_eq!(full_name("cairn:0.3.0").unwrap(), "docker.io/library/cairn:0.3.0");
        assert_eq!(full_name("team/cairn:RC1").unwrap(), "docker.io/team/cairn:RC1");
        assert_eq!(full_name("registry.example:5000/cairn:1").unwrap(), "registry.example:5000/cairn:1");
        for bad in ["cairn", "cairn:", ":1", "Cairn:1", "registry.example:5000/cairn", "a//b:1", "a\"b:1"] {
            assert!(full_name(bad).is_err(), "{bad}");
        }
    }
}
