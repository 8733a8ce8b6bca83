//! Reads SMART and NVMe health from `smartctl --json`.

use crate::ToolError;
use crate::tool::Tool;
use serde::{Deserialize, Serialize};
use serde_json::Value;

const SMARTCTL: Tool = Tool { program: "smartctl", package: "smartmontools", seconds_max: 60 };
const DRIVES_MAX: usize = 512;
const TEXT_CHARS_MAX: usize = 200;
/// The ATA attributes that raise a warning when they are not zero: their meaning, their usual number, and the names
/// that smartctl gives them. Vendors reuse the numbers, for example 198 for the amount of data read.
const COUNTERS: [(&str, u64, &[&str]); 4] = [
    (
        "reallocated sectors",
        5,
        &[
            "Reallocated_Sector_Ct",
            "Reallocated_Block_Count",
            "Reallocate_NAND_Blk_Cnt",
            "Realloc_Flash_Blocks_Ct",
            "Retired_Block_Count",
            "New_Bad_Blk_Count",
            "New_Bad_Block_Count",
            "Later_Bad_Block",
        ],
    ),
    ("reallocation events", 196, &["Reallocated_Event_Count"]),
    ("pending sectors", 197, &["Current_Pending_Sector", "Pending_Sector_Count", "Total_Pending_Sectors"]),
    (
        "uncorrectable sectors",
        198,
        &[
            "Offline_Uncorrectable",
            "Total_Offl_Uncorrectabl",
            "Uncorrectable_Sector_Ct",
            "Offline_UErr_Media_Scan",
            "Uncor_Read_Error_Ct",
            "Total_Unc_Read_Failures",
        ],
    ),
];
/// ATA attributes whose normalized value is the percentage of an SSD's life that is left, the most reliable first.
const LIFE_LEFT: [&str; 9] = [
    "Percent_Lifetime_Remain",
    "Percent_Life_Remaining",
    "Perc_Rated_Life_Remain",
    "Life_Remaining_Percent",
    "Remaining_Lifetime_Perc",
    "SSD_Life_Left",
    "SSD_Life_Left_Perc",
    "Media_Wearout_Indicator",
    "Wear_Leveling_Count",
];
/// ATA attributes whose raw value is the percentage that is used.
const LIFE_USED: [&str; 2] = ["Percent_Lifetime_Used", "Perc_Rated_Life_Used"];
/// In smartctl's exit status: a command to the drive failed.
const COMMAND_FAILED: u64 = 1 << 2;

/// What a drive says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reading {
    /// Its name on its host, such as `sda`.
    pub name: String,
    pub model: String,
    pub serial: String,
    /// Its size in bytes.
    pub capacity: Option<u64>,
    /// Its temperature in degrees Celsius.
    pub temperature: Option<i64>,
    /// Percentage of an SSD's rated endurance that is used.
    pub wear_percent: Option<u64>,
    /// The signs of failure.
    pub warnings: Vec<String>,
    /// Why its health cannot be read.
    pub error: Option<String>,
}

/// Reads all drives of this host.
///
/// # Errors
/// If the drives cannot be listed. A drive that cannot be read has its own [`Reading::error`].
pub fn read_all() -> Result<Vec<Reading>, ToolError> {
    let listed = SMARTCTL.run(&[&"--json", &"--scan"], "")?;
    let listed: Value = serde_json::from_str(&listed).map_err(|_| SMARTCTL.failed("version 7.0 or later is needed"))?;
    let read = |device: &Value| {
        let path = device["name"].as_str()?;
        let kind = device["type"].as_str().unwrap_or("auto");
        // A scan calls every SATA disk `scsi`, which would hide its attributes. Only a controller's slot must be named.
        let kind = if kind.contains(',') { kind } else { "auto" };
        let slot = if kind == "auto" { String::new() } else { format!(" [{kind}]") };
        let name = format!("{}{slot}", path.trim_start_matches("/dev/"));
        // The exit code is a mask of findings, so it says nothing about the output.
        let args: [&dyn AsRef<std::ffi::OsStr>; 7] =
            [&"--json", &"--info", &"--health", &"--attributes", &"-d", &kind, &path];
        Some(match SMARTCTL.output(&args, "") {
            Ok(output) => parse(name, &output.stdout),
            Err(error) => Reading { name, error: Some(error.to_string()), ..Reading::default() },
        })
    };
    Ok(items(&listed["devices"]).take(DRIVES_MAX).filter_map(read).collect())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(|text| text.chars().take(TEXT_CHARS_MAX).collect())
}

/// Some drives keep other figures in the upper bytes of a raw value. The string has only the count, first.
fn count(attribute: &Value) -> Option<u64> {
    let raw = &attribute["raw"];
    raw["string"].as_str().and_then(|text| text.split(' ').next()?.parse().ok()).or(raw["value"].as_u64())
}

fn is_counter(attribute: &Value, id: u64, names: &[&str]) -> bool {
    match attribute["name"].as_str() {
        // As attribute 183, it often counts reductions of the link speed.
        Some("Runtime_Bad_Block") => id == 5 && attribute["id"] == id,
        Some(name) => names.contains(&name),
        None => attribute["id"] == id,
    }
}

/// Reads one of [`LIFE_LEFT`]. Some controllers keep the percentage in the raw value instead.
fn life_left_percent(json: &Value, attribute: &Value) -> Option<u64> {
    let normalized = attribute["value"].as_u64()?;
    let has = |key: &str, word: &str| json[key].as_str().is_some_and(|text| text.contains(word));
    // Depending on the firmware, the normalized value of these counts up, counts down or stays at 100.
    let is_phison = has("model_family", "Phison") || has("model_name", "KINGSTON SA400");
    match (attribute["name"].as_str()?, normalized, count(attribute)) {
        // Either the drive is worn out, or it is new and has no raw value.
        ("SSD_Life_Left", 100, Some(0)) if is_phison => None,
        ("SSD_Life_Left", _, Some(raw @ 1..=100)) if is_phison => Some(raw),
        ("Remaining_Lifetime_Perc", 100, Some(raw @ 1..=100)) => Some(raw),
        _ => Some(normalized),
    }
}

fn wear_percent(json: &Value) -> Option<u64> {
    // As attribute 230, Media_Wearout_Indicator counts up on some drives and down on others.
    let attributes = || items(&json["ata_smart_attributes"]["table"]).filter(|it| it["id"] != 230);
    let named = |name: &&str| attributes().find(|it| it["name"] == *name);
    let stated = [
        &json["nvme_smart_health_information_log"]["percentage_used"],
        &json["scsi_percentage_used_endurance_indicator"],
    ];
    let left = || life_left_percent(json, LIFE_LEFT.iter().find_map(named)?);
    let used = stated.iter().find_map(|it| it.as_u64()).or_else(|| LIFE_USED.iter().find_map(named).and_then(count));
    used.or_else(|| Some(100u64.saturating_sub(left()?))).or(json["endurance_used"]["current_percent"].as_u64())
}

/// Interprets the output of `smartctl --json` for one drive.
pub fn parse(name: String, output: &[u8]) -> Reading {
    let json: Value = serde_json::from_slice(output).unwrap_or_default();
    let nvme = &json["nvme_smart_health_information_log"];
    let passed = json["smart_status"]["passed"].as_bool();
    let attributes = || items(&json["ata_smart_attributes"]["table"]);
    let ata = COUNTERS
        .map(|(what, id, names)| (what, attributes().filter(|it| is_counter(it, id, names)).filter_map(count).max()));
    let others = [("media errors", &nvme["media_errors"]), ("grown defects", &json["scsi_grown_defect_list"])];
    let counters = ata.into_iter().chain(others.map(|(what, value)| (what, value.as_u64())));
    let mut warnings: Vec<String> =
        counters.filter_map(|(what, count)| Some(format!("{what}: {}", count.filter(|count| *count > 0)?))).collect();
    warnings.extend(
        nvme["critical_warning"].as_u64().filter(|bits| *bits != 0).map(|it| format!("critical warning {it:#04x}")),
    );
    warnings.extend((passed == Some(false)).then(|| "the drive predicts its failure".to_owned()));
    let has_failed = json["smartctl"]["exit_status"].as_u64().is_some_and(|status| status & COMMAND_FAILED != 0);
    // A verdict without the counters says nothing about them.
    let has_verdict = passed.is_some() && !(has_failed && json["device"]["protocol"] != "SCSI");
    let is_readable = has_verdict || attributes().next().is_some() || nvme.is_object();
    let message = items(&json["smartctl"]["messages"]).find_map(|message| text(&message["string"]));
    Reading {
        name,
        model: text(&json["model_name"]).or(text(&json["scsi_model_name"])).unwrap_or_default(),
        serial: text(&json["serial_number"]).unwrap_or_default(),
        capacity: json["user_capacity"]["bytes"].as_u64().or(json["nvme_total_capacity"].as_u64()),
        temperature: json["temperature"]["current"].as_i64().filter(|_| is_readable),
        wear_percent: wear_percent(&json),
        warnings,
        error: (!is_readable).then(|| message.unwrap_or_else(|| "SMART is switched off or not supported".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(json: Value) -> Reading {
        parse("sda".into(), json.to_string().as_bytes())
    }

    #[test]
    fn each_of_the_four_counters_raises_a_warning_and_no_other_attribute_does() {
        let with = |id: u64, value: u64, string: &str| {
            let table = json!([{"id": id, "raw": {"value": value, "string": string}}]);
            read(json!({"smart_status": {"passed": true}, "ata_smart_attributes": {"table": table}})).warnings
        };
        for (what, id, _) in COUNTERS {
            assert_eq!(with(id, 8, "8"), [format!("{what}: 8")]);
            assert!(with(id, 2000 << 32, "0 (2000 0)").is_empty());
        }
        assert!(with(1, 123_456, "123456").is_empty());
    }

    #[test]
    fn attributes_are_read_by_their_names() {
        let with = |id: u64, name: &str| {
            let table = json!([{"id": id, "name": name, "value": 3, "raw": {"value": 96, "string": "96"}}]);
            let reading = read(json!({"ata_smart_attributes": {"table": table}}));
            (reading.warnings.join(", "), reading.wear_percent)
        };
        for (id, name, warning, wear) in [
            (197, "Current_Pending_Sector", "pending sectors: 96", None),
            (5, "Retired_Block_Count", "reallocated sectors: 96", None),
            (170, "Reallocated_Sector_Ct", "reallocated sectors: 96", None),
            (5, "Runtime_Bad_Block", "reallocated sectors: 96", None),
            (183, "Runtime_Bad_Block", "", None),
            (196, "Total_Spare_Block_Cnt", "", None),
            (197, "Not_In_Use", "", None),
            (198, "Host_Reads_GiB", "", None),
            (233, "Flash_Writes_GiB", "", None),
            (230, "Media_Wearout_Indicator", "", None),
            (231, "SSD_Life_Left", "", Some(97)),
            (202, "Percent_Lifetime_Used", "", Some(96)),
        ] {
            assert_eq!(with(id, name), (warning.to_owned(), wear), "{name}");
        }
    }

    #[test]
    fn wear_is_right_whichever_way_the_normalized_value_counts() {
        for (family, name, value, raw, wear) in [
            ("Phison Driven SSDs", "SSD_Life_Left", 0, 100, Some(0)),
            ("Phison Driven SSDs", "SSD_Life_Left", 2, 98, Some(2)),
            ("Phison Driven SSDs", "SSD_Life_Left", 95, 5, Some(95)),
            ("Phison Driven SSDs", "SSD_Life_Left", 98, 98, Some(2)),
            ("Phison Driven SSDs", "SSD_Life_Left", 0, 0, Some(100)),
            ("Phison Driven SSDs", "SSD_Life_Left", 100, 0, None),
            ("Phison Driven OEM SSDs", "SSD_Life_Left", 100, 5, Some(95)),
            ("SandForce Driven SSDs", "SSD_Life_Left", 100, 0, Some(0)),
            ("Silicon Motion based SSDs", "Remaining_Lifetime_Perc", 100, 5, Some(95)),
            ("Crucial/Micron Client SSDs", "Percent_Lifetime_Remain", 98, 2, Some(2)),
        ] {
            let table = json!([{"id": 231, "name": name, "value": value, "raw": {"value": raw}}]);
            let reading = read(json!({"model_family": family, "ata_smart_attributes": {"table": table}}));
            assert_eq!(reading.wear_percent, wear, "{family} {value} {raw}");
        }
    }

    #[test]
    fn nvme_and_scsi_drives_report_their_errors_and_wear() {
        let log = json!({"critical_warning": 4, "media_errors": 2, "percentage_used": 103});
        let nvme = read(json!({"smart_status": {"passed": false}, "nvme_smart_health_information_log": log}));
        assert_eq!(nvme.warnings, ["media errors: 2", "critical warning 0x04", "the drive predicts its failure"]);
        assert_eq!((nvme.wear_percent, nvme.error), (Some(103), None));
        let scsi = read(json!({"smart_status": {"passed": true}, "scsi_grown_defect_list": 1}));
        assert_eq!(scsi.warnings, ["grown defects: 1"]);
        let table = json!([{"id": 233, "name": "Media_Wearout_Indicator", "value": 15}]);
        assert_eq!(read(json!({"ata_smart_attributes": {"table": table}})).wear_percent, Some(85));
    }

    #[test]
    fn a_drive_that_cannot_be_read_is_not_called_healthy() {
        let refused = read(json!({"smartctl": {"messages": [{"string": "Permission denied"}]}}));
        assert_eq!(refused.error.as_deref(), Some("Permission denied"));
        let partly =
            json!({"smartctl": {"exit_status": 4}, "device": {"protocol": "ATA"}, "smart_status": {"passed": true}});
        assert!(read(partly).error.is_some());
        for output in [&b""[..], b"[1]", b"\xff", br#"{"ata_smart_attributes": 3}"#] {
            assert!(parse("sda".into(), output).error.is_some());
        }
    }
}
