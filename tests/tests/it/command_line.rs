//! The command line as a whole: its help, the five verbs of each noun, tables, and `-o json`.

use cairn_tests::cluster::{Cluster, unprivileged_scratch};
use cairn_tests::process::{self, HANGS, Outcome};
use serde_json::{Value, json};
use std::path::Path;

/// Commands that would work on this host, or run on, without a cluster. They are only given a wrong option.
const NEED_NO_CLUSTER: &str = "bench, completions, csi, discover, disk, drive, ha join, ha supervisor, make-report, \
    mount, msm serve, node, preflight, quickstart, snapshot send, volume attach, volume detach";

/// Runs a line without privileges, on a host that knows no cluster.
fn alone(dir: &Path, line: &str) -> Outcome {
    let mut command = process::unprivileged(process::binary());
    command.args(line.split_whitespace()).current_dir(dir).env("CAIRN_CONFIG_DIR", dir.join("etc"));
    command.env_remove("CAIRN_CLUSTER").env("CAIRN_DISCOVERY", "off").env("NO_COLOR", "1");
    process::run(&mut command, HANGS)
}

fn one_value(line: &str, outcome: &Outcome) -> Value {
    serde_json::from_str(&outcome.stdout).unwrap_or_else(|error| panic!("{line}: {error}: {outcome:?}"))
}

/// The commands below `path` that have no subcommands, each with its usage.
pub fn leaves(dir: &Path, path: &str) -> Vec<(String, String)> {
    let line = if path.is_empty() { "help --all".to_owned() } else { format!("{path} -h") };
    let help = alone(dir, &line).must_succeed(&line);
    let list = match help.split_once("\nCommands:\n") {
        Some((_, rest)) => rest.split("\n\n").next(),
        None => help.split_once("\nAliases:\n").map(|(commands, _)| commands),
    };
    let Some(list) = list else {
        let usage = help.lines().find_map(|line| line.strip_prefix(&format!("Usage: cairn {path}")));
        return vec![(path.to_owned(), usage.unwrap_or_else(|| panic!("{path}: {help}")).to_owned())];
    };
    let names = list.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names = names.filter(|name| !["", "help"].contains(name));
    names.flat_map(|name| leaves(dir, format!("{path} {name}").trim_start())).collect()
}

/// The required options of a usage, with `1` for every value. Of alternatives it takes the first.
fn required_words(usage: &str) -> String {
    let mut words = Vec::new();
    let mut depth = 0;
    let mut is_passed_over = false;
    for word in usage.split_whitespace() {
        let first = word.split('|').next().unwrap_or(word).trim_start_matches('<');
        if !is_passed_over && !word.starts_with('[') {
            words.push(if first.starts_with('-') { first } else { "1" });
        }
        depth += word.matches(['<', '[']).count();
        depth -= word.matches(['>', ']']).count();
        is_passed_over = depth > 0 && (is_passed_over || word.contains(['|', '[']));
    }
    words.join(" ")
}

#[test]
fn the_help_is_short_and_names_every_command() {
    let scratch = unprivileged_scratch();
    let done = |line: &str| alone(scratch.path(), line).must_succeed(line);
    let help = done("--help");
    let all = done("help --all");
    assert!(help.lines().count() <= 60 && help.lines().all(|line| line.chars().count() <= 80), "{help}");
    assert!(help == done("-h") && help == done("help") && help == alone(scratch.path(), "").stderr);
    assert!(help.contains("Common commands:\n  stat ") && all.contains("\n  rm-cs "), "{help}{all}");
    let commands = all.split_once("\nAliases:\n").expect("aliases").0;
    for name in commands.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()) {
        assert!(help.split([' ', ',', '\n']).any(|word| word == name), "{name} is missing: {help}");
    }
    assert!(done("help cs delete").contains("Usage: cairn cs delete [OPTIONS] <ID>"));
    assert!(done("help rm-cs").contains("Usage: cairn rm-cs [OPTIONS] <ID>"));
    alone(scratch.path(), "iscsi show").must_fail("no target", 2, "Usage: cairn iscsi show --target");
}

#[test]
fn every_command_prints_one_json_value_when_it_fails() {
    let scratch = unprivileged_scratch();
    let all = leaves(scratch.path(), "");
    let mut have_run = 0;
    for (path, usage) in &all {
        let is_left_out =
            NEED_NO_CLUSTER.split(',').any(|it| format!("{path} ").starts_with(&format!("{} ", it.trim())));
        let words = if is_left_out { "--no-such-option".to_owned() } else { required_words(usage) };
        let line = format!("-o json {path} {words}");
        let outcome = alone(scratch.path(), &line);
        let value = one_value(&line, &outcome);
        if outcome.code != 0 {
            assert_eq!(value["error"]["exit_code"], outcome.code, "{line}: {outcome:?}");
            let [message, stderr] = [value["error"]["message"].as_str().expect("a message"), &outcome.stderr]
                .map(|text| text.split_whitespace().collect::<String>());
            assert!(!message.is_empty() && stderr.contains(&message), "{line}: {outcome:?}");
        }
        have_run += usize::from(!outcome.stderr.starts_with("error: "));
    }
    assert!(all.len() > 250 && have_run > 150, "{have_run} of {} got past the parser", all.len());
}

#[test]
fn usage_errors_and_text_become_json_and_data_stays() {
    let scratch = unprivileged_scratch();
    let run = |line: &str| alone(scratch.path(), line);
    let text = run("volume nothing");
    for option in ["-o json", "-ojson", "-o=json", "--output json", "--output=json"] {
        let line = format!("volume nothing {option}");
        let outcome = run(&line);
        let error =
            json!({"code": "invalid", "kind": "usage", "exit_code": 2, "message": "unrecognized subcommand 'nothing'"});
        assert_eq!(one_value(&line, &outcome), json!({"ok": false, "error": error}));
        assert_eq!((outcome.code, &outcome.stderr), (2, &text.stderr));
    }
    assert_eq!(text.stdout + &run("volume nothing -- -o json").stdout, "");
    for line in ["-o json", "-o json volume", "cluster cmd other volume list -o json"] {
        assert_eq!(one_value(line, &run(line))["error"]["kind"], "usage");
    }
    assert_eq!(one_value("man-pages", &run("-o json man-pages man")), json!({"ok": true}));
    for page in ["cairn-cs-delete", "cairn-rm-cs", "cairn-user-show"] {
        assert!(scratch.path().join(format!("man/{page}.1")).exists(), "{page}");
    }
    // The simulator's library prints its trace itself.
    let traced = run("-o json sim --seed 1 --faultless --trace");
    assert!(one_value("sim", &traced)["output"][0].is_string() && !traced.stderr.is_empty());
    assert_eq!(["ok", "seed"].map(|field| one_value("sim", &traced)[field].clone()), [json!(true), json!(1)]);
    assert_eq!(run("-o json completions bash").stdout, run("completions bash").stdout);
    for line in ["-o json volume export a -", "-o json snapshot send a@b"] {
        assert_eq!((run(line).code, run(line).stdout.as_str()), (2, ""), "{line}");
    }
}

/// Each line has a cell wherever a title starts.
fn assert_aligned(table: &str) {
    let header = table.lines().next().expect("a header");
    let starts = header.match_indices("  ").map(|(at, _)| at + 2).filter(|at| !header[*at..].starts_with(' '));
    for at in starts {
        assert!(table.lines().all(|line| line[..at].ends_with("  ") && !line[at..].starts_with(' ')), "{table}");
    }
    assert!(header == header.trim().to_uppercase() && table.lines().count() > 1, "{table}");
}

#[test]
fn things_are_created_listed_shown_changed_and_deleted_under_their_nouns() {
    let cluster = Cluster::start_with_quorum(4 * HANGS);
    let run = |line: &str| cluster.cairn(&line.split(' ').collect::<Vec<_>>());
    let text = |line: &str| run(line).must_succeed(line);
    let json = |line: &str| -> Value { serde_json::from_str(&text(&format!("-o json {line}"))).expect(line) };
    let long = "before-rollback-20260101T000000Z-and-more";
    let host = "nqn.2026-01.org.example:host";
    let changes = format!(
        "volume create v 1M, volume create w 1M, snapshot create v a, snapshot create v {long}, \
         template create {long} tier=0, token create t --role viewer, config set mds.wd.offline_tout=7m, \
         kv create k one, kv set k two, directory create /d, directory set /d quota-files=5, nfs export create /d, \
         nfs export set /d --read-only, iscsi create --name t, iscsi lun create -t t --volume v, nvme create s, \
         nvme namespace create s w, nvme host create s {host}, s3 user create u, silence create --all --for 1h, \
         backup target create b {}, backup policy create p --target b --keep daily=1 --tag none",
        cluster.dir().join("backups").display()
    );
    std::fs::create_dir(cluster.dir().join("backups")).expect("create the target");
    changes.split(", ").for_each(|line| drop(json(line)));
    run("kv create k three").must_fail("a key that exists", 1, "revision");
    let key = json("s3 key list")[0]["access_key"].as_str().expect("a key").to_owned();
    for (line, pointer, expected) in [
        ("cs show CS#1026", "/id", json!(1026)),
        ("cs list", "/3/id", json!(1028)),
        ("mds show 2", "/id", json!(2)),
        ("disk show 1027", "/id", json!(1027)),
        ("config show mds.wd.offline_tout", "/value", json!("420")),
        ("event show 1", "/number", json!(1)),
        ("kv show k", "/value", json!("two")),
        ("directory list", "/0/quota_files", json!(5)),
        ("nfs export show /d", "/read_only", json!(true)),
        ("token show t", "/role", json!("viewer")),
        ("iscsi show -t t", "/luns/0/volume", json!("v")),
        ("iscsi lun show v", "/0/target", json!("t")),
        ("nvme show s", "/hosts/0", json!(host)),
        ("nvme host list", "/0/subsystem", json!("s")),
        ("nvme namespace show w", "/0/id", json!(1)),
        (&format!("s3 key show {key}"), "/user", json!("u")),
        ("backup target show b", "/name", json!("b")),
        ("backup policy show p", "/policy/target", json!("b")),
    ] {
        assert_eq!(json(line).pointer(pointer), Some(&expected), "{line}: {}", json(line));
    }
    for noun in "volume, snapshot, template, token, cs, mds, client, directory, nvme, iscsi lun, s3 user".split(", ") {
        assert_aligned(&text(&format!("{noun} list")));
    }
    assert!(text("cs show 1025").starts_with("id  "));
    assert_eq!(text("snapshot show v@a"), text("snapshot info v@a"));
    assert_eq!(text("config list"), text("get-config"));
    let is_offered = || text("complete -- volume show").lines().any(|name| name == "w").then_some(());
    process::poll("the completion offers volumes", HANGS, is_offered);
    let missing = run("-o json cs show 7");
    missing.must_fail("no such server", 1, "no chunk server matches `7`");
    assert_eq!(one_value("cs show", &missing)["error"]["kind"], "failed");
    assert_eq!(run("user show nobody").stdout, "");

    assert_eq!(json("nvme namespace delete s 1")["namespaces"], json!([]));
    assert_eq!(json("iscsi lun delete -t t --lun 1")["luns"], json!([]));
    for line in ["nfs export delete /d", "kv delete k"] {
        assert_eq!(json(line), json!({"ok": true}), "{line}");
    }
    assert_eq!(json("volume delete w --trash")["trashed"]["name"], "w");
    assert_eq!(json("volume purge w --yes")["purged"][0]["name"], "w");
    let events = text("event list -n 1000 -o json");
    assert!(events.lines().all(|line| serde_json::from_str::<Value>(line).is_ok()), "{events}");
    assert!(events.contains("cairn -o json kv set k (hidden)") && !events.contains(" show "), "{events}");
}
