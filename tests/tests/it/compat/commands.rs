//! A script of commands gives the exit codes and JSON fields that it gave with release 0.1.0.

use super::{assert_none, snapshot};
use crate::by_hand::{Node, PASSWORD, active, first_mds, free_addrs};
use cairn_tests::cluster::scratch;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{HANGS, poll};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

/// Every mount option of release 0.1.0.
const MOUNT_OPTIONS: &str = "log=log,fsname=f,threads=2,lease-wait=5,lease_wait=5,subtype=s,comment=c,context=c,x,\
    x-any,X-any,ro,rw,fail-on-nospace,fail_on_nospace,wait-on-nospace,wait_on_nospace,allow_other,noallow_other,\
    writeback,nowriteback,dev,nodev,suid,nosuid,exec,noexec,sync,async,atime,noatime,relatime,norelatime,strictatime,\
    nostrictatime,lazytime,nolazytime,diratime,nodiratime,dirsync,default_permissions,defaults,auto,noauto,user,nouser,\
    users,owner,group,_netdev,nofail,fail,silent,loud,foreground";

/// Runs commands, and collects their exit codes and the paths and types of their JSON fields.
struct Script {
    node: Node,
    addrs: Vec<String>,
    facts: BTreeSet<String>,
}

impl Script {
    /// Runs `line`, in which `ADDR0`, `ADDR1` and so on stand for addresses. `label` tells apart two runs of one line.
    fn run_with(&mut self, label: &str, line: &str, input: &str) {
        let addr = |word: &str| word.split_once("ADDR").map(|(at, n)| at.to_owned() + &self.addrs[number(n)]);
        let words: Vec<String> = line.split(' ').map(|word| addr(word).unwrap_or_else(|| word.to_owned())).collect();
        let outcome = self.node.with_password(&words.iter().map(String::as_str).collect::<Vec<_>>(), input);
        let step = format!("{line}{label}");
        eprintln!("{step}: exit {}\n{}", outcome.code, outcome.stderr);
        self.facts.insert(format!("{step}: exit {}", outcome.code));
        if line.ends_with("-o json") {
            for value in serde_json::Deserializer::from_str(&outcome.stdout).into_iter() {
                let value = value.unwrap_or_else(|error| panic!("{step}: {error}\n{}", outcome.stdout));
                fields(&format!("{step}: $"), &value, &mut self.facts);
            }
        }
    }

    fn run(&mut self, lines: &[&str]) {
        lines.iter().for_each(|line| self.run_with("", line, ""));
    }

    /// Records the exit code of a process that was started under `name`.
    fn ends(&mut self, name: &str, step: &str) {
        let status = poll(step, HANGS, || self.node.child(name).try_wait().expect("wait"));
        self.node.running.retain(|(other, _)| other != name);
        self.facts.insert(format!("{step}: exit {}", status.code().unwrap_or(-1)));
    }

    fn terminate(&mut self, name: &str) {
        cairn_tests::process::signal(self.node.child(name).id(), libc::SIGTERM);
        self.ends(name, &format!("{name} after SIGTERM"));
    }
}

fn number(text: &str) -> usize {
    text.parse().expect("a number")
}

/// Adds a fact for the presence of each field, and one for its type unless it is null.
fn fields(path: &str, value: &Value, facts: &mut BTreeSet<String>) {
    facts.insert(path.to_owned());
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items.iter().for_each(|item| fields(&format!("{path}[]"), item, facts));
            "array"
        }
        Value::Object(members) => {
            members.iter().for_each(|(name, member)| fields(&format!("{path}.{name}"), member, facts));
            "object"
        }
    };
    facts.insert(format!("{path} is {kind}"));
}

fn without_a_cluster(script: &mut Script) {
    script.run(&["--version", "no-such-command", "stat --no-such-flag", "volume", "-c bad/name stat"]);
    script.run(&["-c unknown stat", "mds run -r missing", "cs run -r missing", "doctor cs missing", "sim"]);
    script.run(&["sim --seed 1 --faultless", "quickstart --cs-size 1K", "bench --bs 7"]);
}

/// The mount helper refuses an unknown option with 2. Known ones get as far as the unknown cluster, which is 1.
fn as_mount_helper(script: &mut Script, root: &Path) {
    let helper = root.join("mount.fuse.cairn");
    std::os::unix::fs::symlink(&script.node.program, &helper).expect("link the mount helper");
    let program = std::mem::replace(&mut script.node.program, helper);
    script.run(&[&format!("cairn://unknown mnt -o {MOUNT_OPTIONS}"), "cairn://unknown mnt -o no-such-option"]);
    script.run(&["cairn#unknown mnt -snvrw -t fuse.cairn", "vstorage://unknown mnt", "cairn://unknown"]);
    script.node.program = program;
}

fn set_up(script: &mut Script) {
    first_mds(&mut script.node, &script.addrs[0]);
    script.run_with(" (again)", "make-mds -I -a ADDR5 -r other", PASSWORD);
    script.run_with(" (right password)", "auth-node -b ADDR0", PASSWORD);
    script.run_with(" (wrong password)", "auth-node -b ADDR0", "wrong password\n");
    for n in 1..=3 {
        script.run(&[&format!("make-cs -r cs{n} -a ADDR{n} --size 128M --rack r{n} --host-id {n:032x}")]);
        script.node.run("cs", &format!("cs{n}"));
        script.node.wait_for("the chunk server is active", |stat| active(stat) == n);
    }
    script.run(&["make-cs -r cs1", "make-cs -r cs4 -t 9", "rm-mds 1", "rm-mds 9", "replace-cs 9 -r cs4"]);
}

fn change_things(script: &mut Script) {
    script.run(&["volume create a 8M --replicas 1 --chunk-size 1M", "volume create b 8M", "volume create a 8M"]);
    script.run(&["volume resize b 16M", "volume resize b 8M", "volume resize b 4M --shrink", "volume set b tier=0"]);
    script.run(&["volume set b tier=9", "volume rename b c", "volume delete c", "volume delete c -y", "volume info c"]);
    script.run(&["kv put k v -o json", "kv put k v --revision 0", "kv put gone v", "kv delete gone", "kv get gone"]);
    script.run(&["set-attr -p / replicas=3:2", "set-attr -p / no-such-key=1", "get-attr -p /missing"]);
    script.run(&["set-config mds.wd.offline_tout=600", "set-config no.such.key=1", "upgrade --finalize"]);
    script.run(&[
        "bench --size 1M --runtime 1 --rw randrw -o json",
        "revoke 999999",
        "nbd serve missing --listen ADDR4",
    ]);
}

/// Looks at the cluster while a client holds a volume with data, so that no list is empty.
fn look_around(script: &mut Script) {
    let addr = script.addrs[4].clone();
    script.node.start("nbd serve", &["nbd", "serve", "a", "--listen", &addr]);
    let port = addr.parse::<std::net::SocketAddr>().expect("an address").port();
    let mut nbd = poll("the export serves", HANGS, || NbdClient::connect(port, "a").ok());
    nbd.write_durable_at(&[7; 4096], 0).expect("write");
    for line in ["stat", "list-services", "list-services -M -C", "upgrade", "get-config", "get-event", "volume list"] {
        script.run(&[line, &format!("{line} -o json")]);
    }
    script.run(&["volume info a -o json", "get-attr -p / -o json", "kv get k -o json", "kv list -o json"]);
    // One of the three has the only replica, and its answer lists what would be lost.
    for cs in ["1025", "1026", "1027"] {
        let plan = script.node.cairn(&["rm-cs", cs, "-f", "--dry-run", "-o", "json"]);
        fields("rm-cs ID -f --dry-run -o json: $", &plan.stdout.parse().expect("JSON"), &mut script.facts);
    }
    script.run(&["rm-cs 1025 -f --dry-run", "rm-cs 9", "backup-metadata backup", "backup-metadata missing/backup"]);
    let holder = script.node.json(&["volume", "info", "a"])["holder"].to_string();
    let client: String = holder.chars().skip_while(|c| !c.is_ascii_digit()).take_while(char::is_ascii_digit).collect();
    script.facts.insert(format!("revoke CLIENT: exit {}", script.node.cairn(&["revoke", &client]).code));
    script.ends("nbd serve", "nbd serve after revoke");
}

fn with_stopped_servers(script: &mut Script, root: &Path) {
    ["cs1", "cs2", "cs3", "mds1"].into_iter().for_each(|name| script.terminate(name));
    script.run_with(" (no server runs)", "stat", "");
    script.run(&["doctor cs cs1 --deep", "cs set-location -r cs1 --rack r9", "cs scan -w scan cs3"]);
    script.run(&["configure-mds -r mds1 -n 1@ADDR0", "configure-mds -r mds1 -n 9@ADDR0"]);
    // Each server is missing in one of the runs, so one of them reports the lost chunk.
    for (index, others) in ["cs2 cs3", "cs1 cs3", "cs1 cs2"].into_iter().enumerate() {
        let line = format!("recover-metadata -r new -a {} --from-backup backup --dry-run {others}", script.addrs[5]);
        let report = script.node.cairn(&line.split(' ').chain(["-o", "json"]).collect::<Vec<_>>());
        script.facts.insert(format!("recover-metadata without server {index}: exit {}", report.code));
        fields("recover-metadata without a server: $", &report.stdout.parse().expect("JSON"), &mut script.facts);
    }
    script.run(&["recover-metadata -r new -a ADDR5 --dry-run cs1 cs2 scan -o json"]);
    script.run(&["recover-metadata -r new -a ADDR5 --from-backup backup cs1 cs2 scan -o json"]);
    assert!(root.join("new/mds.json").exists(), "the script got as far as a recovery");
}

#[test]
fn exit_codes_and_json_fields_are_those_of_0_1_0() {
    let scratch = scratch();
    let mut script = Script { node: Node::new(scratch.path(), "etc"), addrs: free_addrs(6), facts: BTreeSet::new() };
    without_a_cluster(&mut script);
    as_mount_helper(&mut script, scratch.path());
    set_up(&mut script);
    change_things(&mut script);
    look_around(&mut script);
    with_stopped_servers(&mut script, scratch.path());
    let recorded = snapshot("commands.txt", &script.facts);
    assert_none("this held with release 0.1.0 and no longer does", recorded.difference(&script.facts));
}
