//! The `show` of a noun that has no layout of its own, and the `list` of some: one line for each field.

use crate::exit::{coded, usage};
use crate::quote::escape;
use crate::report::Report;
use crate::table;
use crate::units::{format_seconds, format_time};
use anyhow::Result;
use cairn_admin::Code;
use cairn_types::{Timestamp, format_size};
use serde::Serialize;
use serde_json::{Value, json};

/// Fields that hold a time, besides those that end in `_ns`.
const TIMES: [&str; 6] = ["changed", "created", "expires", "since", "time", "until"];
/// A time below this is in seconds, and any other in nanoseconds.
const TIME_SECONDS_MAX: u64 = 1 << 34;
/// Fields that hold bytes, besides those that end in `_bytes`.
const SIZES: [&str; 3] = ["capacity", "size", "used"];

/// The titles of fields whose names are not the words that the other commands use.
const TITLES: [(&str, &str); 4] =
    [("addr", "address"), ("capacity", "size"), ("flags", "faults"), ("repository", "directory")];

/// The ends of names that give a unit, which the text has beside the value instead.
const UNITS: [&str; 6] = ["_bytes_per_s", "_bytes", "_ns", "_per_s", "_seconds", "_us"];

/// A kind of thing. It is declared beside the commands of its noun.
#[derive(Clone, Copy, Debug)]
pub struct Thing {
    /// The command that has its verbs.
    noun: &'static str,
    /// What messages call one.
    label: &'static str,
    /// The fields in which `show` looks for its argument.
    keys: &'static [&'static str],
    /// Several may have the same key, so `show` gives a list.
    is_shared: bool,
    /// The titles and fields of `list`.
    columns: &'static [(&'static str, &'static str)],
}

impl Thing {
    /// A thing that is found by its field `name`.
    pub const fn new(noun: &'static str, label: &'static str) -> Self {
        Self { noun, label, keys: &["name"], is_shared: false, columns: &[] }
    }

    pub const fn by(self, keys: &'static [&'static str]) -> Self {
        Self { keys, ..self }
    }

    pub const fn shared(self) -> Self {
        Self { is_shared: true, ..self }
    }

    pub const fn listed(self, columns: &'static [(&'static str, &'static str)]) -> Self {
        Self { columns, ..self }
    }

    /// All of them, with the columns of [`Thing::listed`].
    pub fn list(self, items: Vec<Value>) -> Report {
        Report::new(items, move |items| {
            let row = |item: &Value| self.columns.iter().map(|(_, key)| cell(key, field(item, key))).collect();
            table::print_rows(self.columns.iter().map(|(title, _)| *title), items.iter().map(row));
        })
    }

    /// The one among `items` that is called `wanted`.
    pub fn show<T: Serialize>(self, items: impl IntoIterator<Item = T>, wanted: &str) -> Result<Report> {
        self.pick(items.into_iter().map(serde_json::to_value).collect::<Result<_, _>>()?, wanted)
    }

    /// As [`Thing::show`], for settings.
    pub fn show_pair<K: Serialize, V: Serialize>(
        self,
        pairs: impl IntoIterator<Item = (K, V)>,
        wanted: &str,
    ) -> Result<Report> {
        self.by(&["key"])
            .pick(pairs.into_iter().map(|(key, value)| json!({"key": key, "value": value})).collect(), wanted)
    }

    fn pick(self, mut items: Vec<Value>, wanted: &str) -> Result<Report> {
        let Self { noun, label, .. } = self;
        items.retain(|item| self.keys.iter().any(|key| is_called(field(item, key), wanted)));
        let text = items.iter().map(|it| self.text(it)).collect::<Vec<_>>().join("\n\n");
        match items.len() {
            0 => Err(coded(Code::NotFound, format!("no {label} matches `{wanted}`; see `cairn {noun} list`"))),
            _ if self.is_shared => Ok(Report::text(items, text)),
            1 => Ok(Report::text(items.remove(0), text)),
            _ => Err(usage(format!("more than one {label} matches `{wanted}`; give its id"))),
        }
    }

    /// One line for each field, first those that identify the item, and then those of its list.
    fn text(&self, item: &Value) -> String {
        let mut fields = Vec::new();
        flatten("", item, &mut fields);
        let first = self.keys.iter().copied().chain(self.columns.iter().map(|(_, key)| *key));
        fields.sort_by_key(|(path, _)| first.clone().position(|key| key == path).unwrap_or(usize::MAX));
        let width = fields.iter().map(|(path, _)| title(path).chars().count()).max().unwrap_or(0);
        let line = |(path, text): &(String, String)| escape(&format!("{:width$}  {text}", title(path))).into_owned();
        fields.iter().map(line).collect::<Vec<_>>().join("\n")
    }
}

fn title(path: &str) -> String {
    let path = TITLES.iter().find(|(name, _)| *name == path).map_or(path, |(_, title)| title);
    UNITS.iter().find_map(|unit| path.strip_suffix(unit)).unwrap_or(path).replace(['_', '.'], " ")
}

/// A rate or a duration with its unit. Any other number stays as it is.
fn measure(path: &str, number: &serde_json::Number) -> String {
    let value = number.as_f64().unwrap_or_default();
    match UNITS.into_iter().find(|unit| path.ends_with(unit)) {
        Some("_bytes_per_s") => format!("{}/s", format_size(value as u64)),
        Some("_per_s") => format!("{value}/s"),
        Some("_seconds") => number.as_u64().map_or_else(|| format!("{value} s"), format_seconds),
        Some("_us") => format!("{:.3} ms", value / 1000.0),
        _ => number.to_string(),
    }
}

/// An item with one more field, such as the name of its owner.
pub fn with_field(item: &impl Serialize, name: &str, value: impl Serialize) -> Value {
    let mut item = json!(item);
    item[name] = json!(value);
    item
}

fn field<'a>(item: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(item, |value, name| &value[name])
}

/// A number may be given as messages print it, such as `CS#1025`.
pub fn number_in(wanted: &str) -> Option<u64> {
    wanted.split_once('#').map_or(wanted, |(_, digits)| digits).parse().ok()
}

fn is_called(key: &Value, wanted: &str) -> bool {
    match key.as_u64() {
        Some(number) => number_in(wanted) == Some(number),
        None => key == wanted,
    }
}

fn flatten(path: &str, value: &Value, fields: &mut Vec<(String, String)>) {
    let below = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
    match value {
        Value::Object(all) if !all.is_empty() => all.iter().for_each(|(name, it)| flatten(&below(name), it, fields)),
        Value::Array(all) if all.iter().any(Value::is_object) => {
            all.iter().enumerate().for_each(|(index, it)| flatten(&below(&index.to_string()), it, fields));
        }
        _ => fields.push((path.to_owned(), cell(path, value))),
    }
}

fn cell(path: &str, value: &Value) -> String {
    let is_time = path.ends_with("_ns") || TIMES.contains(&path);
    let text = match (value, value.as_u64()) {
        (_, Some(0)) if is_time => String::new(),
        (_, Some(time)) if is_time => {
            format_time(if time < TIME_SECONDS_MAX { Timestamp::from_secs(time) } else { Timestamp::from_nanos(time) })
        }
        (_, Some(size)) if path.ends_with("_bytes") || SIZES.contains(&path) => format_size(size).to_string(),
        (Value::Null | Value::Object(_), _) => String::new(),
        (Value::Bool(is_true), _) => if *is_true { "yes" } else { "no" }.to_owned(),
        // As in `stat`.
        (Value::String(text), _) if path == "state" && text == "silent" => "unreachable".to_owned(),
        (Value::String(text), _) => text.clone(),
        (Value::Array(all), _) => all.iter().map(|it| cell(path, it)).collect::<Vec<_>>().join(", "),
        (Value::Number(number), _) => measure(path, number),
    };
    if text.is_empty() { "-".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_shown_with_their_units_and_escaped() {
        let view = Thing::new("user", "user");
        let item = json!({
            "created_ns": 86_400_000_000_000_u64, "expires": 86_400, "io": {"read_bytes": 1024}, "name": "a\nb",
            "tags": ["x", "y"], "user": null, "voter": true,
        });
        let expected = "name     a\\nb\ncreated  1970-01-02T00:00:00Z\nexpires  1970-01-02T00:00:00Z\n\
                        io read  1.00 KiB\ntags     x, y\nuser     -\nvoter    yes";
        assert_eq!(view.text(&item), expected);
    }

    #[test]
    fn rates_and_durations_have_their_unit_beside_the_value() {
        let line = |path: &str, value: Value| format!("{}: {}", title(path), cell(path, &value));
        assert_eq!(line("io.read_bytes_per_s", json!(2048.0)), "io read: 2.00 KiB/s");
        assert_eq!(line("io.errors_per_s", json!(0.5)), "io errors: 0.5/s");
        assert_eq!(line("io.latency_max_us", json!(16_260)), "io latency max: 16.260 ms");
        assert_eq!(line("scrub.period_seconds", json!(2_592_000)), "scrub period: 30 d");
    }

    #[test]
    fn a_chunk_server_is_shown_in_the_words_and_the_order_of_its_list() {
        let view = crate::verbs::cs::CHUNK_SERVER;
        let item = json!({"addr": "a:1", "capacity": 1024, "flags": "", "host": "h", "id": 1025, "repository": "/cs"});
        let expected =
            "id         1025\nhost       h\naddress    a:1\nsize       1.00 KiB\nfaults     -\ndirectory  /cs";
        assert_eq!(view.text(&item), expected);
    }
}
