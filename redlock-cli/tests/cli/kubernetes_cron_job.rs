//! Verifies the book's CronJob against a real API server. There's no kubelet, so the tests run the
//! container's command themselves, with the service account's permissions and a fake wall clock.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use redlocks_tests::kubernetes::{Kubernetes, book_manifests};
use serde_json::{Value, json};

use crate::{
    schedules::FIXED_CLOCK,
    support::{CommandOutput, TestCli, redlock},
};

#[test]
#[ignore = "needs an API server"]
fn hourly_calls_retry_failed_tick_and_then_skip_it() {
    let cron_job = CronJob::create();
    cron_job.assert_call(-HOUR, 0, (0, ""));
    // The pod is slow to start, and the script fails.
    cron_job.assert_call(90, 3, (3, "2027-01-09T01:00:00Z\n"));
    cron_job.assert_call(HOUR, 0, (0, "2027-01-09T01:00:00Z\n"));
    cron_job.assert_call(2 * HOUR, 0, (0, ""));
    cron_job.assert_call(24 * HOUR, 0, (0, "2027-01-10T01:00:00Z\n"));
}

#[test]
#[ignore = "needs an API server"]
fn duplicate_pod_does_not_report_failed_tick_as_success() {
    let cron_job = CronJob::create();
    cron_job.assert_call(0, 3, (3, "2027-01-09T01:00:00Z\n"));
    cron_job.assert_call(10, 0, (75, ""));
}

#[test]
#[ignore = "needs an API server"]
fn schedule_runs_nothing_without_list_verb() {
    let mut cron_job = CronJob::create();
    let verbs = ["get", "create", "update", "delete"];
    cron_job.server.allow_only(&verbs).unwrap();
    // A missing verb counts as an outage, which the call would wait out.
    cron_job.args.insert(1, "--wait=1s".to_owned());
    let output = cron_job.assert_call(0, 0, (69, ""));
    assert!(output.stderr.contains("to `list`"), "{output:?}");
}

/// The book's CronJob, as the API server has stored it.
struct CronJob {
    server: Kubernetes,
    /// The container's command line, without the leading `redlock`.
    args: Vec<String>,
    clock: PathBuf,
    /// Owns the directory that contains the clock and the script.
    cli: TestCli,
}

impl CronJob {
    fn create() -> Self {
        let server = Kubernetes::shared().unwrap();
        let namespace = server.namespace();
        let path = format!("/apis/batch/v1/namespaces/{namespace}/cronjobs?fieldValidation=Strict");
        let manifest = book_manifests().pop().unwrap();
        let stored = server.admin().send("POST", &path, manifest).unwrap();

        // The tests stand in for these settings, with hourly calls through an authenticated proxy.
        let pod = &stored["spec"]["jobTemplate"]["spec"]["template"]["spec"];
        let container = &pod["containers"][0];
        let nodes = json!({ "name": "REDLOCK_NODES", "value": "kubernetes://" });
        assert_eq!(stored["spec"]["schedule"], "0 * * * *");
        assert_eq!(pod["serviceAccountName"], "scheduler");
        assert_eq!(container["env"], json!([nodes]));

        let mut args = [words(&container["command"]), words(&container["args"])].concat();
        assert_eq!(args.remove(0), "redlock");

        let cli = TestCli::start();
        let clock = cli.compile_library(FIXED_CLOCK);
        let script = cli.servers[0].dir().join("bill.sh");
        fs::write(&script, "#!/bin/sh\necho $REDLOCK_TICK\nexit $CODE\n").unwrap();
        fs::set_permissions(script, fs::Permissions::from_mode(0o755)).unwrap();
        Self {
            server,
            args,
            clock,
            cli,
        }
    }

    /// Runs the container's command `seconds` after [`TICK`], and asserts its exit code and
    /// standard output. If the script runs, it prints its tick and exits with `script_code`.
    #[track_caller]
    fn assert_call(&self, seconds: i64, script_code: i32, expected: (i32, &str)) -> CommandOutput {
        let args: Vec<_> = self.args.iter().map(String::as_str).collect();
        let url = self.server.url_for(self.server.namespace());
        let output = redlock(&args)
            .current_dir(self.cli.servers[0].dir())
            .env("REDLOCK_NODES", url)
            .env("LD_PRELOAD", &self.clock)
            .env("FAKE_TIME", (TICK + seconds).to_string())
            .env("CODE", script_code.to_string())
            .output();
        let output = CommandOutput::new(output.unwrap());
        let actual = (output.code.unwrap(), &*output.stdout);
        assert_eq!(actual, expected, "{output:?}");
        output
    }
}

fn words(list: &Value) -> Vec<String> {
    serde_json::from_value(list.clone()).unwrap()
}

/// 02:00 on January 9, 2027 in Berlin, as a Unix time.
const TICK: i64 = 1_799_456_400;

const HOUR: i64 = 3600;
