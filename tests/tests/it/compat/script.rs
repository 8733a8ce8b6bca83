//! Runs commands, and collects their exit codes and the paths and types of their JSON fields.
//!
//! A file in `scripts/` has one topic, and may use what earlier scripts of its test have made. Each line is a step:
//!
//! | Line | Step |
//! |---|---|
//! | `[VARIABLE=VALUE] WORDS [< INPUT] [# LABEL]` | Runs `cairn`. The label tells apart two runs of one line. |
//! | `set NAME POINTER WORDS` | The same, and keeps that part of the JSON, or all of it for `-`, as `$NAME`. |
//! | `start NAME WORDS`, `stop NAME` | Starts `cairn` in the background, or stops it with SIGTERM. |
//! | `until [COUNTx]TEXT WORDS` | Waits until `cairn` succeeds and prints the text, or anything for `-`. |
//! | `listens ADDRESS` | Waits until a server accepts connections. |
//! | `run PROGRAM WORDS` | Runs another program. |
//! | `ignore TEXT` | Forgets the facts that contain the text, because they depend on the timing. |
//! | `write ADDRESS VOLUME` | Writes to a volume over NBD. |
//! | `bucket ADDRESS USER NAME` | Creates an S3 bucket. |
//! | `lock ADDRESS EXPORT FILE` | Creates and locks a file over NFSv4. |
//!
//! `ADDR0`, `ADDR1` and so on are addresses, which a path may follow. `@FILE` is the content of a file, `$ROOT` is the
//! working directory, and `$STAND_INS` is `scripts/`.

use super::snapshot::{Facts, assert_kept, is_recording};
use super::workspace;
use crate::by_hand::{Node, free_addrs};
use crate::nfs::version4::create_locked_file;
use crate::s3::S3;
use cairn_tests::cluster::scratch;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, Outcome, poll};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

pub struct Script {
    pub node: Node,
    pub addrs: Vec<String>,
    pub facts: Facts,
    pub variables: BTreeMap<String, String>,
    scratch: tempfile::TempDir,
}

impl Script {
    pub fn new(addr_count: usize) -> Self {
        let scratch = scratch();
        let addrs = free_addrs(addr_count);
        let paths = [("STAND_INS", scripts()), ("ROOT", scratch.path().to_owned())];
        let variables = paths.map(|(name, path)| (name.to_owned(), path.display().to_string())).into();
        let mut node = Node::new(scratch.path(), "etc");
        node.env.push(("CAIRN_ATTACH_DIR", scratch.path().join("attach").display().to_string()));
        Self { node, addrs, facts: Facts::new(), variables, scratch }
    }

    pub fn root(&self) -> &Path {
        self.scratch.path()
    }

    /// Runs `line` with `input`. `label` tells apart two runs of one line.
    pub fn run_with(&mut self, label: &str, line: &str, input: &str) -> Outcome {
        let outcome = self.attempt(line, input);
        let step = format!("{line}{label}");
        eprintln!("{step}: exit {}\n{}", outcome.code, outcome.stderr);
        record(&step, line.ends_with("-o json"), &outcome, &mut self.facts);
        outcome
    }

    pub fn run(&mut self, lines: &[&str]) {
        for line in lines {
            self.run_with("", line, "");
        }
    }

    /// Runs the steps of a file in `scripts/`.
    pub fn run_file(&mut self, name: &str) {
        let text = std::fs::read_to_string(scripts().join(name)).expect("read the script");
        text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).for_each(|line| self.step(line));
    }

    /// Compares the facts so far with a file of the snapshot.
    #[track_caller]
    pub fn assert_kept(&self, name: &str) {
        let mut facts = self.facts.clone();
        if is_recording() {
            facts.retain(|fact| !is_implied(fact, &self.facts));
        }
        assert_kept(name, &facts.iter().map(|fact| by_object(fact)).collect());
    }

    /// Records the exit code of a process that was started under `name`.
    pub fn ends(&mut self, name: &str, step: &str) {
        let status = poll(step, HANGS, || self.node.child(name).try_wait().expect("wait"));
        self.node.running.retain(|(other, _)| other != name);
        self.facts.insert(format!("{step}: exit {}", status.code().unwrap_or(-1)));
    }

    pub fn terminate(&mut self, name: &str) {
        process::signal(self.node.child(name).id(), libc::SIGTERM);
        self.ends(name, &format!("{name} after SIGTERM"));
    }

    /// Forgets the facts so far that contain `text`.
    pub fn ignore(&mut self, text: &str) {
        self.facts.retain(|fact| !fact.contains(text));
    }

    /// Writes to a volume, and returns the connection.
    pub fn write(&self, addr: &str, volume: &str) -> NbdClient {
        let port = addr.parse::<SocketAddr>().expect("an address").port();
        let mut nbd = poll("the export serves", HANGS, || NbdClient::connect(port, volume).ok());
        nbd.write_durable_at(&[7; 4096], 0).expect("write");
        nbd
    }

    fn step(&mut self, line: &str) {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["set", name, pointer, ref words @ ..] => {
                let json: Value = self.command(&words.join(" ")).must_succeed(line).parse().expect(line);
                let text = || json.pointer(pointer).and_then(Value::as_str).expect(line).to_owned();
                self.variables.insert(name.to_owned(), if pointer == "-" { json.to_string() } else { text() });
            }
            ["start", name, ref words @ ..] => {
                let words: Vec<String> = words.iter().map(|word| self.expand(word)).collect();
                self.node.start(name, &words.iter().map(String::as_str).collect::<Vec<_>>());
            }
            ["stop", name] => self.terminate(name),
            ["until", wanted, ref words @ ..] => {
                let counted = wanted.split_once('x').and_then(|(count, text)| Some((count.parse().ok()?, text)));
                let (count, text) = counted.unwrap_or((usize::from(wanted != "-"), wanted));
                poll(line, HANGS, || {
                    let outcome = self.attempt(&words.join(" "), "");
                    let printed: String = outcome.stdout.split_whitespace().collect();
                    (outcome.code == 0 && printed.matches(text).count() >= count).then_some(())
                });
            }
            ["listens", addr] => drop(poll(line, HANGS, || TcpStream::connect(self.expand(addr)).ok())),
            ["run", program, ref words @ ..] => {
                process::run(Command::new(program).args(words).current_dir(self.root()), HANGS).must_succeed(line);
            }
            ["ignore", ref words @ ..] => self.ignore(&words.join(" ")),
            ["write", addr, volume] => drop(self.write(&self.expand(addr), volume)),
            ["bucket", addr, user, name] => {
                let s3 = S3::at(&self.expand(addr), &self.expand(user).parse().expect("a user"));
                s3.put(&format!("/{name}"), "").ok();
            }
            ["lock", addr, export, name] => {
                let addr: SocketAddr = self.expand(addr).parse().expect("an address");
                create_locked_file(addr.port(), export, name);
            }
            _ => drop(self.command(line)),
        }
    }

    fn command(&mut self, line: &str) -> Outcome {
        let (line, label) =
            line.split_once(" # ").map_or((line, String::new()), |(it, text)| (it, format!(" ({text})")));
        let (line, input) = line.split_once(" < ").unwrap_or((line, ""));
        self.run_with(&label, line, &format!("{}\n", self.expand(input)))
    }

    fn attempt(&mut self, line: &str, input: &str) -> Outcome {
        let mut words = line.split(' ').map(|word| self.expand(word)).collect::<Vec<_>>();
        let program = self.node.program.clone();
        if words[0].contains('=') {
            words.insert(1, program.display().to_string());
            self.node.program = "env".into();
        }
        let outcome = self.node.with_password(&words.iter().map(String::as_str).collect::<Vec<_>>(), input);
        self.node.program = program;
        outcome
    }

    fn expand(&self, word: &str) -> String {
        if let Some((before, rest)) = word.split_once("ADDR") {
            let (number, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let addr = &self.addrs[number.parse::<usize>().expect("a number")];
            return format!("{before}{addr}{path}");
        }
        match word.split_once('@').filter(|(before, _)| before.is_empty() || before.ends_with('=')) {
            Some((before, file)) => {
                before.to_owned() + std::fs::read_to_string(self.root().join(file)).expect(file).trim()
            }
            None => {
                self.variables.iter().fold(word.to_owned(), |word, (name, it)| word.replace(&format!("${name}"), it))
            }
        }
    }
}

fn scripts() -> PathBuf {
    workspace().join("tests/tests/it/compat/scripts")
}

/// True for the presence of a field whose type is known, and for the type of one whose content is known.
fn is_implied(fact: &str, facts: &Facts) -> bool {
    let has = |prefix: String| facts.range(prefix.clone()..).next().is_some_and(|other| other.starts_with(&prefix));
    match fact.rsplit_once(" is ") {
        Some((path, "object")) => has(format!("{path}.")),
        Some((path, "array")) => has(format!("{path}[]")),
        _ => has(format!("{fact} is ")),
    }
}

/// Makes the object that has a field the subject, so that the snapshot lists equal objects once.
fn by_object(fact: &str) -> String {
    let field = fact.split_once(": $").and_then(|(step, path)| Some((step, path.rsplit_once('.')?)));
    match field {
        Some((step, (object, field))) => format!("{step} ${object}: {}", field.replace(" is ", " ")),
        None => fact.to_owned(),
    }
}

/// Adds the facts of one run.
pub fn record(step: &str, is_json: bool, outcome: &Outcome, facts: &mut Facts) {
    facts.insert(format!("{step}: exit {}", outcome.code));
    if is_json {
        for value in serde_json::Deserializer::from_str(&outcome.stdout).into_iter() {
            let value = value.unwrap_or_else(|error| panic!("{step}: {error}\n{}", outcome.stdout));
            fields(&format!("{step}: $"), &value, facts);
        }
    }
}

/// Adds a fact for the presence of each field, and one for its type unless it is null.
pub fn fields(path: &str, value: &Value, facts: &mut Facts) {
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
