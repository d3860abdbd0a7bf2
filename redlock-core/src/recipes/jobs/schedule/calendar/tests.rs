//! Verifies cron expressions and time zones, especially around clock changes.

use super::*;

fn time(text: &str) -> SystemTime {
    text.parse::<Timestamp>().unwrap().try_into().unwrap()
}

fn ticks(expression: &str, zone: &str, after: &str, count: usize) -> Vec<String> {
    let calendar = Calendar::new(expression, zone).unwrap();
    let ticks = calendar.ticks_after(time(after));
    ticks.take(count).map(format_tick).collect()
}

fn error(expression: &str, zone: &str) -> String {
    let calendar = Calendar::new(expression, zone);
    let due = calendar.and_then(|calendar| calendar.due(time("2027-01-01T00:00:00Z")));
    due.unwrap_err().to_string()
}

/// Each zone, with the two moments at which its clocks change in 2027.
const CLOCK_CHANGES: [(&str, [&str; 2]); 4] = [
    (
        "Europe/London",
        ["2027-03-28T01:00:00Z", "2027-10-31T01:00:00Z"],
    ),
    (
        "Europe/Berlin",
        ["2027-03-28T01:00:00Z", "2027-10-31T01:00:00Z"],
    ),
    (
        "America/New_York",
        ["2027-03-14T07:00:00Z", "2027-11-07T06:00:00Z"],
    ),
    (
        "Australia/Lord_Howe",
        ["2027-04-03T15:00:00Z", "2027-10-02T15:30:00Z"],
    ),
];

#[test]
fn due_tick_is_consistent_around_clock_changes() {
    let expressions = [
        "0 0 * * *",
        "30 1 * * *",
        "0 2 * * *",
        "30 2 * * *",
        "0 2,14 * * *",
        "0 1-3 * * *",
        "*/30 * * * *",
    ];
    let minute = Duration::from_secs(60);
    let millisecond = Duration::from_millis(1);
    for (zone, changes) in CLOCK_CHANGES {
        for change in changes.map(time) {
            for expression in expressions {
                let calendar = Calendar::new(expression, zone).unwrap();
                let ticks = calendar.ticks_after(change - 3000 * minute);
                let ticks: Vec<_> = ticks.take(200).collect();
                let marks = (0..=16).map(|step| change - 120 * minute + step * 15 * minute);
                for now in marks.flat_map(|mark| [mark - millisecond, mark, mark + millisecond]) {
                    let index = ticks.partition_point(|tick| *tick <= now);
                    let tick = ticks[index - 1];
                    let next = ticks[index];
                    let context = format!("{expression} in {zone} at {}", format_tick(now));
                    assert_eq!(calendar.due(now), Ok(Due { tick, next }), "{context}");
                }
            }
        }
    }
}

#[test]
fn list_of_hours_runs_twice_a_day_through_clock_changes() {
    let berlin = |after| ticks("0 2,14 * * *", "Europe/Berlin", after, 2);
    assert_eq!(
        berlin("2027-03-27T23:00:00Z"),
        ["2027-03-28T01:00:00Z", "2027-03-28T12:00:00Z"]
    );
    assert_eq!(
        berlin("2027-10-30T22:00:00Z"),
        ["2027-10-31T00:00:00Z", "2027-10-31T13:00:00Z"]
    );
}

#[test]
fn expressions_have_five_fields_six_or_a_nickname() {
    for (expression, expected) in [
        ("30 2 * * *", "2027-01-09T02:30:00Z"),
        ("15 30 2 * * *", "2027-01-09T02:30:15Z"),
        ("0 9 * * mon-fri", "2027-01-11T09:00:00Z"),
        ("0 0 */2 * *", "2027-01-11T00:00:00Z"),
        ("0 0 * * */3", "2027-01-10T00:00:00Z"),
        ("0 0 1-31/2 * SUN", "2027-01-10T00:00:00Z"),
        ("0 0 29 2 *", "2028-02-29T00:00:00Z"),
        ("@daily", "2027-01-10T00:00:00Z"),
        ("@monthly", "2027-02-01T00:00:00Z"),
    ] {
        let first = ticks(expression, "UTC", "2027-01-09T00:00:00Z", 1);
        assert_eq!(first, [expected], "{expression}");
    }
}

/// The ID is stored, so a change would make every schedule look new after an upgrade.
#[test]
fn id_is_stable_and_ignores_spelling() {
    let id = |expression, zone| Calendar::new(expression, zone).unwrap().id();
    let expected = 0x784f_eb56_0169_30fc;
    assert_eq!(id("0 2 * * MON", "Europe/Berlin"), expected);
    assert_eq!(
        id("\u{feff}0  2\t* * mon\r\n", " europe/berlin\r"),
        expected
    );
    assert_eq!(id("\"0 2 * * MON\"", "'Europe/Berlin'"), expected);
    assert_ne!(id("0 3 * * MON", "Europe/Berlin"), expected);
    assert_ne!(id("0 2 * * MON", "Europe/Paris"), expected);
}

#[test]
fn errors_name_the_problem() {
    for (expression, expected) in [
        ("", "use five fields"),
        ("0 2 * *", "use five fields"),
        ("0 0 2 * * * 2027", "use five fields"),
        ("0 2 * * * # every night", "use five fields"),
        ("@reboot", "@daily"),
        ("0 24 * * *", "out of bounds"),
        ("0 2 * * ñ", "illegal character"),
        ("0 0 30 2 *", "never fires"),
        ("0 0 */2 * MON", "1-31/2"),
        ("0 0 0 1 * */2", "1-31/2"),
    ] {
        let message = error(expression, "UTC");
        assert!(message.contains(expected), "{expression}: {message}");
    }
    for zone in [
        "",
        "Berlin",
        "+02:00",
        "CEST",
        "localtime",
        "Etc/Unknown",
        "../../etc/passwd",
    ] {
        let message = error("@daily", zone);
        assert!(message.contains("use an IANA name"), "{zone}: {message}");
    }
}

#[test]
fn abbreviations_without_daylight_saving_time_are_refused() {
    for (zone, remedy) in [("EST", "America/New_York"), ("mst", "America/Denver")] {
        let message = error("@daily", zone);
        assert!(message.contains(remedy), "{message}");
    }
}

#[test]
fn searches_use_the_current_rules_of_the_zone() {
    let mut calendar = Calendar::new("0 2 * * *", "Europe/Berlin").unwrap();
    // This is what a process holds if the database was updated after it started.
    calendar.zone = TimeZone::tzif("Europe/Berlin", &utc_rules()).unwrap();
    let now = time("2027-01-09T12:00:00Z");
    assert_eq!(
        calendar.due(now).unwrap().tick,
        time("2027-01-09T01:00:00Z")
    );
    let next = calendar.ticks_after(now).next();
    assert_eq!(next, Some(time("2027-01-10T01:00:00Z")));
}

/// Returns a version 1 TZif file with no transitions and an offset of zero.
fn utc_rules() -> Vec<u8> {
    let counts = [0, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
    [&b"TZif"[..], &[0; 16], &counts, &[0; 6], b"UTC\0"].concat()
}
