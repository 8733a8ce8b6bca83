//! `cairn space`: what holds the space of the cluster.

use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::table::print_table;
use anyhow::Result;
use cairn_admin::space::{self, SpaceHolder, SpaceReport};
use cairn_types::format_size;

pub fn run(context: &Context) -> Result<Report> {
    let report = context.with_local(async |local| Ok(space::report(local, space::THOROUGH).await?))?;
    let warning =
        report.is_estimate.then(|| "some volumes could not be counted, and their figures are estimates".to_owned());
    Ok(Report::new(report, print).remarks("warning", warning))
}

fn print(report: SpaceReport) {
    let used = format_size(report.used_bytes);
    let capacity = format_size(report.capacity_bytes);
    println!("{used} of {capacity} are used, with replicas and parity");
    report.compressed.iter().for_each(|compressed| println!("Compression has reduced {compressed}"));
    report.repair_warning.iter().for_each(|warning| println!("[WARN] {}", escape(warning)));
    report.trash_advice().iter().for_each(|advice| println!("{advice}"));
    let cells = |it: &SpaceHolder| [it.kind.name().to_owned(), format_size(it.raw_bytes).to_string()];
    println!();
    print_table(["KIND", "RAW"], report.kinds.iter().map(cells));
    if !report.largest.is_empty() {
        let row = |it: &SpaceHolder| {
            let [kind, raw] = cells(it);
            [it.volume.clone().unwrap_or_default(), kind, raw]
        };
        println!();
        print_table(["VOLUME", "KIND", "RAW"], report.largest.iter().map(row));
    }
}
