//! The slowest tests of a run, from nextest's JUnit report.

use std::path::Path;

const SHOWN_COUNT: usize = 10;

/// Prints the slowest tests of `report`.
pub fn print(report: &Path) {
    let Ok(text) = std::fs::read_to_string(report) else { return };
    println!("== the slowest tests");
    for (seconds, name) in by_time(&text).iter().take(SHOWN_COUNT) {
        println!("{seconds:6.0} s  {name}");
    }
}

/// Seconds and name of each test, slowest first.
fn by_time(report: &str) -> Vec<(f64, String)> {
    let test = |tag: &str| {
        let attribute = |name: &str| crate::failures::attribute(tag, name);
        Some((attribute("time")?.parse().ok()?, format!("{} {}", attribute("classname")?, attribute("name")?)))
    };
    let mut tests: Vec<(f64, String)> = report.split("<testcase").skip(1).filter_map(test).collect();
    tests.sort_by(|a, b| b.0.total_cmp(&a.0));
    tests
}

#[cfg(test)]
mod tests {
    #[test]
    fn tests_are_ordered_by_their_time() {
        let report = r#"<testsuite name="all" time="99"><testcase name="a" classname="x" timestamp="t" time="9.5"/>
            <testcase name="b" classname="y::it" time="10.25"><failure/></testcase></testsuite>"#;
        assert_eq!(super::by_time(report), [(10.25, "y::it b".to_owned()), (9.5, "x a".to_owned())]);
    }
}
