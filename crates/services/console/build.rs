//! Builds `web/` with Node.js and lists the result for `include_bytes!`. It writes only below `OUT_DIR`.
//!
//! | Variable | Effect |
//! |---|---|
//! | `CAIRN_CONSOLE_DIST=DIR` | Embeds this prebuilt directory, an absolute path. Node.js is not needed. |
//! | `CAIRN_CONSOLE_REQUIRED=1` | Fails where the build would otherwise warn and leave the console out. |

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// What `npm ci` reads.
const MANIFESTS: [&str; 3] = ["package.json", "package-lock.json", ".npmrc"];
/// What `vite build` reads.
const SOURCES: [&str; 5] = ["index.html", "vite.config.js", "tsconfig.json", "public", "src"];
/// The oldest major version of Node.js that the build is tested with.
const NODE_MIN: u32 = 26;

fn main() {
    if let Err(error) = embed() {
        error.to_string().lines().for_each(|line| println!("cargo::error={line}"));
    }
}

fn embed() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
    let dist = match setting("CAIRN_CONSOLE_DIST") {
        Some(dir) => Some(prebuilt(Path::new(&dir))?),
        // Clippy makes no executable.
        None if setting("CLIPPY_ARGS").is_some() => None,
        None => build(&out)?,
    };
    let mut table = String::from("&[\n");
    if let Some(dist) = dist {
        for file in files(&dist)? {
            let name = file.strip_prefix(&dist).expect("the file is in the directory");
            writeln!(table, "    ({name:?}, include_bytes!({file:?})),").expect("a string takes any text");
        }
    }
    fs::write(out.join("files.rs"), table + "]\n")
}

fn setting(name: &str) -> Option<String> {
    println!("cargo::rerun-if-env-changed={name}");
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn prebuilt(dir: &Path) -> io::Result<PathBuf> {
    if !dir.is_absolute() || !dir.join("index.html").is_file() {
        let problem = format!("CAIRN_CONSOLE_DIST={} is not an absolute path with an index.html", dir.display());
        return Err(io::Error::other(problem));
    }
    println!("cargo::rerun-if-changed={}", dir.display());
    Ok(dir.to_owned())
}

/// Returns the built directory, or `None` if this machine cannot build it. An error in the sources fails the build.
fn build(out: &Path) -> io::Result<Option<PathBuf>> {
    let web = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").expect("Cargo sets it")).join("../../../web");
    // A packaged crate has no web/, and whatever is in that place is not ours to run.
    if !fs::read_to_string(web.join("package.json")).is_ok_and(|text| text.contains(r#""cairn-console""#)) {
        return left_out("this source tree has no web/. Build from the repository, or set CAIRN_CONSOLE_DIST");
    }
    for name in MANIFESTS.iter().chain(&SOURCES) {
        println!("cargo::rerun-if-changed={}", web.join(name).display());
    }
    let again = "then run `touch web/package.json` and build again";
    if node_version().is_none_or(|major| major < NODE_MIN) {
        return left_out(&format!("it needs Node.js {NODE_MIN} or later. Install Node.js and npm, {again}"));
    }
    let work = out.join("web");
    fs::create_dir_all(&work)?;
    if let Err(error) = install(&web, &work) {
        return left_out(&format!("{error}\nCorrect that, {again}"));
    }
    for name in SOURCES {
        copy(&web.join(name), &work.join(name))?;
    }
    run(Command::new("node").args(["node_modules/vite/bin/vite.js", "build"]).env_remove("NODE_ENV"), &work)?;
    Ok(Some(work.join("dist")))
}

fn left_out(why: &str) -> io::Result<Option<PathBuf>> {
    if setting("CAIRN_CONSOLE_REQUIRED").is_some() {
        return Err(io::Error::other(format!("the web console cannot be built: {why}")));
    }
    format!("building without the web console: {why}").lines().for_each(|line| println!("cargo::warning={line}"));
    Ok(None)
}

fn node_version() -> Option<u32> {
    let output = Command::new("node").arg("--version").output().ok()?;
    String::from_utf8_lossy(&output.stdout).strip_prefix('v')?.split('.').next()?.parse().ok()
}

/// Installs the packages that the build needs, unless this lock file is installed already.
fn install(web: &Path, work: &Path) -> io::Result<()> {
    for name in MANIFESTS {
        copy(&web.join(name), &work.join(name))?;
    }
    let lock = fs::read(web.join("package-lock.json"))?;
    let installed = work.join("node_modules/.installed");
    if fs::read(&installed).is_ok_and(|previous| previous == lock) {
        return Ok(());
    }
    let mut npm = Command::new("npm");
    npm.args(["ci", "--omit=dev", "--prefer-offline", "--fetch-retries=1", "--loglevel=error"]);
    if env::var_os("npm_config_cache").is_none() {
        npm.env("npm_config_cache", work.join("npm-cache"));
    }
    run(&mut npm, work)?;
    fs::write(installed, lock)
}

fn run(command: &mut Command, dir: &Path) -> io::Result<()> {
    let program = command.get_program().display().to_string();
    let output = command.current_dir(dir).output();
    let output = output.map_err(|error| io::Error::other(format!("{program} could not start: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{program} ended with {}:\n{}", output.status, said.trim_end())))
}

/// Replaces `to` with a writable copy of a file or a directory.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::write(to, fs::read(from)?);
    }
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        copy(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

/// The files below `dir`, sorted so that the executable is reproducible.
fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files(&path)?);
        } else {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}
