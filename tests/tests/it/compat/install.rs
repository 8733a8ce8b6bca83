//! What is installed works outside the checkout: man pages, completion scripts and the packages.

mod crates;
mod dist;

use super::workspace;
use crate::by_hand::Node;
use crate::{needs, needs_fuse};
use cairn_tests::cluster::{quickstart, scratch};
use cairn_tests::process::{self, HANGS};
use std::fs;
use std::process::Command;

#[test]
fn each_command_has_a_man_page_with_its_flags() {
    let scratch = scratch();
    let node = Node::new(scratch.path(), "etc");
    node.done(&["man-pages", "man/man1"]);
    for (page, part) in [("cairn", "cairn\\-quickstart(1)"), ("cairn-volume-create", "\\-\\-replicas")] {
        let text = fs::read_to_string(scratch.path().join(format!("man/man1/{page}.1"))).expect(page);
        assert!(text.contains(part), "{text}");
    }
    node.cairn(&["man-pages", "man/man1/cairn.1"]).must_fail("a file as the directory", 1, "write man pages to");
}

#[test]
fn bash_completes_commands_and_flags() {
    needs!("bash");
    let scratch = scratch();
    let node = Node::new(scratch.path(), "etc");
    let script = node.done(&["completions", "bash"]);
    for (words, wanted) in [
        ("cairn vol", "volume"),
        ("cairn volume create --rep", "--replicas"),
        ("cairn cs del", "delete"),
        ("cairn iscsi account create --sec", "--secret-file"),
        ("cairn rm-cs --can", "--cancel"),
    ] {
        let complete = format!(
            r#"COMP_WORDS=({words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
            _cairn cairn "${{COMP_WORDS[-1]}}" "${{COMP_WORDS[-2]}}"; echo "${{COMPREPLY[@]}}""#
        );
        let outcome = process::run_with_input(&mut Command::new("bash"), &format!("{script}\n{complete}\n"), HANGS);
        assert_eq!(outcome.must_succeed("bash").trim(), wanted);
    }
    node.cairn(&["completions", "no-such-shell"]).must_fail("an unknown shell", 2, "bash");
}

fn cargo(words: &[&str]) -> Command {
    let mut command = Command::new("cargo");
    command.args(words).current_dir(workspace());
    command
}

#[test]
#[ignore = "soak"]
fn the_debian_package_has_everything_and_runs_quickstart() {
    needs!("dpkg-deb", "dpkg-shlibdeps", "strip", "zsh", "fish");
    needs_fuse!();
    let scratch = scratch();
    let mut package = cargo(&["xtask", "package", "--format", "deb", "--binary"]);
    let deb = process::run(package.arg(process::binary()).arg("--out").arg(scratch.path()), HANGS);
    let deb = deb.must_succeed("cargo xtask package");
    let root = scratch.path().join("root");
    process::run(Command::new("dpkg-deb").args(["--extract", deb.trim()]).arg(&root), HANGS).must_succeed("dpkg-deb");
    for unit in fs::read_dir(workspace().join("packaging/systemd")).expect("list the units") {
        assert!(root.join("usr/lib/systemd/system").join(unit.expect("a unit").file_name()).is_file());
    }
    assert!(root.join("etc/needrestart/conf.d/cairn.conf").is_file());
    assert!(root.join("usr/lib/udev/rules.d/61-cairn-guest.rules").is_file());
    for file in ["man/man1/cairn.1.gz", "bash-completion/completions/cairn", "doc/cairn/guide/mount.md"] {
        assert!(root.join("usr/share").join(file).is_file(), "{file}");
    }
    for (shell, script) in [("zsh", "vendor-completions/_cairn"), ("fish", "vendor_completions.d/cairn.fish")] {
        let script = root.join("usr/share").join(shell).join(script);
        process::run(Command::new(shell).arg("-n").arg(script), HANGS).must_succeed(shell);
    }
    let helper = process::run(&mut Command::new(root.join("usr/sbin/mount.fuse.cairn")), HANGS);
    helper.must_fail("the mount helper without arguments", 2, "mount.fuse.cairn: ");
    let mut cairn = Command::new(root.join("usr/bin/cairn"));
    cairn.args(quickstart(&scratch.path().join("cluster"), "512M").get_args()).current_dir(scratch.path());
    cairn.args(["--", "sh", "-c", r#"echo installed >"$CAIRN_MOUNT/file" && cat "$CAIRN_MOUNT/file""#]);
    assert!(process::run(&mut cairn, HANGS).must_succeed("quickstart").lines().any(|line| line == "installed"));
}

#[test]
#[ignore = "soak"]
fn the_rpm_installs_and_its_removal_keeps_the_data() {
    needs!("rpmbuild", "rpm", "strip");
    if !process::is_root() {
        return process::skip("only root can install into another root directory");
    }
    let scratch = scratch();
    let mut package = cargo(&["xtask", "package", "--format", "rpm", "--binary"]);
    let file = process::run(package.arg(process::binary()).arg("--out").arg(scratch.path()), HANGS);
    let file = file.must_succeed("cargo xtask package");
    let root = scratch.path().join("root");
    let rpm = |words: &[&str]| {
        process::run(Command::new("rpm").arg("--root").arg(&root).args(words), HANGS).must_succeed("rpm")
    };
    assert!(rpm(&["--query", "--requires", "--package", file.trim()]).contains("libc.so.6"));
    // The directory has no C library and no shell.
    rpm(&["--install", "--nodeps", "--noscripts", file.trim()]);
    for unit in fs::read_dir(workspace().join("packaging/systemd")).expect("list the units") {
        assert!(root.join("usr/lib/systemd/system").join(unit.expect("a unit").file_name()).is_file());
    }
    for file in
        ["man/man1/cairn.1.gz", "zsh/site-functions/_cairn", "doc/cairn/guide/mount.md", "licenses/cairn/LICENSE"]
    {
        assert!(root.join("usr/share").join(file).is_file(), "{file}");
    }
    let helper = process::run(&mut Command::new(root.join("usr/sbin/mount.fuse.cairn")), HANGS);
    helper.must_fail("the mount helper without arguments", 2, "mount.fuse.cairn: ");
    let kept = ["etc/cairn/host_id", "var/lib/cairn/data"].map(|file| root.join(file));
    kept.iter().for_each(|file| fs::write(file, "kept").expect("write a file"));
    rpm(&["--erase", "--noscripts", "cairn"]);
    assert!(kept.iter().all(|file| file.is_file()) && !root.join("usr/bin/cairn").exists());
}
