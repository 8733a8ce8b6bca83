//! Runs `sides.py` on Linux's NFS client in a virtual machine, and on a mount.

use cairn_tests::process::{self, HANGS, poll};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The directory that the guest shares, where the sides meet.
pub struct Sides(PathBuf);

impl Sides {
    pub fn new(share: PathBuf) -> Self {
        fs::create_dir(&share).expect("make a directory");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/nfs/sides.py");
        fs::copy(script, share.join("sides.py")).expect("copy the script");
        Self(share)
    }

    /// Plays `scenes` in `dir` on the mount, and in `/mnt` of the guest that `boot` starts. The guest runs the commands
    /// `before` and `after` around them, and this thread runs `meanwhile`.
    pub fn play(
        &self,
        scenes: &str,
        dir: &Path,
        mut boot: Command,
        [before, after]: [&str; 2],
        meanwhile: impl FnOnce(),
    ) {
        let each =
            |arguments| format!("for scene in {scenes}; do python3 -u sides.py $scene {arguments} \"$PWD\"; done");
        let script = format!("set -e; modprobe nfsv4; {before}\ncd /share; {}\n{after}", each("nfs /mnt"));
        boot.arg("--share").arg(&self.0).args(["--", &script]);
        let mut local = Command::new("sh");
        local.args(["-ec", &each("mount \"$0\"")]).arg(dir).current_dir(&self.0);
        let run = |side: &str, mut command: Command| {
            let outcome = process::run(&mut command, HANGS);
            if outcome.code != 0 {
                self.tell(&format!("{side}-failed"));
            }
            eprintln!("{}", outcome.must_succeed(side));
        };
        std::thread::scope(|scope| {
            scope.spawn(|| run("nfs", boot));
            scope.spawn(|| run("mount", local));
            meanwhile();
        });
    }

    pub fn tell(&self, event: &str) {
        fs::write(self.0.join(event), "").expect("create a file");
    }

    pub fn wait_for(&self, event: &str) {
        poll(event, HANGS, || {
            assert!(!self.0.join("nfs-failed").exists(), "the guest has failed");
            self.0.join(event).exists().then_some(())
        });
    }
}
