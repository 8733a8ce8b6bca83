//! The calendar, the meters, the sums and the stored forms.

use super::ledger::{Head, Line};
use super::report::Sums;
use super::traffic::{Receipt, Traffic};
use super::*;
use cairn_types::Timestamp;
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);

fn month(text: &str) -> Month {
    Month::parse(text, Timestamp::default()).unwrap()
}

#[test]
fn months_agree_with_the_calendar() {
    for month in (0..2000).step_by(13).map(|count| Month::default().plus(count)) {
        assert_eq!(month.start().to_rfc3339(), format!("{month}-01T00:00:00.000Z"));
        assert_eq!(Month::of(month.start()), month);
        assert_eq!(Month::of(month.end() - Duration::from_nanos(1)), month);
    }
    assert_eq!(Month::parse("last", month("2027-01").start()).unwrap(), month("2026-12"));
    for text in ["", "2027", "2027-13", "2027-00", "27-01", "2027-01-02", "9999-01"] {
        assert!(Month::parse(text, Timestamp::default()).is_err(), "{text}");
    }
}

#[test]
fn a_month_that_is_sampled_throughout_is_metered_to_the_second() {
    let february = month("1972-02");
    let mut head = Head::default();
    let mut now = february.start() - MINUTE;
    while head.sampled_ns < february.end() {
        head.advance(now);
        assert_eq!(head.unsampled_seconds(february, now + MINUTE), 0);
        now += Duration::from_millis(601_337);
    }
    assert_eq!(head.seconds(month("1972-01")), 60);
    assert_eq!(head.seconds(february), 29 * 86_400);
}

#[test]
fn gaps_and_steps_of_the_clock_are_not_billed() {
    let may = month("2027-05");
    let mut head = Head::default();
    for (minute, billed) in
        [(0, 0), (10, 10), (7, 10), (12, 12), (100, 12), (101, 13), (9000, 13), (103, 13), (104, 14)]
    {
        head.advance(may.start() + MINUTE * minute);
        assert_eq!(head.seconds(may), billed * 60, "minute {minute}");
    }
    assert_eq!(head.unsampled_seconds(may, may.start() + MINUTE * 105), 90 * 60);
    assert_eq!(head.unsampled_seconds(may, may.start() + MINUTE * 200), 186 * 60);
}

#[test]
fn a_ledger_keeps_fewer_months_the_larger_they_are() {
    for (lines, kept) in [(10, 37), (100_000, 15), (9_000_000, 3)] {
        let mut head = Head::default();
        for month in (0..60).map(|count| month("2027-01").plus(count)) {
            head.advance(month.start());
            head.meter_mut(month).lines = lines;
            while head.expire_oldest().is_some() {}
        }
        assert_eq!(head.meters.len(), kept);
        head.advance(month("2400-01").start());
        assert_eq!(head.expire_oldest(), None);
    }
}

#[test]
fn an_exbibyte_on_two_tiers_is_summed_for_each() {
    let mut sums = Sums::new(Grouping::Volume, None);
    let items = [0, 3].map(|tier| Item { id: "7".into(), tier: Some(tier), ..Item::default() });
    assert_ne!(items[0].key(), items[1].key());
    for item in items {
        sums.add_line(Line { item, sizes: Some([1 << 60; 3]), ..Line::default() }, 744 * 3600);
    }
    let rows: Vec<_> = sums.into_rows().iter().map(|row| (row.tier, row.raw_byte_hours as u128)).collect();
    assert_eq!(rows, [(Some(0), 744 << 60), (Some(3), 744 << 60)]);
}

#[test]
fn names_stay_text_in_a_spreadsheet() {
    for text in ["=1+1", "+1", "-1", "@A1", " =1", "\t=1", "007", "1e5", "'a", "TRUE", "mar-1", "Sept2"] {
        assert_eq!(sheet::quote(text), format!("\"'{text}\""));
    }
    for text in ["vm-1", "marketing", "a,=1", "Größe"] {
        assert_eq!(sheet::quote(text), format!("\"{text}\""));
    }
    assert_eq!(sheet::quote("a\";=1"), "\"a\"\";'=1\"");
}

#[test]
fn the_documented_records_are_read_and_written_unchanged() {
    fn read<T: cairn_service::Record>(label: &str) -> T {
        let page = std::fs::read_to_string("../../../docs/formats/billing.md").unwrap();
        let sample = page.lines().find_map(|line| line.strip_prefix(label)).unwrap().trim();
        let record = serde_json::from_str(sample).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), sample);
        record
    }
    assert_eq!(read::<Head>("head ").seconds(month("2027-01")), 7200);
    assert_eq!(read::<Line>("line ").item.key(), "7/b6d29aeb123d3ef6");
    read::<Traffic>("traffic ");
    read::<Receipt>("receipt ");
}
