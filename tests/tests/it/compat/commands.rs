//! Scripts of commands give the exit codes and JSON fields that they gave with the last release.

use super::script::{Script, fields, record};
use super::snapshot::{Facts, assert_verdicts};
use crate::by_hand::{PASSWORD, active, first_mds};
use crate::needs;
use cairn_tests::process::Outcome;

const MOUNT_OPTIONS: &str = "log=log,fsname=f,threads=2,lease-wait=5,lease_wait=5,subtype=s,comment=c,context=c,x,\
    x-any,X-any,ro,rw,fail-on-nospace,fail_on_nospace,wait-on-nospace,wait_on_nospace,allow_other,noallow_other,\
    writeback,nowriteback,dev,nodev,suid,nosuid,exec,noexec,sync,async,atime,noatime,relatime,norelatime,strictatime,\
    nostrictatime,lazytime,nolazytime,diratime,nodiratime,dirsync,default_permissions,defaults,auto,noauto,user,nouser,\
    users,owner,group,_netdev,nofail,fail,silent,loud,foreground,async-metadata,subdir=/projects,\
    ro-on-lost-lock,ro_on_lost_lock,async_metadata,shared,local-locks,local_locks,connect-wait=0,connect_wait=0,\
    fscontext=c,defcontext=c,rootcontext=c,allow-dev,allow-shared,allow-suid";

fn without_a_cluster(script: &mut Script) {
    script.run(&["--version", "no-such-command", "stat --no-such-flag", "volume", "-c bad/name stat"]);
    script.run(&["-c unknown stat", "mds run -r missing", "cs run -r missing", "doctor cs missing", "sim"]);
    script.run(&["sim --seed 1 --faultless", "quickstart --cs-size 1K", "bench --bs 7"]);
}

/// The mount helper refuses an unknown option with 2. Known ones get as far as the unknown cluster, which is 1.
fn as_mount_helper(script: &mut Script, lines: &[&str]) {
    let helper = script.root().join("mount.fuse.cairn");
    std::os::unix::fs::symlink(&script.node.program, &helper).expect("link the mount helper");
    let program = std::mem::replace(&mut script.node.program, helper);
    script.run(lines);
    let helper = std::mem::replace(&mut script.node.program, program);
    std::fs::remove_file(helper).expect("remove the link");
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
    let _connection = script.write(&addr, "a");
    for line in ["stat", "list-services", "list-services -M -C", "upgrade", "get-config", "get-event", "volume list"] {
        script.run(&[line, &format!("{line} -o json")]);
    }
    add_reported_figures(script);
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

/// `stat` has the I/O figures of the servers that have just reported, and latencies while there is I/O.
fn add_reported_figures(script: &mut Script) {
    script.node.wait_for("the servers report their I/O", |stat| {
        fields("stat -o json: $", stat, &mut script.facts);
        [stat, &stat["mds"][0], &stat["cs"][0]].iter().all(|it| it["io"].is_object())
    });
    script.ignore("_latency_us is");
    // A client has the same figures, and may not have reported yet.
    ["clients[].io ", "clients[].io.", "clients[].process ", "clients[].process."]
        .iter()
        .for_each(|it| script.ignore(it));
}

fn with_stopped_servers(script: &mut Script) {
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
    assert!(script.root().join("new/mds.json").exists(), "the script got as far as a recovery");
}

#[test]
fn exit_codes_and_json_fields_of_the_basic_commands_are_kept() {
    let mut script = Script::new(6);
    without_a_cluster(&mut script);
    let options = format!("cairn://unknown mnt -o {MOUNT_OPTIONS}");
    let sources = ["cairn#unknown mnt -snvrw -t fuse.cairn", "vstorage://unknown mnt", "cairn://unknown"];
    as_mount_helper(
        &mut script,
        &[[options.as_str(), "cairn://unknown mnt -o no-such-option"].as_slice(), &sources].concat(),
    );
    set_up(&mut script);
    change_things(&mut script);
    look_around(&mut script);
    with_stopped_servers(&mut script);
    script.assert_kept("servers.txt");
}

#[test]
fn exit_codes_and_json_fields_of_the_services_are_kept() {
    let mut script = Script::new(15);
    let topics = "peers volumes gateways attachments users ha alerts network projects replication hardening";
    topics.split(' ').for_each(|topic| script.run_file(&format!("{topic}.txt")));
    script.assert_kept("services.txt");
}

#[test]
fn exit_codes_and_json_fields_of_the_commands_for_files_objects_and_backups_are_kept() {
    let mut script = Script::new(14);
    script.run_file("peers.txt");
    script.facts.clear();
    let topics = "output directories images objects backups secrets hosts details machines shares buckets archives \
        mirrors agents damage";
    topics.split(' ').for_each(|topic| script.run_file(&format!("{topic}.txt")));
    script.assert_kept("data.txt");
}

#[test]
fn exit_codes_and_json_fields_of_the_commands_for_customers_feeds_and_arrivals_are_kept() {
    needs!("openssl");
    let mut script = Script::new(14);
    script.run_file("peers.txt");
    script.facts.clear();
    let topics = "customers websites feeds versions arrivals compression certificates repeats bills recovery";
    topics.split(' ').for_each(|topic| script.run_file(&format!("{topic}.txt")));
    script.assert_kept("customers.txt");
}

#[test]
fn a_json_field_may_be_added_and_nothing_may_change() {
    let facts = |text: &str| {
        let (code, stdout) = text.split_once(' ').expect("an exit code and the output");
        let outcome = Outcome { code: code.parse().expect("a number"), stdout: stdout.into(), stderr: String::new() };
        let mut facts = Facts::new();
        record("list", true, &outcome, &mut facts);
        facts
    };
    let allowed = [("\"id\"", "\"new\": 1, \"id\""), ("7", "8"), ("null", "\"known\"")];
    let broken = [("0 ", "1 "), ("\"id\"", "\"number\""), ("7", "\"7\""), ("7", "null"), (", \"error\": null", "")];
    assert_verdicts(r#"0 [{"id": 7, "error": null}]"#, facts, &allowed, &broken);
}
