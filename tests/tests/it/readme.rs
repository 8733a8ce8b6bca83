//! The README's first command, its example and the guide's tutorials, as a newcomer types them.

mod tutorial;

use crate::needs_fuse;
use cairn_tests::cluster::{scratch, whole_quickstart};
use cairn_tests::process::{self, HANGS, try_poll};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const SLOW_BUILD: &str = "note: this build is not optimized";
const NO_CONSOLE: &str = "The web console is missing from this build";
const LAST_LINE: &str = "Ctrl-C stops everything";

pub fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The lines of the README's first code block in that language.
fn first_block(language: &str) -> Vec<String> {
    let readme = fs::read_to_string(workspace().join("README.md")).expect("read the README");
    let block = readme.lines().skip_while(|line| *line != format!("```{language}")).skip(1);
    block.take_while(|line| *line != "```").map(str::to_owned).collect()
}

/// The words of a text, without the ids and times that differ between clusters.
fn words_without_ids(text: &str) -> Vec<&str> {
    let is_id = |word: &str| word.starts_with("CL#") || (word.starts_with('(') && word.ends_with("):"));
    let is_time = |word: &str| word.starts_with("20") && word.contains('T') && word.contains('Z');
    text.split_whitespace().map(|word| if is_id(word) || is_time(word) { "ID" } else { word }).collect()
}

/// A command that runs in a terminal of its own until Ctrl-C.
struct Terminal {
    child: Child,
    said: String,
}

impl Terminal {
    /// Returns when the cluster is up.
    fn quickstart(command: &mut Command, log_path: &Path) -> Self {
        Self::start(command, log_path, |said| said.contains(LAST_LINE))
    }

    fn start(command: &mut Command, log_path: &Path, is_ready: impl Fn(&str) -> bool) -> Self {
        let log = File::create(log_path).expect("create the log");
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("duplicate")).stderr(log);
        process::die_with_test(command, libc::SIGTERM);
        let mut started = Self { child: command.spawn().expect("start the command"), said: String::new() };
        let ready = try_poll(HANGS, || {
            let status = started.child.try_wait().expect("wait");
            started.said = fs::read_to_string(log_path).expect("read the log");
            assert!(status.is_none(), "{command:?} has ended: {}", started.said);
            is_ready(&started.said).then_some(())
        });
        assert!(ready.is_some(), "{command:?} has not said what was expected: {}", started.said);
        started
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|status| status.is_none()) {
            process::signal(self.child.id(), libc::SIGINT);
            let _ = self.child.wait();
        }
    }
}

/// Types the example in a second terminal, in which only the `env` file can put `cairn` on the path.
fn check_example(dir: &Path, executable: &Path) {
    let mut script = String::new();
    let mut expected = String::new();
    for line in first_block("console") {
        match line.strip_prefix("$ ") {
            Some(command) => script += &format!("{command}\n"),
            None => expected += &format!("{line}\n"),
        }
    }
    script += "realpath \"$(command -v cairn)\"";
    expected += &fs::canonicalize(executable).expect("the executable exists").display().to_string();
    let mut shell = Command::new("sh");
    shell.args(["-ec", &script]).current_dir(dir).env("PATH", "/usr/bin:/bin");
    let printed = process::run(&mut shell, HANGS).must_succeed("the example");
    assert_eq!(words_without_ids(&printed), words_without_ids(&expected), "{printed}");
}

/// Removes a mount that a failed tutorial has left behind.
struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        process::unmount_lazily(&self.0);
    }
}

#[test]
fn the_example_and_the_tutorials_print_what_their_pages_show() {
    needs_fuse!();
    let scratch = scratch();
    let mut command = whole_quickstart(&scratch.path().join("cairn-quickstart"), "512M");
    let quickstart = Terminal::quickstart(&mut command, &scratch.path().join("log"));
    check_example(scratch.path(), &process::binary());
    tutorial::follow("quickstart.md", scratch.path());

    crate::needs!("qemu-io", "fusermount3", "aws", "curl");
    // The first tutorial ends with a restart.
    drop(quickstart);
    let _quickstart = Terminal::quickstart(&mut command, &scratch.path().join("log"));
    let _mounts = ["desk", "laptop"].map(|name| Mount(scratch.path().join(name)));
    for page in ["first-disk.md", "first-directory.md", "first-bucket.md", "customers.md"] {
        tutorial::follow(page, scratch.path());
    }
}

#[test]
#[ignore = "soak"]
fn the_first_command_runs_a_cluster_from_nothing_without_node() {
    needs_fuse!();
    let scratch = scratch();
    let checkout = scratch.path().join("checkout");
    let without_node = scratch.path().join("bin");
    for dir in [&checkout, &without_node] {
        fs::create_dir(dir).expect("create a directory");
    }
    let mut copy = Command::new("sh");
    copy.args(["-ec", r#"git -c 'safe.directory=*' ls-files -z | xargs -0 cp --parents -t "$0""#]).arg(&checkout);
    process::run(copy.current_dir(workspace()), HANGS).must_succeed("the copy of the sources");
    std::os::unix::fs::symlink("/bin/false", without_node.join("node")).expect("hide Node.js");
    let path = format!("{}:{}", without_node.display(), std::env::var("PATH").expect("PATH is set"));
    let typed = |line: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec {line}")]).current_dir(&checkout).env("PATH", &path);
        // Users have neither the compiler script nor the build directory of `cargo xtask`.
        shell.env_remove("RUSTC_WORKSPACE_WRAPPER").env_remove("CARGO_TARGET_DIR");
        shell
    };
    // The same build as that of `cargo run`, which takes longer than a wait may.
    process::run(&mut typed("cargo build --bin cairn"), 3 * HANGS).must_succeed("cargo build");

    let quickstart = Terminal::quickstart(&mut typed(&first_block("sh")[0]), &scratch.path().join("log"));
    for part in [SLOW_BUILD, NO_CONSOLE] {
        assert!(quickstart.said.contains(part), "{part} is missing: {}", quickstart.said);
    }
    let executable = checkout.join("target/debug/cairn");
    check_example(&checkout, &executable);
    let mut bench = typed("sh -ec '. cairn-quickstart/env; cairn bench --runtime 1 --size 64M'");
    let bench = process::run(&mut bench, HANGS);
    assert!(bench.code == 0 && bench.stderr.contains(SLOW_BUILD), "{}", bench.text());
}
