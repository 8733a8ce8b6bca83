//! `cargo xtask weight`: the machine code of each crate in a release build, and the limit of their total.

mod code;
mod libraries;
mod limit;

use crate::steps::{self, Outcome};
use code::Code;
use libraries::Library;
use limit::Toolchain;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

/// The table names this many dependencies, and sums the others.
const DEPENDENCIES_NAMED_MAX: usize = 10;

/// Prints the weight of this checkout or of another. Only the shard fails because of the limit.
pub fn run(root: &Path, arguments: &[String]) -> ExitCode {
    let checkout = match arguments {
        [] => root,
        [flag, path] if flag == "--checkout" => Path::new(path),
        _ => return crate::usage(),
    };
    steps::verdict("the measurement", || {
        let toolchain = Toolchain::of(checkout)?;
        let total = weigh(root, checkout)?;
        let (Ok(comparison) | Err(comparison)) = limit::compare(&limit::read(root)?, &toolchain, total);
        println!("{comparison}");
        Ok(())
    })
}

/// The shard `weight` of the soak.
pub fn check(root: &Path) -> Outcome {
    let limits = limit::read(root)?;
    let toolchain = Toolchain::of(root)?;
    let total = weigh(root, root)?;
    println!("{}", limit::compare(&limits, &toolchain, total)?);
    Ok(())
}

/// Builds the release of `checkout`, prints its table, and returns the total in bytes.
fn weigh(root: &Path, checkout: &Path) -> Result<u64, String> {
    let libraries = libraries::build(root, checkout)?;
    let members = libraries.iter().filter(|library| library.is_member);
    let members: BTreeSet<&str> = members.map(|library| library.name.as_str()).collect();
    let mut weights = Vec::new();
    for library in &libraries {
        weights.push((library, Code::of(library, &members)?));
    }
    weights.sort_by_key(|(_, code)| Reverse(code.size));
    let (own, dependencies): (Vec<_>, Vec<_>) = weights.iter().copied().partition(|(library, _)| library.is_member);
    if sum(&own).size == 0 {
        return Err("Cairn's libraries have no machine code, as happens with link-time optimization".to_owned());
    }
    print_table(&own, &dependencies);
    let total = sum(&weights);
    print_row("Total", total);
    Ok(total.size)
}

fn sum(weights: &[(&Library, Code)]) -> Code {
    Code {
        size: weights.iter().map(|(_, code)| code.size).sum(),
        foreign_size: weights.iter().map(|(_, code)| code.foreign_size).sum(),
    }
}

fn print_table(own: &[(&Library, Code)], dependencies: &[(&Library, Code)]) {
    println!("{:28} {:>10} {:>24}", "Crate", "Code (kB)", "Of other Cairn crates");
    for (library, code) in own {
        print_row(&library.name, *code);
    }
    print_row(&format!("Cairn's {} crates", own.len()), sum(own));
    println!();
    let (named, others) = dependencies.split_at(dependencies.len().min(DEPENDENCIES_NAMED_MAX));
    for (library, code) in named {
        print_row(&library.name, *code);
    }
    print_row(&format!("{} others", others.len()), sum(others));
    print_row(&format!("All {} dependencies", dependencies.len()), sum(dependencies));
    println!();
}

fn print_row(name: &str, code: Code) {
    println!("{name:28} {:>10} {:>24}", code.size / 1000, code.foreign_size / 1000);
}

/// The standard output of a command, which must succeed. Its progress and errors go to the terminal.
fn output(command: &mut Command) -> Result<String, String> {
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| format!("{command:?} could not start: {error}"))?;
    if !output.status.success() {
        return Err(format!("{command:?} ended with {}", output.status));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
