//! The columns of a report, for a table and for CSV (RFC 4180).

use super::{Grouping, Ledger, MonthlyUsage, UsageRow};
use cairn_types::format_size;

const GIB: f64 = (1_u64 << 30) as f64;
const MONTH_NAMES: &str = "january february march april may june july august september october november december";

enum Cell<'a> {
    Text(&'a Option<String>),
    Flag(bool),
    Count(u64),
    Bytes(u64),
    ByteHours(f64),
}

#[derive(Clone, Copy)]
struct Column {
    /// Its heading in CSV, which is the name of the field in JSON.
    field: &'static str,
    title: &'static str,
    cell: fn(&UsageRow) -> Cell<'_>,
}

const fn column(field: &'static str, title: &'static str, cell: fn(&UsageRow) -> Cell<'_>) -> Column {
    Column { field, title, cell }
}

const IDENTITY: &[Column] =
    &[column("name", "NAME", |row| Cell::Text(&row.name)), column("id", "ID", |row| Cell::Text(&row.id))];
const TAG: Column = column("tag_value", "VALUE", |row| Cell::Text(&row.tag_value));
const PROJECT: &[Column] = &[
    column("project", "PROJECT", |row| Cell::Text(&row.project)),
    column("project_id", "ID", |row| Cell::Text(&row.project_id)),
    column("kind", "KIND", |row| Cell::Text(&row.kind)),
];
const TEMPLATE: Column = column("template", "TEMPLATE", |row| Cell::Text(&row.template));
const STORED: Column = column("stored_byte_hours", "STORED", |row| Cell::ByteHours(row.stored_byte_hours));
const OF_VOLUMES: &[Column] = &[
    column("tier", "TIER", |row| Cell::Count(row.tier.unwrap_or_default().into())),
    column("in_trash", "TRASH", |row| Cell::Flag(row.in_trash)),
    column("provisioned_byte_hours", "PROVISIONED", |row| Cell::ByteHours(row.provisioned_byte_hours)),
    STORED,
    column("raw_byte_hours", "RAW", |row| Cell::ByteHours(row.raw_byte_hours)),
];
const OF_S3: &[Column] = &[
    column("user", "USER", |row| Cell::Text(&row.user)),
    column("user_id", "USER ID", |row| Cell::Text(&row.user_id)),
    column("stored_bytes", "SIZE", |row| Cell::Bytes(row.stored_bytes)),
    STORED,
    column("read_requests", "READS", |row| Cell::Count(row.read_requests)),
    column("write_requests", "WRITES", |row| Cell::Count(row.write_requests)),
    column("delete_requests", "DELETES", |row| Cell::Count(row.delete_requests)),
    column("throttled_requests", "THROTTLED", |row| Cell::Count(row.throttled_requests)),
    column("received_bytes", "RECEIVED", |row| Cell::Bytes(row.received_bytes)),
    column("sent_bytes", "SENT", |row| Cell::Bytes(row.sent_bytes)),
];

/// A report with the columns that apply to it.
pub struct Sheet<'a> {
    usage: &'a MonthlyUsage,
    columns: Vec<Column>,
}

impl<'a> Sheet<'a> {
    pub fn of(usage: &'a MonthlyUsage) -> Self {
        let mut columns = Vec::new();
        if matches!(usage.grouping, Grouping::Volume | Grouping::Bucket) {
            columns.extend_from_slice(IDENTITY);
        }
        if usage.grouping == Grouping::Project {
            columns.extend_from_slice(PROJECT);
        }
        columns.extend(matches!(usage.grouping, Grouping::Project | Grouping::Template).then_some(TEMPLATE));
        columns.extend(usage.has_tag.then_some(TAG));
        columns.extend_from_slice(if usage.grouping.ledger() == Ledger::S3 { OF_S3 } else { OF_VOLUMES });
        Self { usage, columns }
    }

    pub fn titles(&self) -> Vec<&'static str> {
        self.columns.iter().map(|column| column.title).collect()
    }

    /// The cells of a row for people, with units.
    pub fn cells(&self, row: &UsageRow) -> Vec<String> {
        let text = |column: &Column| match (column.cell)(row) {
            Cell::Text(text) => text.as_deref().unwrap_or("-").to_owned(),
            Cell::Flag(is_set) => if is_set { "yes" } else { "no" }.to_owned(),
            Cell::Count(count) => count.to_string(),
            Cell::Bytes(bytes) => format_size(bytes).to_string(),
            Cell::ByteHours(sum) => format!("{:.2} GiB-h", sum / GIB),
        };
        self.columns.iter().map(text).collect()
    }

    /// Each row repeats the month and its hours, so that files can be joined.
    pub fn csv(&self) -> String {
        let MonthlyUsage { month, sampled_hours, unsampled_hours, rows, .. } = self.usage;
        let fields: Vec<&str> = self.columns.iter().map(|column| column.field).collect();
        let mut csv = format!("month,{},sampled_hours,unsampled_hours\r\n", fields.join(","));
        for row in rows {
            csv += month;
            for column in &self.columns {
                csv.push(',');
                csv += &match (column.cell)(row) {
                    Cell::Text(text) => text.as_deref().map(quote).unwrap_or_default(),
                    Cell::Flag(is_set) => is_set.to_string(),
                    Cell::Count(number) | Cell::Bytes(number) => number.to_string(),
                    Cell::ByteHours(sum) => format!("{sum:.0}"),
                };
            }
            csv += &format!(",{sampled_hours:.4},{unsampled_hours:.4}\r\n");
        }
        // Without a byte order mark, Excel reads the file in the local code page.
        if csv.is_ascii() { csv } else { format!("\u{feff}{csv}") }
    }
}

/// Quotes a field. An apostrophe precedes what a spreadsheet would not take as text.
pub(super) fn quote(text: &str) -> String {
    let guard = |part: &str| if stays_text(part) { part.to_owned() } else { format!("'{part}") };
    // In many locales a spreadsheet starts a cell at each semicolon.
    let parts: Vec<String> = text.split(';').map(guard).collect();
    format!("\"{}\"", parts.join(";").replace('"', "\"\""))
}

/// False for what could be a formula, a number, a truth value or a date such as `mar-1`.
fn stays_text(text: &str) -> bool {
    let word = text.trim_end_matches(|c: char| !c.is_alphabetic()).to_ascii_lowercase();
    let is_month = word.len() >= 3 && MONTH_NAMES.split(' ').any(|name| name.starts_with(&word));
    text.starts_with(char::is_alphabetic) && !is_month && word != "true" && word != "false"
}
