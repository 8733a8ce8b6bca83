//! `volume import` and `volume export`, compared with `qemu-img`.

mod api;
mod failures;
mod formats;

use cairn_stdx::Rng;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, Outcome};
use serde_json::Value;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;

const MIB: u64 = 1 << 20;

/// A cluster, and a directory in which command lines run.
struct Desk {
    cluster: Cluster,
    dir: PathBuf,
}

impl Desk {
    fn new(cluster: Cluster) -> Self {
        let dir = cluster.beside("images");
        std::fs::create_dir(&dir).expect("create a directory");
        Self { cluster, dir }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.cluster.command("bash");
        command.current_dir(&self.dir).args(["-e", "-o", "pipefail", "-c", line]);
        command
    }

    fn run(&self, line: &str) -> Outcome {
        process::run(&mut self.command(line), HANGS)
    }

    #[track_caller]
    fn done(&self, line: &str) -> String {
        self.run(line).must_succeed(line)
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        self.done(line).parse().expect("JSON")
    }

    #[track_caller]
    fn refused(&self, line: &str, code: i32, part: &str) {
        self.run(line).must_fail(line, code, part);
    }

    fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.dir.join(name)).expect("read a file")
    }

    /// Writes a sparse file. It has data that does not compress, data that does, zeros that are no hole, and a last
    /// byte.
    fn disk(&self, name: &str, size: u64) {
        let file = std::fs::File::create(self.dir.join(name)).expect("create a file");
        let mut rng = Rng::new(size);
        let noise: Vec<u8> = (0..70_000).map(|_| rng.next_u64() as u8).collect();
        let parts =
            [(1000, noise), (MIB - 700, b"text ".repeat(30_000)), (2 * MIB, vec![0; 1 << 20]), (size - 1, vec![9])];
        for (offset, bytes) in parts {
            file.write_all_at(&bytes, offset).expect("write a file");
        }
    }

    /// The bytes that `qemu-img map` reports as data.
    fn mapped(&self, image: &str) -> u64 {
        let map = self.json(&format!("qemu-img map --output json {image}"));
        let extents = map.as_array().expect("a list").iter().filter(|extent| extent["data"] == true);
        extents.map(|extent| extent["length"].as_u64().expect("a length")).sum()
    }

    /// The `name` of each item that a command lists.
    fn names(&self, line: &str) -> Vec<String> {
        let list = self.json(&format!("cairn -o json {line}"));
        list.as_array().expect("a list").iter().map(|it| it["name"].as_str().expect("a name").to_owned()).collect()
    }

    fn temporary_volumes(&self) -> Vec<String> {
        self.names("volume list").into_iter().filter(|name| name.starts_with(".incoming-")).collect()
    }
}
