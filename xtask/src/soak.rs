//! `cargo xtask soak`: every test at full size with a fresh seed, and searches for new defects, in shards.

mod passes;
mod shards;
mod work;

use crate::resources::Needs;
use crate::steps::{self, Outcome};
use passes::{Pass, Passes};
use shards::{Shard, Work};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use work::Soak;

/// The length of a search, so that its shard takes about ten minutes.
const SEARCH_MINUTES: u64 = 9;
/// A shard that takes longer should be split.
const SHARD_MINUTES_MAX: u64 = 15;
/// A name for all shards that are not searches.
const TESTS: &str = "tests";

struct Options {
    minutes: u64,
    seed: u64,
    /// Names of the shards to run; empty for all.
    only: Vec<String>,
    skipped: Vec<String>,
    /// How many of them run, stalest first.
    count: usize,
    is_listing: bool,
}

/// Runs the soak. A shard that fails does not stop the others.
pub fn run(root: &Path, arguments: &[String]) -> ExitCode {
    let options = match Options::parse(arguments) {
        Ok(options) => options,
        Err(why) => {
            eprintln!("{why}");
            return crate::usage();
        }
    };
    if options.is_listing {
        return steps::verdict("the list", || list(root, &options));
    }
    steps::task(root, "the soak", Needs::SOAK, || {
        let chosen = options.choose(root, &Passes::read(root)?)?;
        let commit = tested_commit(root);
        crate::build::all(root)?;
        let soak = Soak { root, seed: options.seed, time: Duration::from_secs(options.minutes * 60) };
        steps::all(chosen.into_iter().map(|(shard, _)| run_shard(&soak, shard, &commit)))
    })
}

fn list(root: &Path, options: &Options) -> Outcome {
    let passes = Passes::read(root)?;
    for (shard, age) in options.choose(root, &passes)? {
        println!("{}{}", passes.line(shard), age.map(|age| format!(" min, {age} commits ago")).unwrap_or_default());
    }
    Ok(())
}

/// Runs a shard, and records its pass if that is true of `commit`, which was checked out when the soak began.
fn run_shard(soak: &Soak<'_>, shard: &Shard, commit: &Result<String, String>) -> Outcome {
    let started = steps::now();
    let again = format!("cargo xtask soak {} --seed {}", shard.name, soak.seed);
    println!("repeat this shard with `{again}`");
    steps::timed(shard.name, || soak.run(shard)).map_err(|why| format!("{why}\nrepeat it with `{again}`"))?;
    let minutes = started.elapsed().as_secs().div_ceil(60);
    if minutes > SHARD_MINUTES_MAX && matches!(shard.work, Work::Tests(_) | Work::Table(_)) {
        println!("warning: {} took {minutes} minutes; split it in xtask/src/soak/shards.rs", shard.name);
    }
    // Nextest compiles what was edited since the last shard.
    let commit = match tested_commit(soak.root) {
        _ if is_search(shard) && soak.time.as_secs() < SEARCH_MINUTES * 60 => {
            Err(format!("--minutes is below {SEARCH_MINUTES}"))
        }
        Ok(present) if commit.as_ref() != Ok(&present) => Err("the checkout has changed meanwhile".to_owned()),
        present => present,
    };
    match commit {
        Ok(commit) => {
            Passes::record(soak.root, shard, Pass { commit: commit.clone(), minutes })?;
            println!("{} passed on {commit}; commit {}", shard.name, passes::FILE);
        }
        Err(why) => println!("{} passed, but that is not recorded: {why}", shard.name),
    }
    Ok(())
}

/// The commit of which a pass would be true, or why there is none.
fn tested_commit(root: &Path) -> Result<String, String> {
    if let Some(name) = ["CAIRN_BIN", work::TABLE].into_iter().find(|name| std::env::var_os(name).is_some()) {
        return Err(format!("{name} is set"));
    }
    if !crate::git(root, &["status", "--porcelain", "--", ".", &format!(":!{}", passes::FILE)])?.is_empty() {
        return Err("the working tree has changes that are not committed".to_owned());
    }
    Ok(crate::git(root, &["rev-parse", "--short=12", "HEAD"])?.trim().to_owned())
}

fn is_search(shard: &Shard) -> bool {
    !matches!(shard.work, Work::Tests(_) | Work::Table(_))
}

fn is_named(shard: &Shard, name: &str) -> bool {
    name == shard.name || (name == TESTS && !is_search(shard))
}

impl Options {
    fn parse(arguments: &[String]) -> Result<Self, String> {
        // The standard library keys its hashers from the operating system's random source.
        let seed = RandomState::new().build_hasher().finish() >> 16;
        let only = Vec::new();
        let skipped = Vec::new();
        let mut options = Self { minutes: SEARCH_MINUTES, seed, only, skipped, count: usize::MAX, is_listing: false };
        let mut words = arguments.iter().peekable();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
            match word.as_str() {
                "--minutes" => options.minutes = number::<u32>(word, value()?)?.into(),
                "--seed" => options.seed = number(word, value()?)?,
                "--only" => options.only.push(shard_name(value()?)?),
                "--skip" => options.skipped.push(shard_name(value()?)?),
                "--list" => options.is_listing = true,
                "--stalest" => {
                    let count = words.next_if(|next| next.starts_with(|c: char| c.is_ascii_digit()));
                    options.count = count.map_or(Ok(1), |count| number(word, count))?;
                }
                flag if flag.starts_with('-') => return Err(format!("unknown option {flag}")),
                name => options.only.push(shard_name(name)?),
            }
        }
        Ok(options)
    }

    /// The shards to run with their ages in commits, stalest first.
    fn choose(&self, root: &Path, passes: &Passes) -> Result<Vec<(&'static Shard, Option<u64>)>, String> {
        let age = |commit: &str| {
            crate::git(root, &["rev-list", "--count", &format!("{commit}..HEAD")]).ok()?.trim().parse().ok()
        };
        let mut chosen = passes.stalest_first(age);
        chosen.retain(|(shard, _)| {
            let is_in = |names: &[String]| names.iter().any(|name| is_named(shard, name));
            (self.only.is_empty() || is_in(&self.only)) && !is_in(&self.skipped)
        });
        chosen.truncate(self.count);
        if chosen.is_empty() { Err("the options leave no shard".to_owned()) } else { Ok(chosen) }
    }
}

fn number<T: std::str::FromStr>(flag: &str, value: &str) -> Result<T, String> {
    value.parse().map_err(|_| format!("{flag} takes a number, not {value:?}"))
}

fn shard_name(name: &str) -> Result<String, String> {
    if shards::ALL.iter().any(|shard| is_named(shard, name)) {
        return Ok(name.to_owned());
    }
    let names: Vec<&str> = shards::ALL.iter().map(|shard| shard.name).collect();
    Err(format!("there is no shard {name:?}; the shards are {}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options, String> {
        Options::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn bad_options_are_refused_with_the_cause() {
        let soak = parse("--minutes 5 --seed 7 --only fuzz").unwrap();
        assert_eq!((soak.minutes, soak.seed, soak.only), (5, 7, vec!["fuzz".to_owned()]));
        for (line, cause) in [("--minutes", "needs a value"), ("--minutes x", "a number"), ("--only x", "chaos")] {
            assert!(parse(line).err().unwrap().contains(cause), "{line}");
        }
    }

    #[test]
    fn options_choose_among_the_stalest_shards() {
        let chosen = |line: &str| {
            let chosen = parse(line)?.choose(&crate::root(), &Passes::default())?;
            Ok::<_, String>(chosen.iter().map(|(shard, _)| shard.name).collect::<Vec<_>>())
        };
        assert_eq!(chosen("--stalest").unwrap(), ["simulator"]);
        assert_eq!(chosen("--stalest 2 --skip planted").unwrap(), ["simulator", "fuzz"]);
        assert_eq!(chosen("--stalest tests").unwrap(), ["table-local"]);
        assert_eq!(chosen("s3 --only chaos").unwrap(), ["chaos", "s3"]);
        assert!(chosen("s3 --skip tests").unwrap_err().contains("no shard"));
    }
}
