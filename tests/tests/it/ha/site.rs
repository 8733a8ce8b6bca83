//! Three HA nodes with agents, on loopback or in network namespaces.

use crate::by_hand::{Node, first_mds, free_addrs};
use cairn_tests::cluster::{SCRATCH_PREFIX, scratch};
use cairn_tests::hosts::Network;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::Value;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

pub const NAMES: [&str; 3] = ["a", "b", "c"];

pub struct Site {
    pub nodes: Vec<Node>,
    /// The supervisors of agents that were killed.
    orphans: Vec<u32>,
    scratch: tempfile::TempDir,
}

pub fn install(path: &Path, text: &str) {
    std::fs::write(path, text).expect("write a script");
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).expect("make it executable");
    // The umask may have left its directories writable by the group, and then an agent refuses to run it.
    let is_scratch = |dir: &Path| dir.file_name().is_some_and(|it| it.to_string_lossy().starts_with(SCRATCH_PREFIX));
    let depth = path.ancestors().position(is_scratch).unwrap_or(0);
    for dir in path.ancestors().take(depth).skip(1) {
        let mode = dir.metadata().expect("it exists").permissions().mode();
        std::fs::set_permissions(dir, PermissionsExt::from_mode(mode & 0o7755)).expect("protect a directory");
    }
}

pub fn children(pid: u32) -> Vec<u32> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let lists: Vec<String> =
        tasks.filter_map(|task| std::fs::read_to_string(task.path().join("children")).ok()).collect();
    lists.iter().flat_map(|list| list.split_whitespace()).map(|pid| pid.parse().expect("a process id")).collect()
}

/// For conditions whose check runs a program.
#[expect(clippy::disallowed_methods, reason = "polling other processes")]
pub fn wait<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    poll(what, HANGS, || {
        look().or_else(|| {
            std::thread::sleep(std::time::Duration::from_millis(200));
            None
        })
    })
}

impl Site {
    /// A cluster with one metadata server. In a network, each node also has a host name of its own.
    pub fn new(network: Option<&Network>) -> Self {
        let scratch = scratch();
        let root = scratch.path();
        let mut nodes = Vec::new();
        std::fs::create_dir(root.join("bin")).expect("create a directory");
        for (index, name) in NAMES.into_iter().enumerate() {
            let mut node = Node::new(root, name);
            let rename = format!("unshare --uts sh -c 'hostname {name} && exec \"$0\" \"$@\"'");
            let rename = if network.is_some() { &rename[..] } else { "" };
            let cairn = node.program.display();
            let wrapper = format!("#!/bin/sh\nPATH=$PWD/bin:$PATH\nexec {rename} '{cairn}' \"$@\"\n");
            node.program = root.join(format!("cairn-{name}"));
            install(&node.program, &wrapper);
            node.host = network.map(|network| network.hosts()[index].again().expect("duplicate"));
            nodes.push(node);
        }
        let address = network.map_or_else(|| free_addrs(1).remove(0), |it| format!("{}:2510", it.hosts()[0].addr));
        first_mds(&mut nodes[0], &address);
        for name in &NAMES[1..] {
            let from = root.join("a/clusters/hand");
            let to = root.join(name).join("clusters/hand");
            std::fs::create_dir_all(&to).expect("create a directory");
            for file in ["bs.list", "auth_digest.key"] {
                std::fs::copy(from.join(file), to.join(file)).expect("copy the cluster's files");
            }
        }
        // A loaded machine may look like an outage, after which a failover would wait.
        nodes[0].done(&["ha", "set-config", "OUTAGE_GRACE=0"]);
        Self { nodes, orphans: Vec::new(), scratch }
    }

    /// Joins each node, and starts its agent. `NODE` and `NUMBER` in the options stand for its name and number.
    pub fn join(&mut self, options: &[&str]) {
        for (index, name) in NAMES.into_iter().enumerate() {
            let options: Vec<String> = options
                .iter()
                .map(|option| option.replace("NODE", name).replace("NUMBER", &(index + 1).to_string()))
                .collect();
            let words: Vec<&str> =
                ["ha", "join", "--name", name].into_iter().chain(options.iter().map(|it| &it[..])).collect();
            self.nodes[index].done(&words);
            install(&self.ha_path(index, "scripts/service"), include_str!("service.sh"));
            self.start_agent(index);
        }
        (0..NAMES.len()).for_each(|index| self.wait_for_node(index, "up"));
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    pub fn ha_path(&self, index: usize, name: &str) -> PathBuf {
        self.path(NAMES[index]).join("clusters/hand/ha").join(name)
    }

    pub fn touch(&self, name: &str) {
        std::fs::write(self.path(name), "").expect("create a file");
    }

    pub fn delete(&self, name: &str) {
        std::fs::remove_file(self.path(name)).expect("delete a file");
    }

    pub fn lines(&self, name: &str) -> Vec<String> {
        std::fs::read_to_string(self.path(name)).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    pub fn start_agent(&mut self, index: usize) {
        self.nodes[index].start(&format!("agent-{}", NAMES[index]), &["agent"]);
    }

    pub fn agent(&mut self, index: usize) -> u32 {
        self.nodes[index].child(&format!("agent-{}", NAMES[index])).id()
    }

    /// `kill -9` of the agent alone.
    pub fn kill_agent(&mut self, index: usize) {
        let pid = self.agent(index);
        let running = &mut self.nodes[index].running;
        self.orphans.extend(children(pid));
        let (_, mut child) = running.remove(running.iter().position(|(_, child)| child.id() == pid).expect("it runs"));
        child.kill().and_then(|()| child.wait()).expect("kill the agent");
    }

    /// `kill -9` of everything on a node. The processes are stopped first, so that none reacts to another's end.
    pub fn kill_node(&mut self, index: usize) {
        let started: Vec<u32> = self.nodes[index].running.iter().map(|(_, child)| child.id()).collect();
        let all: Vec<u32> = started.iter().flat_map(|pid| children(*pid)).chain(started.clone()).collect();
        for signal in [libc::SIGSTOP, libc::SIGKILL] {
            all.iter().for_each(|pid| process::signal(*pid, signal));
        }
        self.nodes[index].running.drain(..).for_each(|(_, mut child)| drop(child.wait()));
    }

    /// Runs a command, given as words separated by spaces, on the first node.
    pub fn run(&self, line: &str) -> process::Outcome {
        self.nodes[0].cairn(&line.split(' ').collect::<Vec<_>>())
    }

    pub fn done(&self, line: &str) -> String {
        self.run(line).must_succeed(line)
    }

    /// `ha add` of the recording script.
    pub fn add(&self, name_and_options: &str) -> process::Outcome {
        let line = format!("ha add {name_and_options} --script service --");
        let words: Vec<&str> = line.split(' ').chain(self.scratch.path().to_str()).chain(["$(x) ; 'y'"]).collect();
        self.nodes[0].cairn(&words)
    }

    /// The status of a node or a group, as any node that reaches the cluster sees it.
    pub fn status(&self, list: &str, name: &str) -> Option<Value> {
        let ask = |node: &Node| Some(node.cairn(&["ha", "status", "-o", "json"])).filter(|it| it.code == 0);
        let status: Value = serde_json::from_str(&self.nodes.iter().find_map(ask)?.stdout).expect("JSON");
        status[list].as_array()?.iter().find(|it| it["name"] == name).cloned()
    }

    pub fn wait_for_node(&self, index: usize, state: &str) {
        let name = NAMES[index];
        wait(&format!("{name} is {state}"), || self.status("nodes", name).filter(|it| it["state"] == state));
    }

    pub fn wait_for_group(&self, name: &str, state: &str) -> Value {
        wait(&format!("{name} is {state}"), || self.status("groups", name).filter(|it| it["state"] == state))
    }

    /// Waits until a group runs on another node than `not`, and returns that node.
    pub fn runs(&self, name: &str, not: Option<usize>) -> usize {
        wait(&format!("{name} runs"), || {
            let group = self.status("groups", name).filter(|it| it["state"] == "running")?;
            NAMES.iter().position(|node| group["node"] == *node).filter(|index| Some(*index) != not)
        })
    }

    /// Replays the history. A watchdog action ends everything on its node.
    pub fn assert_never_two_owners(&self) {
        let history = self.lines("history");
        let mut owners = BTreeMap::new();
        for line in &history {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["start" | "resume", name, node] => {
                    assert!(owners.insert(name, node).is_none_or(|old| old == node), "{line} in {history:#?}");
                }
                ["stop", name, node] => owners.retain(|it, owner| (*it, *owner) != (name, node)),
                ["watchdog", "reboot", node] => owners.retain(|_, owner| *owner != node),
                _ => {}
            }
        }
        assert!(history.iter().any(|line| line.starts_with("start")), "nothing was started");
    }
}

impl Drop for Site {
    /// A supervisor whose scripts are deleted would try to stop its resources forever.
    fn drop(&mut self) {
        let started = self.nodes.iter().flat_map(|node| &node.running).flat_map(|(_, child)| children(child.id()));
        let root = self.scratch.path().display().to_string();
        for pid in started.chain(self.orphans.clone()) {
            let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            if String::from_utf8_lossy(&environment).contains(&root) {
                process::signal(pid, libc::SIGKILL);
            }
        }
    }
}
