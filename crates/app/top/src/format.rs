//! Figures in at most five characters, for narrow columns.

/// Three significant digits of a value below 1000.
fn digits(value: f64) -> String {
    // The sum of no values is -0.
    if value == 0.0 {
        return "0".to_owned();
    }
    if value >= 9.95 { format!("{value:.0}") } else { format!("{value:.1}") }
}

fn scaled(mut value: f64, base: f64, units: [&str; 7]) -> String {
    let mut unit = 0;
    while value >= 999.5 && unit + 1 < units.len() {
        value /= base;
        unit += 1;
    }
    format!("{}{}", digits(value), units[unit])
}

/// Bytes in powers of 1024, as `1.5G`.
pub fn bytes(value: f64) -> String {
    scaled(value.round(), 1024.0, ["", "K", "M", "G", "T", "P", "E"]).replace(".0", "")
}

/// A count or a rate in powers of 1000, as `12k`.
pub fn count(value: f64) -> String {
    scaled(value, 1000.0, ["", "k", "M", "G", "T", "P", "E"])
}

/// Microseconds as milliseconds, or from 10 seconds on as seconds with their unit.
pub fn millis(us: f64) -> String {
    match us / 1000.0 {
        ms if ms < 0.995 => format!("{ms:.2}"),
        ms if ms < 9999.5 => digits(ms),
        ms => format!("{:.0}s", ms / 1000.0),
    }
}

/// A share of 1 as a percentage.
pub fn percent(share: f64) -> String {
    format!("{}%", digits(share * 100.0))
}

/// A duration in its two largest units, as `3d4h`.
pub fn uptime(ms: u64) -> String {
    match ms / 1000 {
        s @ ..60 => format!("{s}s"),
        s @ ..3600 => format!("{}m{}s", s / 60, s % 60),
        s @ ..86_400 => format!("{}h{}m", s / 3600, s / 60 % 60),
        s => format!("{}d{}h", s / 86_400, s / 3600 % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_stay_short_at_the_edges_of_their_units() {
        assert_eq!([0.0, 999.0, 1000.0, 1536.0, 1e19].map(bytes), ["0", "999", "1K", "1.5K", "8.7E"]);
        assert_eq!([0.0, 0.05, 9.96, 999.6, 12_400.0].map(count), ["0", "0.1", "10", "1.0k", "12k"]);
        assert_eq!(count(std::iter::empty::<f64>().sum()), "0");
        assert_eq!([42.0, 999.0, 12_000.0, 31e6].map(millis), ["0.04", "1.0", "12", "31s"]);
        assert_eq!([59_999, 60_000, 3_660_000, 90_000_000].map(uptime), ["59s", "1m0s", "1h1m", "1d1h"]);
    }
}
