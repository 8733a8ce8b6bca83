//! Samples the volumes for the ledgers of [`cairn_records::billing`], and sums those into monthly reports.

mod report;
mod sheet;
#[cfg(test)]
mod tests;
mod volumes;

pub use cairn_records::billing::*;
pub use report::{Grouping, MonthlyUsage, UsageRequest, UsageRow, for_each_line, last_sample, report};
pub use sheet::Sheet;
pub use volumes::VOLUMES;
