//! The failed tests of a run and their messages, from nextest's JUnit report. CI shows only the end of the output.

/// Tests whose message is shown. Further ones are only named.
const TESTS_MAX: usize = 10;
/// Lines for each test, with the one that says where it panicked.
const LINES_MAX: usize = 5;
/// Counted in characters, not bytes.
const LINE_LENGTH_MAX: usize = 300;

/// Names each failed test with the start of its message. `None` if no test has failed.
pub fn describe(report: &str) -> Option<String> {
    let failed: Vec<(String, String)> = report.split("<testcase").skip(1).filter_map(failure).collect();
    let mut text = format!("{} of them", failed.len());
    for (index, (name, message)) in failed.iter().enumerate() {
        text += &format!("\nFAILED {name}");
        if index < TESTS_MAX {
            text += message;
        }
    }
    (!failed.is_empty()).then_some(text)
}

/// The name and the indented message of a test case that has failed.
fn failure(case: &str) -> Option<(String, String)> {
    let (tag, body) = ["failure", "error"].into_iter().find_map(|name| element(case, name))?;
    let output = element(case, "system-err").map_or(body, |(_, output)| output);
    let output = unescape(output);
    let is_panic = |line: &&str| line.starts_with("thread '") && line.contains(" panicked at ");
    let is_message = |line: &&str| !line.starts_with("stack backtrace:") && !line.starts_with("note: run with `RUST_");
    let panic = output.lines().skip_while(|line| !is_panic(line)).take_while(is_message);
    // The thread has the name of the test.
    let panic = panic.map(|line| line.find("panicked at ").filter(|_| is_panic(&line)).map_or(line, |at| &line[at..]));
    let mut lines: Vec<&str> = panic.filter(|line| !line.is_empty()).take(LINES_MAX).collect();
    if lines.is_empty() {
        // A timeout or a signal has ended it, or it has returned an error.
        lines = output.lines().rev().filter(|line| !line.is_empty()).take(LINES_MAX - 1).collect();
        lines.extend(attribute(tag, "type"));
        lines.reverse();
    }
    let indent = |line: &str| "\n    ".chars().chain(line.chars().take(LINE_LENGTH_MAX)).collect::<String>();
    let name = format!("{} {}", attribute(case, "classname")?, attribute(case, "name")?);
    Some((name, lines.into_iter().map(indent).collect()))
}

/// The attributes and the content of the first element with this name.
fn element<'a>(xml: &'a str, name: &str) -> Option<(&'a str, &'a str)> {
    let (tag, rest) = xml.split_once(&format!("<{name}"))?.1.split_once('>')?;
    Some((tag, if tag.ends_with('/') { "" } else { rest.split('<').next()? }))
}

/// Nextest writes only these entities.
fn unescape(text: &str) -> String {
    let entities = [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&apos;", "'"), ("&amp;", "&")];
    entities.into_iter().fold(text.to_owned(), |text, (entity, plain)| text.replace(entity, plain))
}

/// The value of the first attribute with this name.
pub fn attribute<'a>(tag: &'a str, name: &str) -> Option<&'a str> {
    tag.split_once(&format!(" {name}=\""))?.1.split('"').next()
}

#[cfg(test)]
mod tests {
    use super::describe;

    #[test]
    fn each_failed_test_is_named_with_the_start_of_its_message() {
        let passed = r#"<testsuite name="x" failures="3"><testcase name="good" classname="x" time="1"/>"#;
        let failed = r#"<testcase name="a::long" classname="x::it" time="2">
            <failure message="thread &apos;a::long&apos; panicked" type="test failure">thread</failure>
            <system-out>running 1 test</system-out><system-err>the cluster serves

thread &apos;a::long&apos; (7) panicked at a.rs:1:2:
&quot;1&quot; &lt; 2 &amp;&amp; 3
two
three
four
five</system-err></testcase>
            <testcase name="short" classname="x"><failure type="test failure"/><system-err>
thread &apos;short&apos; panicked at b.rs:3:4:
no
stack backtrace:
   0: main</system-err></testcase>
            <testcase name="hangs" classname="y"><failure type="test timeout"/>
            <system-err>waiting</system-err></testcase>"#;
        let expected = r#"3 of them
FAILED x::it a::long
    panicked at a.rs:1:2:
    "1" < 2 && 3
    two
    three
    four
FAILED x short
    panicked at b.rs:3:4:
    no
FAILED y hangs
    test timeout
    waiting"#;
        assert_eq!(describe(&format!("{passed}{failed}")).unwrap(), expected);
        assert_eq!(describe(passed), None);
    }
}
