//! The lints. Those that take seconds run first. The others run beside the tests, which often leave a core idle.

use crate::steps::{self, Outcome};
use std::io::Read;
use std::path::Path;
use std::process::Command;

/// Formatting, style, layers and the requirements map.
pub fn quick(root: &Path) -> Outcome {
    steps::timed("format", || steps::run(Command::new("cargo").args(["fmt", "--all", "--check"]).current_dir(root)))?;
    steps::timed("style and requirements", || {
        let problems = [crate::tidy::check(root), crate::requirements::check(root)].concat();
        if problems.is_empty() { Ok(()) } else { Err(format!("\n{}", problems.join("\n"))) }
    })
}

/// The lints that need no executable: shellcheck, flake8, ruff and perlcritic. Clippy runs as part of the build,
/// which leaves only the one crate whose code differs without planted bugs.
pub fn of_sources(root: &Path) -> Outcome {
    let mut clippy = steps::plain_cargo();
    clippy.args(["clippy", "--package", "cairn-stdx", "--quiet", "--", "-D", "warnings"]);
    steps::all([
        steps::timed("shellcheck", || shellcheck(root)),
        steps::timed("flake8", || flake8(root)),
        crate::integrations::lint(root),
        steps::timed("clippy without planted bugs", || steps::run(clippy.current_dir(root))),
    ])
}

/// Runs `lints` at the lowest priority beside `work`, and returns the results of both.
pub fn beside<T>(lints: impl FnOnce() -> Outcome + Send, work: impl FnOnce() -> T) -> (Outcome, T) {
    std::thread::scope(|scope| {
        let lints = scope.spawn(|| {
            lower_priority();
            lints()
        });
        let result = work();
        (lints.join().expect("the lints do not panic"), result)
    })
}

/// On Linux the priority belongs to the thread, and the processes that it starts inherit it.
fn lower_priority() {
    let Ok(thread) = std::fs::read_link("/proc/thread-self") else { return };
    let _ = Command::new("chrt").args(["--idle", "--pid", "0"]).args(thread.file_name()).status();
}

fn flake8(root: &Path) -> Outcome {
    if steps::is_skipped("flake8") {
        return Ok(());
    }
    steps::run(Command::new("flake8").arg("--").args(crate::tracked(root, ".py")).current_dir(root))
}

fn shellcheck(root: &Path) -> Outcome {
    if steps::is_skipped("shellcheck") {
        return Ok(());
    }
    let scripts = crate::tracked(root, "").into_iter().filter(|path| is_shell_script(&root.join(path)));
    steps::run(Command::new("shellcheck").arg("--").args(scripts).current_dir(root))
}

fn is_shell_script(path: &Path) -> bool {
    let mut head = Vec::new();
    let _ = std::fs::File::open(path).and_then(|file| file.take(64).read_to_end(&mut head));
    let head = String::from_utf8_lossy(&head);
    let interpreter = head.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default();
    interpreter.split(['/', ' ']).any(|word| word == "sh" || word == "bash")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_scripts_are_recognized_by_their_first_line() {
        let root = crate::root();
        assert!(is_shell_script(&root.join(".ci/run")));
        assert!(is_shell_script(&root.join(".githooks/pre-commit")));
        assert!(!is_shell_script(&root.join("Cargo.toml")));
    }
}
