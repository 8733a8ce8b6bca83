//! The libraries that a release build links into the executable.

use super::output;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

#[derive(Debug)]
pub struct Library {
    /// The name of the crate, as in the paths of its symbols.
    pub name: String,
    pub path: PathBuf,
    /// It is one of Cairn's crates.
    pub is_member: bool,
}

/// A library as Cargo reports it.
struct Artifact {
    library: Library,
    is_optimized: bool,
}

/// Builds the release of `checkout` unless it is up to date. `root` is the checkout of this task.
pub fn build(root: &Path, checkout: &Path) -> Result<Vec<Library>, String> {
    let is_other = checkout.canonicalize().ok() != root.canonicalize().ok();
    let cargo = |arguments: &[&str]| {
        let mut cargo = Command::new("cargo");
        crate::steps::remove_package_variables(&mut cargo);
        // In a shared directory, Cargo would take the libraries of one checkout for those of the other.
        if is_other {
            cargo.env("CARGO_TARGET_DIR", "target");
        }
        output(cargo.args(arguments).arg("--locked").current_dir(checkout))
    };
    let tree = cargo(&["tree", "--edges=normal,no-proc-macro", "--prefix=none", "--color=never"])?;
    let messages = cargo(&["build", "--release", "--message-format=json-render-diagnostics"])?;
    linked(&tree, &messages)
}

/// One library for each package of `tree` but the first, which is the executable. Cargo's `messages` also name those
/// that only build scripts and macros use.
fn linked(tree: &str, messages: &str) -> Result<Vec<Library>, String> {
    let mut packages: BTreeMap<String, Vec<Artifact>> = BTreeMap::new();
    for line in tree.lines().skip(1) {
        let name_and_version: Vec<&str> = line.split(' ').take(2).collect();
        packages.insert(name_and_version.join(" "), Vec::new());
    }
    for line in messages.lines() {
        let message = serde_json::from_str(line).map_err(|error| format!("read a message of Cargo: {error}"))?;
        if let Some((package, artifact)) = parse_artifact(&message)
            && let Some(artifacts) = packages.get_mut(&package)
        {
            artifacts.push(artifact);
        }
    }
    let mut libraries = Vec::new();
    for (package, artifacts) in packages {
        // A package that is also used at build time may be compiled for that a second time. That copy is optimized only
        // if the profile names the package. Then the messages do not tell them apart, so the larger one counts.
        let size = |artifact: &Artifact| std::fs::metadata(&artifact.library.path).map_or(0, |file| file.len());
        let linked = artifacts.into_iter().max_by_key(|artifact| (artifact.is_optimized, size(artifact)));
        libraries.push(linked.ok_or_else(|| format!("Cargo's messages show no library of {package}"))?.library);
    }
    Ok(libraries)
}

/// The rlib that a message reports, with its package as `cargo tree` prints it.
fn parse_artifact(message: &Value) -> Option<(String, Artifact)> {
    let mut files = message["filenames"].as_array()?.iter().filter_map(Value::as_str);
    let path = files.find(|file| file.ends_with(".rlib"))?;
    let id = message["package_id"].as_str()?;
    let (source, fragment) = id.rsplit_once('#')?;
    let package = match fragment.split_once('@') {
        Some((name, version)) => format!("{name} v{version}"),
        // The ID omits a name that equals the last part of the source.
        None => format!("{} v{fragment}", source.rsplit('/').next()?),
    };
    let name = message["target"]["name"].as_str()?.replace('-', "_");
    let library = Library { name, path: path.into(), is_member: source.starts_with("path+") };
    Some((package, Artifact { library, is_optimized: message["profile"]["opt_level"] != "0" }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const TREE: &str =
        "cairn v0.4.0 (/c/bins/cairn)\ncairn-cs v0.4.0 (/c/cs)\nlog v1.0.0\nidna v1.1.0\nlog v1.0.0 (*)\n";

    fn message(id: &str, name: &str, level: &str) -> String {
        let files = [format!("{name}-{level}.rmeta"), format!("{name}-{level}.rlib")];
        json!({"package_id": id, "target": {"name": name}, "profile": {"opt_level": level}, "filenames": files})
            .to_string()
    }

    fn messages() -> Vec<String> {
        vec![
            message("path+file:///c/cs#cairn-cs@0.4.0", "cairn_cs", "2"),
            message("registry+index#log@1.0.0", "log", "0"),
            message("registry+index#log@1.0.0", "log", "z"),
            message("registry+index#log@0.9.0", "log", "0"),
            message("registry+index#syn@2.0.0", "syn", "0"),
            json!({"reason": "build-finished", "success": true}).to_string(),
            message("git+file:///idna#1.1.0", "idna", "0"),
        ]
    }

    #[test]
    fn libraries_for_build_scripts_and_macros_are_left_out() {
        let libraries = linked(TREE, &messages().join("\n")).unwrap();
        let found: Vec<_> = libraries.iter().map(|it| (it.path.to_str().unwrap(), it.is_member)).collect();
        assert_eq!(found, [("cairn_cs-2.rlib", true), ("idna-0.rlib", false), ("log-z.rlib", false)]);
    }

    #[test]
    fn a_library_that_is_missing_is_an_error() {
        let mut messages = messages();
        messages.pop();
        assert!(linked(TREE, &messages.join("\n")).unwrap_err().contains("idna v1.1.0"));
    }

    #[test]
    fn of_two_optimized_copies_the_larger_counts() {
        let dir = tempfile::tempdir().unwrap();
        let copies = [("small", 1), ("large", 3), ("middle", 2)].map(|(name, size)| {
            let stem = dir.path().join(name);
            std::fs::write(stem.with_extension("rlib"), vec![0; size]).unwrap();
            message("registry+index#log@1.0.0", "log", "z").replace("log-z", stem.to_str().unwrap())
        });
        let libraries = linked("cairn v0.4.0\nlog v1.0.0\n", &copies.join("\n")).unwrap();
        assert_eq!(Vec::from_iter(libraries.iter().map(|it| &it.path)), [&dir.path().join("large.rlib")]);
    }
}
