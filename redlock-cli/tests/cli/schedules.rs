//! Verifies `run --schedule`, and how `status`, `list` and `reset` treat a schedule, using real
//! Redis servers and a fake wall clock in the CLI process.

use std::path::PathBuf;

use serde_json::json;

use crate::support::{CommandOutput, TestCli};

#[test]
fn daily_line_at_midnight_in_london_runs_every_day_in_spring() {
    let cron = Cron::start();
    let midnights = [
        "2027-03-27T00:00:00Z",
        "2027-03-28T00:00:00Z",
        "2027-03-28T23:00:00Z",
        "2027-03-29T23:00:00Z",
    ];
    let schedule = ["--schedule", "0 0 * * *", "--time-zone", "Europe/London"];
    for midnight in midnights {
        let time = midnight.parse::<jiff::Timestamp>().unwrap().as_second();
        let args = [
            &["run", "billing"],
            &schedule[..],
            &["--", "printenv", "REDLOCK_TICK"],
        ];
        let output = cron.at(time + 1, &args.concat());
        assert_eq!((output.stdout.trim_end(), &*output.stderr), (midnight, ""));
    }
}

#[test]
fn hourly_line_runs_daily_job_once_and_quietly() {
    let cron = Cron::start();
    let mut output = String::new();
    for hour in -2..26 {
        output += &cron.call(hour * HOUR, 0);
        // The record has to suffice, however long marks last.
        cron.delete("*:done:*");
    }
    assert_eq!(output, "2027-01-09T02:00:00Z\n2027-01-10T02:00:00Z\n");
}

#[test]
fn failing_job_runs_five_times_on_three_hosts() {
    let cron = Cron::start();
    let calls = (0..24).flat_map(|hour| [0, 1, 2].map(|host| hour * HOUR + host));
    let output: String = calls.map(|time| cron.call(time, 3)).collect();
    assert_eq!(output, FIRST_TICK.repeat(5));
}

#[test]
fn data_loss_does_not_bill_twice() {
    let cron = Cron::start();
    assert_eq!(cron.call(0, 0), FIRST_TICK);
    cron.delete("*");
    assert_eq!(cron.call(HOUR, 0) + &cron.call(2 * HOUR, 0), "");
    assert_eq!(cron.call(24 * HOUR, 0), "2027-01-10T02:00:00Z\n");
}

#[test]
fn late_call_catches_up_and_reports_missed_ticks() {
    let cron = Cron::start();
    cron.call(0, 0);
    assert_eq!(
        cron.call(75 * HOUR, 0),
        "2027-01-12T02:00:00Z\nredlock: \"billing\" missed 2 ticks, starting at 2027-01-10T02:00:00Z\n"
    );
}

#[test]
fn json_says_why_call_was_skipped() {
    let cron = Cron::start();
    let reason = |time, options: &[&str]| {
        let args = [&RUN[..], options, &["--json", "--", "false"]].concat();
        let output = cron.at(TICK + time, &args);
        let json: serde_json::Value = serde_json::from_str(&output.stderr).unwrap();
        json["reason"].clone()
    };
    assert_eq!(reason(-HOUR, &[]), "before_adoption");
    assert_eq!(reason(1, &[]), json!(null));
    assert_eq!(reason(2, &[]), "backoff");
    assert_eq!(reason(HOUR, &["--max-attempts=1"]), "exhausted");
    assert_eq!(reason(HOUR, &["--start-within=10m"]), "too_late");
    cron.call(HOUR, 0);
    assert_eq!(reason(2 * HOUR, &[]), "done");
}

#[test]
fn time_zone_is_required_unless_host_uses_utc() {
    let cli = TestCli::start();
    let run = |zone| {
        let mut command = cli.command(&["run", "a", "--schedule", "@daily", "--", "true"]);
        CommandOutput::new(command.env("TZ", zone).output().unwrap())
    };
    for zone in ["UTC", "Etc/UTC", "UTC0"] {
        assert_eq!(run(zone).code, Some(0), "{zone}");
    }
    // London uses UTC in winter only.
    for zone in ["Europe/London", "Asia/Tokyo", "Nowhere/Special"] {
        let output = run(zone);
        let is_refused = output.code == Some(2) && output.stderr.contains("requires --time-zone");
        assert!(is_refused, "{output:?}");
    }
}

#[test]
fn invalid_options_are_usage_errors() {
    let cli = TestCli::start();
    for (options, expected) in [
        ("--schedule daily --time-zone UTC", "five fields"),
        ("--schedule @daily --time-zone Berlin", "IANA name"),
        (
            "--schedule @daily --time-zone UTC --max-attempts 0",
            "one attempt",
        ),
        ("--schedule @daily --once-per 1d", "cannot be used with"),
        ("--time-zone UTC", "--schedule"),
        ("--max-attempts 1 --once-per 1d", "cannot be used with"),
    ] {
        let line = format!("run a {options} -- echo ran");
        let output = cli.run(&line.split(' ').collect::<Vec<_>>());
        let is_refused = output.code == Some(2) && output.stderr.contains(expected);
        assert!(is_refused && output.stdout.is_empty(), "{output:?}");
    }
}

#[test]
fn status_and_list_show_record_of_failing_job() {
    let cron = Cron::start();
    cron.call(0, 0);
    cron.call(24 * HOUR, 3);
    cron.call(25 * HOUR, 3);
    cron.delete("*:done:*");
    let now = TICK + 27 * HOUR;
    let listed = cron.at(now, &["list", "bill"]).stdout;
    assert_eq!(listed.lines().count(), 1, "{listed}");
    let list_json = cron.at(now, &["list", "--json"]).json("locks");
    // Unlike `list`, `status` must not need to scan.
    for server in cron.cli.servers.iter() {
        let deny = ["ACL", "SETUSER", "default", "-scan"];
        server.cmd::<()>(&deny).unwrap();
    }
    let status = cron.at(now, &["status", "billing"]);
    assert_eq!((status.code, &*status.stderr), (Some(1), ""));
    for text in [&listed, &status.stdout] {
        let expected = "ago for tick 2027-01-09T02:00:00Z, attempt 2 for tick 2027-01-10T02:00:00Z";
        assert!(text.contains(expected), "{text}");
    }
    let record = cron
        .at(now, &["status", "billing", "--json"])
        .json("schedule");
    assert_eq!(record, list_json[0]["schedule"]);
    assert_eq!(record["last_success"]["tick"], FIRST_TICK.trim_end());
    assert_eq!(record["latest_attempt"]["number"], 2);
    let started = &record["latest_attempt"]["started_at_ms"];
    assert_eq!(*started, (TICK + 25 * HOUR) * 1000);
}

#[test]
fn reset_attempts_reruns_failed_tick_but_not_successful_one() {
    let cron = Cron::start();
    let reset = || cron.at(TICK, &["reset", "billing", "--attempts"]);
    assert!(reset().stderr.contains("is not a schedule"));
    for hour in 0..12 {
        cron.call(hour * HOUR, 3);
    }
    assert_eq!(cron.call(20 * HOUR, 0), "");

    let token = cron.cli.lock("billing", "10m");
    assert!(reset().stderr.contains("is running"));
    cron.cli.run(&["unlock", "billing", &token]);

    assert_eq!(reset().code, Some(0));
    assert_eq!(cron.call(20 * HOUR, 0), FIRST_TICK);
    assert_eq!(reset().code, Some(1));
    assert_eq!(cron.call(21 * HOUR, 0), "");
}

#[test]
fn reset_last_run_reruns_successful_tick() {
    let cron = Cron::start();
    cron.call(0, 0);
    let reset = cron.at(TICK + 10, &["reset", "billing", "--last-run"]);
    assert_eq!(reset.code, Some(0), "{reset:?}");
    assert_eq!(cron.call(20, 0) + &cron.call(HOUR, 0), FIRST_TICK);

    // Once a later tick has started, the success stays in the record.
    cron.call(24 * HOUR, 3);
    let reset = cron.at(TICK + 25 * HOUR, &["reset", "billing", "--last-run"]);
    let is_refused = reset.code == Some(1) && reset.stderr.contains("use --attempts");
    assert!(is_refused, "{reset:?}");
}

#[test]
fn call_that_is_too_late_does_not_wait_for_lock() {
    let cron = Cron::start();
    cron.call(0, 0);
    cron.cli.lock("billing", "10m");
    let args = [&RUN[..], &["--start-within=10m", "--wait=1s", "--", "true"]];
    let output = cron.at(TICK + 25 * HOUR, &args.concat());
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[test]
fn only_schedule_that_replaces_another_prints_notice() {
    let cron = Cron::start();
    let call = |schedule| {
        let args = ["run", "a", schedule, "--time-zone=UTC", "--", "true"];
        cron.at(TICK, &args).stderr
    };
    // The ticks in the backdated minute aren't reported as missed.
    assert_eq!(call("--schedule=*/2 * * * * *"), "");
    assert!(call("--schedule=@daily").contains("had another schedule"));
    assert_eq!(call("--schedule=@daily"), "");
}

/// Calls the CLI at made-up times.
struct Cron {
    cli: TestCli,
    clock: PathBuf,
}

impl Cron {
    fn start() -> Self {
        let cli = TestCli::start();
        let clock = cli.compile_library(FIXED_CLOCK);
        Self { cli, clock }
    }

    fn at(&self, unix_time: i64, args: &[&str]) -> CommandOutput {
        let mut command = self.cli.command(args);
        command.env("LD_PRELOAD", &self.clock);
        let output = command.env("FAKE_TIME", unix_time.to_string()).output();
        CommandOutput::new(output.unwrap())
    }

    /// Calls the daily job `seconds` after [`TICK`], and returns everything that was printed. If
    /// the job runs, it prints its tick and exits with `code`.
    fn call(&self, seconds: i64, code: i32) -> String {
        let script = format!("echo $REDLOCK_TICK; exit {code}");
        let args = [&RUN[..], &["--", "sh", "-c", &script]].concat();
        let output = self.at(TICK + seconds, &args);
        let expected = if output.stdout.is_empty() { 0 } else { code };
        assert_eq!(output.code, Some(expected), "{output:?}");
        output.stdout + &output.stderr
    }

    fn delete(&self, pattern: &str) {
        for server in self.cli.servers.iter() {
            for key in server.cmd::<Vec<String>>(&["KEYS", pattern]).unwrap() {
                server.cmd::<()>(&["DEL", &key]).unwrap();
            }
        }
    }
}

const RUN: [&str; 4] = ["run", "billing", "--schedule=0 2 * * *", "--time-zone=UTC"];

/// The first tick as a Unix time, and as the job prints it.
const TICK: i64 = 1_799_460_000;
const FIRST_TICK: &str = "2027-01-09T02:00:00Z\n";

const HOUR: i64 = 3600;

/// An `LD_PRELOAD` library that stops the wall clock at `FAKE_TIME`.
const FIXED_CLOCK: &str = r#"
    #include <stdlib.h>
    #include <sys/syscall.h>
    #include <time.h>
    #include <unistd.h>

    int clock_gettime(clockid_t clock, struct timespec *time) {
        if (clock != CLOCK_REALTIME) return syscall(SYS_clock_gettime, clock, time);
        time->tv_sec = atol(getenv("FAKE_TIME"));
        time->tv_nsec = 0;
        return 0;
    }
"#;
