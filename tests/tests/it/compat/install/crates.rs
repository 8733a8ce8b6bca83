//! Every crate compiles from its package alone, with only the features that it asks for itself.
//!
//! `cargo package` would verify that too, but only for all crates at once, and it builds the dependencies again for
//! each set of features. These tests check a part of the crates each, and generate code once, for the executable.

use super::{cargo, workspace};
use cairn_tests::cluster::scratch;
use cairn_tests::process::{self, HANGS};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const DATA_PATH: [&str; 5] = ["crates/base", "crates/proto", "crates/server", "crates/volume", "crates/front"];
const SERVICES: &str = "crates/services";
const EXECUTABLE: &str = "cairn";

#[test]
#[ignore = "soak"]
fn the_packaged_crates_of_the_data_path_compile() {
    check_each(Member::is_on_data_path);
}

#[test]
#[ignore = "soak"]
fn the_packaged_crates_of_the_services_compile() {
    check_each(Member::is_service);
}

#[test]
#[ignore = "soak"]
fn the_other_packaged_crates_compile() {
    check_each(|member| !member.is_on_data_path() && !member.is_service() && member.name != EXECUTABLE);
}

#[test]
#[ignore = "soak"]
fn the_packaged_crates_build_an_executable_that_runs() {
    let scratch = scratch();
    let packages = Packages::unpack(scratch.path(), &members());
    packages.compile("build", EXECUTABLE);
    let mut cairn = Command::new(packages.target.join("debug").join(EXECUTABLE));
    let version = process::run(cairn.arg("--version"), HANGS).must_succeed("cairn --version");
    assert!(version.contains(env!("CARGO_PKG_VERSION")), "{version}");
}

fn check_each(is_selected: impl Fn(&Member) -> bool) {
    let members = members();
    let selected: Vec<&Member> = members.iter().filter(|member| is_selected(member)).collect();
    assert!(!selected.is_empty(), "no crate is selected");
    let scratch = scratch();
    let packages = Packages::unpack(scratch.path(), &members);
    for member in selected {
        packages.compile("check", &member.name);
    }
}

/// A package of the workspace.
struct Member {
    name: String,
    version: String,
    /// Relative to the workspace.
    manifest: PathBuf,
}

impl Member {
    fn is_on_data_path(&self) -> bool {
        DATA_PATH.iter().any(|group| self.manifest.starts_with(group))
    }

    fn is_service(&self) -> bool {
        self.manifest.starts_with(SERVICES)
    }
}

fn members() -> Vec<Member> {
    let mut metadata = cargo(&["metadata", "--no-deps", "--format-version=1"]);
    let metadata = process::run(&mut metadata, HANGS).must_succeed("cargo metadata");
    let metadata: serde_json::Value = serde_json::from_str(&metadata).expect("Cargo prints JSON");
    let root = metadata["workspace_root"].as_str().expect("the workspace has a root");
    let mut members = Vec::new();
    for package in metadata["packages"].as_array().expect("the workspace has packages") {
        let field = |name: &str| package[name].as_str().expect(name).to_owned();
        let manifest = Path::new(&field("manifest_path")).strip_prefix(root).expect("a member is inside").to_owned();
        members.push(Member { name: field("name"), version: field("version"), manifest });
    }
    members
}

/// The unpacked packages, as a workspace in which they stand in for those of the registry.
struct Packages {
    sources: PathBuf,
    target: PathBuf,
}

impl Packages {
    fn unpack(dir: &Path, members: &[Member]) -> Self {
        let sources = dir.join("sources");
        let target = dir.join("target");
        let mut package = cargo(&["package", "--workspace", "--locked", "--allow-dirty", "--no-verify"]);
        process::run(package.arg("--target-dir").arg(&target), HANGS).must_succeed("cargo package");
        fs::create_dir(&sources).expect("create a directory");
        let mut manifest = String::from("[workspace]\nresolver = \"3\"\nmembers = [\"cairn*\"]\n[patch.crates-io]\n");
        for Member { name, version, .. } in members {
            let archive = target.join(format!("package/{name}-{version}.crate"));
            process::run(Command::new("tar").arg("-xzf").arg(archive).current_dir(&sources), HANGS).must_succeed("tar");
            manifest += &format!("{name} = {{ path = \"{name}-{version}\" }}\n");
        }
        fs::write(sources.join("Cargo.toml"), manifest).expect("write the manifest");
        fs::copy(workspace().join("Cargo.lock"), sources.join("Cargo.lock")).expect("copy the lock file");
        Self { sources, target }
    }

    /// Selects one package, so that no other turns on features of its dependencies.
    fn compile(&self, subcommand: &str, name: &str) {
        let manifest = self.sources.join("Cargo.toml");
        let mut compile = cargo(&[subcommand, "--package", name]);
        compile.arg("--manifest-path").arg(&manifest).arg("--target-dir").arg(&self.target);
        // Packages have no profiles, and the default one would fill the disk.
        compile.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
        // Users do not have the compiler script of `cargo xtask`.
        compile.env_remove("RUSTC_WORKSPACE_WRAPPER");
        process::run(&mut compile, 5 * HANGS).must_succeed(&format!("cargo {subcommand} --package {name}"));

        let mut find = Command::new("find");
        find.arg(&self.sources).args(["-mindepth", "2", "-newer"]).arg(&manifest);
        let changed = process::run(&mut find, HANGS).must_succeed("find");
        assert_eq!(changed.trim(), "", "`cargo publish` refuses a build script that changes its package");
    }
}
