//! Runs seeds without building the whole product: `seeds FIRST [COUNT [APART]] [--trace] [--faultless] [--fsx]`, with a
//! planted bug when `CAIRN_PLANT` names one. Prints every broken seed, then what was found how often.
//! `seeds planted NAME [SEEDS_MAX]` looks for a planted bug; `seeds planted all --keep` notes which seed showed each.
//! `seeds planted again --keep` looks only for those that the seeds noted do not show any more.
//! `seeds hits COUNT NAME...` counts how many of the first seeds of its scene expose each planted bug.

use cairn_sim::many::run_many;
use cairn_sim::planted::{PLANTED, Proven, Search, prove_each};
use cairn_sim::run::{Options, run};
use std::collections::BTreeMap;

const REMEMBERED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/planted-seeds.txt");

#[expect(clippy::disallowed_methods, reason = "the speed of the simulator is wall-clock time")]
fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let flag = |name: &str| args.iter().any(|arg| arg == name);
    let plain: Vec<&String> = args.iter().filter(|arg| !arg.starts_with("--")).collect();
    if plain.first().is_some_and(|word| *word == "planted") {
        let name = plain.get(1).map_or("all", |name| name.as_str());
        let number = plain.get(2).and_then(|word| word.parse().ok());
        assert!(!flag("--keep") || ["all", "again"].contains(&name), "--keep would forget the seeds of the other bugs");
        let proven = match name {
            "again" => prove_all_again(),
            _ => cairn_sim::planted::prove(name, number),
        };
        match proven {
            Ok(proven) => {
                if flag("--keep") {
                    keep(&proven);
                }
                std::process::exit(i32::from(proven.missed > 0));
            }
            Err(why) => panic!("{why}"),
        }
    }
    let number = |at: usize| plain.get(at).and_then(|word| word.parse::<u64>().ok());
    if plain.first().is_some_and(|word| *word == "hits") {
        let count = number(1).expect("a number of seeds");
        for name in &plain[2..] {
            print_hits(name, count);
        }
        return;
    }
    let first = number(0).unwrap_or(1);
    let count = number(1).unwrap_or(1);
    let apart = number(2).unwrap_or(1);
    let options = Options {
        verbose: flag("--trace"),
        frames: flag("--frames"),
        faultless: flag("--faultless"),
        fsx: flag("--fsx"),
        planted: std::env::var("CAIRN_PLANT").ok().map(|name| {
            let known = PLANTED.iter().find(|bug| bug.name == name);
            known.expect("a planted bug of the list").name
        }),
    };
    let begun = std::time::Instant::now();
    if count == 1 {
        println!("{}", run(first, &options));
        return;
    }
    let seeds = (first..).step_by(apart as usize).take(count as usize);
    let summary = run_many(seeds, &options, |_| true);
    let mut found: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for outcome in &summary.broken {
        println!("{outcome}\n");
        let broken = outcome.broken.as_ref().expect("it is listed as broken");
        let key: String = broken.detail.lines().next().unwrap_or_default().chars().take(100).collect();
        found.entry(format!("{:?} {key}", broken.invariant)).or_default().push(outcome.seed);
    }
    let real = begun.elapsed().as_secs_f64();
    for (what, seeds) in &found {
        println!("{:5} x {what}: {seeds:?}", seeds.len());
    }
    let not_judged = &summary.names_not_judged;
    println!("shared names not judged in {} seeds: {not_judged:?}", not_judged.len());
    println!(
        "{count} seeds, {} broken; {:.1} seeds/s, {:.0} virtual seconds a second, {:.0} events/s",
        summary.broken.len(),
        count as f64 / real,
        summary.virtual_ns as f64 / 1e9 / real,
        summary.steps as f64 / real
    );
}

fn prove_all_again() -> Result<Proven, String> {
    let remembered = std::fs::read_to_string(REMEMBERED).map_err(|error| format!("read {REMEMBERED}: {error}"))?;
    let all: Vec<_> = PLANTED.iter().collect();
    prove_each(&all, |bug| Search::from_remembered(bug, &remembered))
}

/// Prints a line of `sim/planted-gate.txt` for each verdict of a bug.
fn print_hits(name: &str, count: u64) {
    assert!(cairn_stdx::planted::available(), "this build carries no planted bugs");
    assert!(PLANTED.iter().any(|bug| bug.name == name), "no planted bug is called {name}");
    for bug in PLANTED.iter().filter(|bug| bug.name == name) {
        let hits = bug.first_seeds(count).filter_map(|seed| bug.exposed_by(seed)).count();
        println!("{} {hits}/{count}", bug.key());
    }
}

/// Notes which seed showed each planted bug.
fn keep(proven: &Proven) {
    let lines: String = proven.seeds.iter().map(|(name, breaks, seed)| format!("{name} {breaks:?} {seed}\n")).collect();
    std::fs::write(REMEMBERED, lines).expect("the source tree can be written");
}
