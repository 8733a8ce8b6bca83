//! Keeps operations out of this crate, where the API could not call them: its code sends only requests that read.

use cairn_wire::mds::MdsRequest;
use std::path::Path;

/// What writes to the services' table, or to the list of hosts.
const WRITES: [&str; 2] = [".commit(", "roster::update"];

/// One of each request that a command may build.
fn reads() -> Vec<MdsRequest> {
    vec![
        MdsRequest::ConfigList,
        MdsRequest::Events { after: 0, limit: 1 },
        MdsRequest::KvList { prefix: Default::default(), after: Default::default(), limit: 1 },
        MdsRequest::Resolve { path: Default::default() },
        MdsRequest::Stat,
        MdsRequest::Topology,
        MdsRequest::VolumeGet { name: String::new() },
        MdsRequest::VolumeList { after: String::new(), limit: 1 },
    ]
}

fn first_word(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default()
}

/// True for a line that writes, names another request, or hides the names behind an import.
fn may_change(line: &str) -> bool {
    let is_read = |rest: &str| reads().iter().any(|read| first_word(&format!("{read:?}")) == first_word(rest));
    WRITES.iter().any(|write| line.contains(write))
        || line.contains("MdsRequest as ")
        || !line.split("MdsRequest::").skip(1).all(is_read)
}

fn search(dir: &Path, found: &mut Vec<String>) {
    for path in dir.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            search(&path, found);
        } else if !path.ends_with("audit/requests.rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let lines = text.lines().filter(|line| may_change(line));
            found.extend(lines.map(|line| format!("{}: {}", path.display(), line.trim())));
        }
    }
}

#[test]
fn no_command_builds_a_request_that_changes_the_cluster() {
    assert!(reads().iter().all(MdsRequest::is_read));
    for line in ["call(MdsRequest::CsRemove { cs })", "use MdsRequest::*;", "MdsRequest::StatX", "store.commit(batch)"]
    {
        assert!(may_change(line), "{line}");
    }
    let mut found = Vec::new();
    search(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut found);
    assert!(found.is_empty(), "move these to cairn-admin, or list one that only reads in {}: {found:#?}", file!());
}
