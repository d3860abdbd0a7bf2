//! Verifies `run --schedule`, and how `status`, `list` and `reset` treat a schedule, using real
//! Redis servers and a fake wall clock in the CLI process.

use std::{
    fs,
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{Command, Stdio},
};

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
    let ticks = "2027-01-09T02:00:00Z\n2027-01-10T02:00:00Z\n";
    assert_eq!(output, adoption_notice("2027-01-09T02:00:00Z") + ticks);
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
    assert_eq!(cron.call(HOUR, 0), adoption_notice("2027-01-10T02:00:00Z"));
    assert_eq!(cron.call(2 * HOUR, 0), "");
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
fn first_call_that_is_late_says_which_tick_comes_first() {
    let notice = adoption_notice("2027-01-10T02:00:00Z");
    assert_eq!(Cron::start().call(65, 0), notice);
    let args = [&RUN[..], &["--start-within=10s", "--", "true"]].concat();
    assert_eq!(Cron::start().at(TICK + 30, &args).stderr, notice);
}

#[test]
fn skipped_call_only_succeeds_if_latest_tick_has_not_failed() {
    let cron = Cron::start();
    let skip = |time, options: &[&str]| {
        let args = [&RUN[..], options, &["--json", "--", "false"]].concat();
        let output = cron.at(TICK + time, &args);
        let json: serde_json::Value = serde_json::from_str(&output.stderr).unwrap();
        format!("{} {}", output.code.unwrap(), json["reason"])
    };
    assert_eq!(skip(-HOUR, &[]), r#"0 "before_adoption""#);
    assert_eq!(skip(1, &[]), "1 null");
    assert_eq!(skip(10, &[]), r#"75 "backoff""#);
    assert_eq!(skip(HOUR, &["--max-attempts=1"]), r#"75 "exhausted""#);
    assert_eq!(skip(HOUR, &["--start-within=10m"]), r#"75 "too_late""#);
    assert_eq!(skip(-10, &[]), r#"75 "superseded""#);
    assert_eq!(cron.call(10, 0), "", "cron would send an email");
    cron.call(HOUR, 0);
    assert_eq!(skip(2 * HOUR, &[]), r#"0 "done""#);
}

#[test]
#[ignore = "slow"]
fn late_call_gives_up_on_running_job_quietly() {
    let cron = Cron::start();
    cron.call(0, 0);
    cron.cli.lock("billing", "10m");
    let args = [&RUN[..], &["--ttl=9s", "--json", "--", "true"]];
    let mut command = cron.cli.with_default_timeout(&args.concat());
    cron.set_clock(&mut command, TICK + 25 * HOUR);
    let output = CommandOutput::new(command.output().unwrap());
    let json: serde_json::Value = serde_json::from_str(&output.stderr).unwrap();
    assert_eq!((output.code, &json["reason"]), (Some(75), &json!("busy")));
}

#[test]
fn call_restores_record_that_was_lost_during_its_run() {
    // The job's lock is lost along with the record, or isn't known to be.
    for (lost, code) in [("*", 76), ("*schedule:*", 3)] {
        let cron = Cron::start();
        let job = ["--", "sh", "-c", "echo started; read line; exit 3"];
        let mut command = cron.command(TICK, &[&RUN[..], &job].concat());
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut call = command.stderr(Stdio::null()).spawn().unwrap();
        let mut stdout = BufReader::new(call.stdout.take().unwrap());
        stdout.read_line(&mut String::new()).unwrap();
        cron.delete(lost);
        // This closes the job's input.
        assert_eq!(call.wait().unwrap().code(), Some(code));
        assert_eq!(cron.call(HOUR, 0), FIRST_TICK);
    }
}

#[test]
fn success_that_only_has_a_mark_counts_for_every_command() {
    let cron = Cron::start();
    cron.call(0, 3);
    assert_eq!(cron.call_with_tick(10, FIRST_TICK.trim_end()), "ran\n");
    let args = [&RUN[..], &["--start-within=10m", "--", "false"]].concat();
    assert_eq!(cron.at(TICK + HOUR, &args).code, Some(0));

    cron.on_servers(&["ACL", "SETUSER", "default", "-scan"]);
    let status = cron.at(TICK + HOUR, &["status", "billing"]).stdout;
    assert!(
        status.contains("last run succeeded") && !status.contains("failed"),
        "{status}"
    );
    cron.at(TICK + HOUR, &["reset", "billing", "--last-run"]);
    assert_eq!(cron.call(HOUR, 0), FIRST_TICK);
}

#[test]
fn reset_keeps_mark_if_record_has_unknown_format() {
    let cron = Cron::start();
    cron.call(0, 0);
    for server in cron.cli.servers.iter() {
        for key in server.cmd::<Vec<String>>(&["KEYS", "*schedule:*"]).unwrap() {
            let value: String = server.cmd(&["GET", &key]).unwrap();
            let value = value.replace("v1,", "v2,");
            server.cmd::<()>(&["SET", &key, &value, "KEEPTTL"]).unwrap();
        }
    }
    let reset = cron.at(TICK + 10, &["reset", "billing", "--last-run"]);
    assert!(reset.stderr.contains("unknown format"), "{reset:?}");
}

#[test]
fn date_is_in_time_zone_of_schedule() {
    let midnight = "2027-01-31T23:00:00Z".parse::<jiff::Timestamp>().unwrap();
    let line = "run a --schedule=@monthly --time-zone=Europe/Berlin -- printenv REDLOCK_DATE";
    let args: Vec<_> = line.split(' ').collect();
    let output = Cron::start().at(midnight.as_second(), &args);
    assert_eq!(output.stdout, "2027-02-01\n");
}

#[test]
fn time_zone_is_required_even_if_host_uses_utc() {
    let cli = TestCli::start();
    let mut command = cli.command(&["run", "a", "--schedule", "@daily", "--", "true"]);
    let output = CommandOutput::new(command.env("TZ", "UTC").output().unwrap());
    let is_refused = output.code == Some(2) && output.stderr.contains("--time-zone");
    assert!(is_refused, "{output:?}");
}

#[test]
fn older_zone_names_work_if_system_database_lacks_them() {
    let cron = Cron::start();
    let database = cron.cli.servers[0].dir().join("zoneinfo");
    fs::create_dir_all(database.join("Etc")).unwrap();
    // A version 1 TZif file with no transitions and an offset of zero.
    let counts = [0, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
    let rules = [&b"TZif"[..], &[0; 16], &counts, &[0; 6], b"UTC\0"].concat();
    fs::write(database.join("Etc/UTC"), rules).unwrap();
    for (zone, first_tick) in [
        ("US/Eastern", "T05:00:00Z"),
        ("Asia/Calcutta", "T18:30:00Z"),
    ] {
        let args = [
            "run",
            zone,
            "--schedule=@daily",
            "--time-zone",
            zone,
            "--",
            "true",
        ];
        let output = cron.command(TICK, &args).env("TZDIR", &database).output();
        let output = CommandOutput::new(output.unwrap());
        assert!(output.stderr.contains(first_tick), "{output:?}");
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
    cron.on_servers(&["ACL", "SETUSER", "default", "-scan"]);
    let status = cron.at(now, &["status", "billing"]);
    assert_eq!((status.code, &*status.stderr), (Some(1), ""));
    for text in [&listed, &status.stdout] {
        let expected =
            "ago for tick 2027-01-09T02:00:00Z, attempt 2 for tick 2027-01-10T02:00:00Z failed";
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
fn status_and_list_say_that_attempt_is_running() {
    let cron = Cron::start();
    let cli = env!("CARGO_BIN_EXE_redlock");
    let script = ["sh", "-c", r#""$0" status billing; "$0" list"#, cli];
    let args = [&RUN[..], &["--pass-nodes", "--"], &script].concat();
    let output = cron.at(TICK, &args);
    let expected = "attempt 1 for tick 2027-01-09T02:00:00Z is running";
    assert_eq!(output.stdout.matches(expected).count(), 2, "{output:?}");
}

#[test]
fn status_and_reset_use_newer_of_record_and_mark() {
    let cron = Cron::start();
    let last_run = |time| {
        let status = cron
            .at(TICK + time, &["status", "billing", "--json"])
            .json("last_run");
        let list = cron.at(TICK + time, &["list", "--json"]).json("locks");
        assert_eq!(status, list[0]["last_run"]);
        status["tick"].clone()
    };
    cron.call_with_tick(-HOUR, "friday");
    cron.call(0, 3);
    assert_eq!(last_run(10), "friday", "only the mark has a success");
    cron.call(HOUR, 0);
    assert_eq!(last_run(2 * HOUR), FIRST_TICK.trim_end());

    cron.call_with_tick(24 * HOUR, "sunday");
    assert_eq!(last_run(25 * HOUR), "sunday");
    let status = cron.at(TICK + 25 * HOUR, &["status", "billing"]).stdout;
    assert!(status.contains(r#"for tick "sunday""#), "{status}");
    let reset = cron.at(TICK + 25 * HOUR, &["reset", "billing", "--last-run"]);
    assert_eq!(reset.code, Some(0), "{reset:?}");
    assert_eq!(cron.call_with_tick(25 * HOUR, "sunday"), "ran\n");
}

#[test]
fn reset_last_run_only_needs_access_to_keys_of_its_kind_of_job() {
    let cron = Cron::start();
    cron.call(0, 0);
    cron.at(
        TICK,
        &["run", "a", "--tick=1", "--once-per=1d", "--", "true"],
    );
    for (name, rules) in [
        ("billing", &["-scan"][..]),
        ("a", &["+scan", "resetkeys", "~a", "~a#redlocks:done:*"]),
    ] {
        cron.on_servers(&[&["ACL", "SETUSER", "default"], rules].concat());
        let reset = cron.at(TICK + 10, &["reset", name, "--last-run"]);
        assert_eq!(reset.code, Some(0), "{reset:?}");
    }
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

    fn command(&self, unix_time: i64, args: &[&str]) -> Command {
        let mut command = self.cli.command(args);
        self.set_clock(&mut command, unix_time);
        command
    }

    fn set_clock(&self, command: &mut Command, unix_time: i64) {
        command.env("LD_PRELOAD", &self.clock);
        command.env("FAKE_TIME", unix_time.to_string());
    }

    fn at(&self, unix_time: i64, args: &[&str]) -> CommandOutput {
        CommandOutput::new(self.command(unix_time, args).output().unwrap())
    }

    /// Calls the daily job `seconds` after [`TICK`], and returns everything that was printed. If
    /// the job runs, it prints its tick and exits with `code`.
    fn call(&self, seconds: i64, code: i32) -> String {
        let script = format!("echo $REDLOCK_TICK; exit {code}");
        let args = [&RUN[..], &["--", "sh", "-c", &script]].concat();
        let output = self.at(TICK + seconds, &args);
        let expected = if output.stdout.is_empty() {
            &[0, 75][..]
        } else {
            &[code]
        };
        assert!(expected.contains(&output.code.unwrap()), "{output:?}");
        output.stdout + &output.stderr
    }

    /// Calls a job with the same name by `--tick` instead of `--schedule`, and returns its standard
    /// output. If the job runs, it prints "ran".
    fn call_with_tick(&self, seconds: i64, tick: &str) -> String {
        let run = ["run", "billing", "--tick", tick, "--once-per=1d"];
        let output = self.at(TICK + seconds, &[&run[..], &["--", "echo", "ran"]].concat());
        assert_eq!(output.code, Some(0), "{output:?}");
        output.stdout
    }

    fn on_servers(&self, command: &[&str]) {
        for server in self.cli.servers.iter() {
            server.cmd::<()>(command).unwrap();
        }
    }

    fn delete(&self, pattern: &str) {
        for server in self.cli.servers.iter() {
            for key in server.cmd::<Vec<String>>(&["KEYS", pattern]).unwrap() {
                server.cmd::<()>(&["DEL", &key]).unwrap();
            }
        }
    }
}

fn adoption_notice(first_tick: &str) -> String {
    format!(
        "redlock: skipped: the servers had no record of this schedule for \"billing\", so its first \
         tick is {first_tick}\n"
    )
}

const RUN: [&str; 4] = ["run", "billing", "--schedule=0 2 * * *", "--time-zone=UTC"];

/// The first tick as a Unix time, and as the job prints it.
const TICK: i64 = 1_799_460_000;
const FIRST_TICK: &str = "2027-01-09T02:00:00Z\n";

const HOUR: i64 = 3600;

/// An `LD_PRELOAD` library that stops the wall clock at `FAKE_TIME`.
pub(crate) const FIXED_CLOCK: &str = r#"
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
