//! The tests of a run and their times, from nextest's JUnit report.

use crate::failures::attribute;

/// The package of the system tests.
pub const SYSTEM_TESTS: &str = "cairn-tests";
const SHOWN_COUNT: usize = 10;

/// A test that has run.
pub struct Case<'a> {
    /// The package, and after `::` the executable of an integration test.
    pub executable: &'a str,
    pub name: &'a str,
    pub seconds: f64,
    pub has_failed: bool,
}

impl<'a> Case<'a> {
    /// True for the tests of `tests/tests/it`.
    pub fn is_system_test(&self) -> bool {
        self.executable.strip_prefix(SYSTEM_TESTS) == Some("::it")
    }

    /// The top module of a system test, and the package of any other.
    pub fn module(&self) -> &'a str {
        let path = if self.is_system_test() { self.name } else { self.executable };
        path.split("::").next().unwrap_or(path)
    }
}

/// The tests of a report, slowest first.
pub fn cases(report: &str) -> Vec<Case<'_>> {
    let mut cases: Vec<Case<'_>> = report.split("<testcase").skip(1).filter_map(case).collect();
    cases.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    cases
}

fn case(xml: &str) -> Option<Case<'_>> {
    Some(Case {
        executable: attribute(xml, "classname")?,
        name: attribute(xml, "name")?,
        seconds: attribute(xml, "time")?.parse().ok()?,
        has_failed: xml.contains("<failure") || xml.contains("<error"),
    })
}

/// Prints the slowest tests of a report.
pub fn print_slowest(report: &str) {
    println!("== the slowest tests");
    for case in cases(report).iter().take(SHOWN_COUNT) {
        println!("{:6.0} s  {} {}", case.seconds, case.executable, case.name);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn tests_are_ordered_by_their_time() {
        let report = r#"<testsuite name="all" time="99"><testcase name="a::b" classname="x::it" time="9.5"/>
            <testcase name="c::d" classname="cairn-tests::it" timestamp="t" time="10.25"><failure/></testcase>"#;
        let cases: Vec<_> = super::cases(report).iter().map(|it| (it.seconds, it.module(), it.has_failed)).collect();
        assert_eq!(cases, [(10.25, "c", true), (9.5, "x", false)]);
    }
}
