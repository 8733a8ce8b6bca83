//! What a command returns: a value that is printed as text or as JSON, and how the command ends.

use crate::exit;
use crate::table::print_table;
use anyhow::Result;
use serde::Serialize;

/// The result of a command. Nothing is printed before [`Report::print`].
#[must_use]
pub struct Report {
    body: Option<Box<dyn Render>>,
    is_compact: bool,
    /// Lines for standard error, which follow either form.
    notes: Vec<String>,
    /// The exit code, or the error of a command that fails although it has a result.
    ending: Result<i32>,
}

trait Render {
    fn json(&self) -> serde_json::Result<String>;
    fn print_text(self: Box<Self>);
}

struct Body<T, F> {
    value: T,
    print_text: F,
}

impl<T: Serialize, F: FnOnce(T)> Render for Body<T, F> {
    fn json(&self) -> serde_json::Result<String> {
        serde_json::to_string_pretty(&self.value)
    }

    fn print_text(self: Box<Self>) {
        (self.print_text)(self.value);
    }
}

impl Report {
    /// No result. Its JSON is `{"ok": true}`.
    pub fn done() -> Self {
        Self { body: None, is_compact: false, notes: Vec::new(), ending: Ok(exit::DONE) }
    }

    /// A value, and the function that prints it as text.
    pub fn new<T: Serialize + 'static>(value: T, print_text: impl FnOnce(T) + 'static) -> Self {
        Self { body: Some(Box::new(Body { value, print_text })), ..Self::done() }
    }

    /// A value that has no text.
    pub fn json(value: impl Serialize + 'static) -> Self {
        Self::new(value, drop)
    }

    /// A value with this text, in which the caller has escaped what users wrote.
    pub fn text(value: impl Serialize + 'static, text: impl Into<String>) -> Self {
        let text = text.into();
        Self::new(value, move |_| println!("{text}"))
    }

    /// A list, whose text is a table.
    pub fn table<T: Serialize + 'static, const N: usize>(
        items: Vec<T>,
        header: [&'static str; N],
        row: impl Fn(&T) -> [String; N] + 'static,
    ) -> Self {
        Self::new(items, move |items| print_table(header, items.iter().map(row)))
    }

    /// One item, whose text is a table of one row.
    pub fn row<T: Serialize + 'static, const N: usize>(
        item: T,
        header: [&'static str; N],
        row: impl Fn(&T) -> [String; N] + 'static,
    ) -> Self {
        Self::new(item, move |item| print_table(header, [row(&item)]))
    }

    /// Prints the JSON on one line.
    pub fn compact(self) -> Self {
        Self { is_compact: true, ..self }
    }

    /// Adds lines for standard error, each after `label` and a colon.
    pub fn remarks(mut self, label: &str, lines: impl IntoIterator<Item = String>) -> Self {
        self.notes.extend(lines.into_iter().map(|line| format!("{label}: {line}")));
        self
    }

    /// Ends with this exit code.
    pub fn exit(self, code: i32) -> Self {
        Self { ending: Ok(code), ..self }
    }

    /// Fails with the error of `check`, if it has one, once the result is printed. An earlier failure stays.
    pub fn checked(self, check: Result<()>) -> Self {
        Self { ending: self.ending.and_then(|code| check.map(|()| code)), ..self }
    }

    /// The value as JSON; null without one.
    pub fn value(&self) -> Result<serde_json::Value> {
        let json = self.body.as_ref().map(|body| body.json()).transpose()?;
        Ok(json.map(|text| text.parse()).transpose()?.unwrap_or_default())
    }

    /// Prints the result, and returns the exit code. Only a command that goes on afterwards calls this itself.
    pub fn print(self, is_json: bool) -> Result<i32> {
        match self.body {
            Some(_) if is_json && self.is_compact => println!("{}", self.value()?),
            Some(body) if is_json => println!("{}", body.json()?),
            Some(body) => body.print_text(),
            None => {}
        }
        self.notes.iter().for_each(|line| eprintln!("{line}"));
        self.ending
    }
}

impl From<()> for Report {
    fn from((): ()) -> Self {
        Self::done()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_decides_how_a_report_ends() {
        assert_eq!(Report::done().exit(3).checked(Ok(())).print(false).unwrap(), 3);
        let failed = Report::json([1]).checked(Err(anyhow::anyhow!("first"))).checked(Err(anyhow::anyhow!("second")));
        assert_eq!(failed.value().unwrap(), serde_json::json!([1]));
        assert_eq!(failed.print(false).unwrap_err().to_string(), "first");
    }
}
