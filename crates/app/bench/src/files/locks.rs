//! The cost of locks that no other host wants: SQLite on a default mount, beside one with `local-locks`.

use super::Mount;
use crate::report::{Goal, Line};
use anyhow::{Context as _, Result, ensure};
use std::path::Path;
use std::process::Command;

const ROUNDS: usize = 5;
const TARGET_PERCENT: f64 = 50.0;
/// Prints the queries of one second. Each is a transaction of its own.
const READER: &str = "
import sqlite3, sys, time
database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.execute('pragma journal_mode=' + sys.argv[2])
database.execute('create table if not exists t as select 1')
count = 0
end = time.monotonic() + 1
while time.monotonic() < end:
    count += len(database.execute('select * from t').fetchall())
print(count)
";

/// The mounts take turns, and the median pair counts.
pub(super) fn lines(dir: &Path) -> Result<Vec<Line>> {
    let default = Mount::new(dir, None)?;
    let local = Mount::new(&dir.join("local-locks"), Some("local-locks"))?;
    let mut lines = Vec::new();
    for mode in ["wal", "delete"] {
        let mut pairs: Vec<(f64, f64)> = Vec::new();
        for _ in 0..ROUNDS {
            let ours = query_rate(&default.path.join(format!("default-{mode}.db")), mode)?;
            let base = query_rate(&local.path.join(format!("local-{mode}.db")), mode)?;
            let rank = pairs.partition_point(|(other, other_base)| other / other_base < ours / base);
            pairs.insert(rank, (ours, base));
        }
        let (ours, base) = pairs[ROUNDS / 2];
        let name = format!("SQLite reads, journal mode {mode}");
        let note = format!("{ours:.0}/s against {base:.0}/s with local-locks");
        lines.push(Line::new(&name, 100.0 * ours / base, "%", Goal::AtLeast, TARGET_PERCENT, note));
    }
    Ok(lines)
}

fn query_rate(database: &Path, mode: &str) -> Result<f64> {
    let output =
        Command::new("python3").args(["-c", READER]).arg(database).arg(mode).output().context("run python3")?;
    ensure!(output.status.success(), "SQLite failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    String::from_utf8_lossy(&output.stdout).trim().parse().context("read the number of queries")
}
