//! The table of physical drives and their SMART health.

use crate::format::bytes;
use crate::tables::Table;
use cairn_hardware::health::Drive;

/// The columns for a narrow screen, and all of them.
pub(crate) const COLUMNS: &str = "DISK SMART TEMP CAPACITY SERIAL MODEL HOST";
pub(crate) const WIDE: &str = "DISK SMART TEMP WEAR CAPACITY SERIAL MODEL HOST DETAILS";

/// The columns that are aligned to the left.
pub(crate) const TEXT_COLUMNS: [&str; 5] = ["DISK", "SMART", "SERIAL", "MODEL", "DETAILS"];

/// The drives, in the given order.
pub fn table(drives: &[Drive]) -> Table {
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    let health = |drive: &Drive| match drive.health {
        "ok" => "OK",
        "warning" => "Warn",
        other => other,
    };
    Table::new(
        drives,
        &[
            ("DISK", &|it| it.name.clone()),
            ("SMART", &|it| health(it).to_owned()),
            ("TEMP", &|it| or_dash(it.temperature.map(|degrees| format!("{degrees}C")))),
            ("WEAR", &|it| or_dash(it.wear_percent.map(|percent| format!("{percent}%")))),
            ("CAPACITY", &|it| or_dash(it.capacity.map(|size| bytes(size as f64)))),
            ("SERIAL", &|it| it.serial.clone()),
            ("MODEL", &|it| it.model.clone()),
            ("HOST", &|it| it.host.clone()),
            ("DETAILS", &|it| it.details.join(", ")),
        ],
        Drive::has_warning,
    )
}
