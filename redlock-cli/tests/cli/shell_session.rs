//! Parses the shell examples in the documentation and runs them against real Redis servers.

use std::{env, fs, os::unix::fs::PermissionsExt, path::Path, process::Command};

use redlocks_tests::server::{Options, Servers};

use crate::support::{CommandOutput, TestCli};

/// A command line and its documented output.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) command: String,
    pub(crate) output: Vec<String>,
}

impl Step {
    pub(crate) fn new(command: &str) -> Self {
        Self {
            command: command.to_owned(),
            output: Vec::new(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expect {
    /// Each step prints the documented output.
    Output,
    /// Each step succeeds.
    Success,
}

/// Runs the steps in a single shell against fresh servers, and asserts that each meets `expect`.
pub(crate) fn assert_steps(steps: &[Step], expect: Expect) {
    let cli = TestCli {
        servers: Servers::with(3, &Options::new().persistent()).unwrap(),
    };
    let urls = cli.servers.urls().join(" ");
    let mut script = String::new();
    for step in steps {
        let command = match step.command.split_once("REDLOCK_NODES=") {
            Some((before, _)) => format!("{before}REDLOCK_NODES='{urls}'"),
            None => step
                .command
                .replace("redis://a:6379 redis://b:6379 redis://c:6379", &urls),
        };
        // Restore `$?` to the previous step's exit code.
        script += &format!("(exit $code)\n{command}\ncode=$?\necho '{SEPARATOR}'$code\n");
    }
    // Create the script that some examples run under a lock.
    let dir = cli.servers[0].dir();
    let report = dir.join("report.sh");
    fs::write(&report, "#!/bin/sh\necho \"the report\"\n").unwrap();
    fs::set_permissions(&report, fs::Permissions::from_mode(0o755)).unwrap();
    let bin = Path::new(env!("CARGO_BIN_EXE_redlock")).parent().unwrap();
    let path = format!("{}:{}", bin.display(), env::var("PATH").unwrap());
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("exec 2>&1; code=0\n{script}")])
        .env("PATH", path);
    shell.current_dir(dir);
    let output = shell
        .env("REDLOCK_NODES", &urls)
        .env_remove("REDLOCK_OWNER")
        .output()
        .unwrap();
    let all = CommandOutput::new(output).stdout;
    let mut rest = &*all;
    for step in steps {
        let (output, after) = rest
            .split_once(SEPARATOR)
            .unwrap_or_else(|| panic!("{step:?}: {all}"));
        let (code, after) = after.split_once('\n').unwrap();
        rest = after;
        let expected = step.output.join("\n");
        match expect {
            Expect::Output => {
                // `redlock` waits only 200 ms for the slowest server.
                let normalized = output
                    .replace("2/3 nodes", "3/3 nodes")
                    .replace("\t2/3\t", "\t3/3\t")
                    .replace("2 of 3 nodes", "3 of 3 nodes");
                let is_expected = |output: &str| matches(output.trim_end(), &expected);
                assert!(
                    is_expected(output) || is_expected(&normalized),
                    "{step:?} printed {output}"
                );
            }
            Expect::Success => assert_eq!(code, "0", "{step:?} printed {output}"),
        }
    }
}

/// Parses the `console` blocks that invoke `redlock`.
pub(crate) fn console_blocks(text: &str) -> Vec<Vec<Step>> {
    let blocks = text.split("```console\n").skip(1);
    let block = |block: &str| {
        let mut steps: Vec<Step> = Vec::new();
        for line in block.split("```").next().unwrap().lines() {
            match line.strip_prefix("$ ") {
                Some(command) => steps.push(Step::new(command)),
                None => steps
                    .iter_mut()
                    .last()
                    .into_iter()
                    .for_each(|step| step.output.push(line.to_owned())),
            }
        }
        steps
    };
    blocks
        .map(block)
        .filter(|steps| steps.iter().any(uses_redlock))
        .collect()
}

/// Parses the `sh` blocks that invoke `redlock`, skipping `cargo install` lines.
pub(crate) fn sh_blocks(text: &str) -> Vec<Vec<Step>> {
    let blocks = text.split("```sh\n").skip(1);
    let block = |block: &str| {
        let lines = block.split("```").next().unwrap().lines();
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with("cargo install"));
        lines.map(Step::new).collect()
    };
    let blocks = blocks.map(block);
    blocks
        .filter(|steps: &Vec<Step>| steps.iter().any(uses_redlock))
        .collect()
}

fn uses_redlock(step: &Step) -> bool {
    step.command.split(' ').any(|word| word == "redlock")
}

/// Returns `true` if `text` matches `pattern`, where an ellipsis is a wildcard.
fn matches(text: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('…');
    let Some(mut rest) = parts.next().and_then(|first| text.strip_prefix(first)) else {
        return false;
    };
    let mut parts = parts.peekable();
    if parts.peek().is_none() {
        return rest.is_empty();
    }
    while let Some(part) = parts.next() {
        if parts.peek().is_none() {
            return rest.ends_with(part);
        }
        let Some(index) = rest.find(part) else {
            return false;
        };
        rest = &rest[index + part.len()..];
    }
    true
}

#[test]
fn ellipsis_matches_anything() {
    for (text, pattern, expected) in [
        ("abc", "abc", true),
        ("abc", "ab", false),
        ("abc", "a…", true),
        ("abc", "a…c", true),
        ("abc", "…b…", true),
        ("abc", "a…d", false),
        ("abc", "b…", false),
        ("", "", true),
        ("a", "", false),
    ] {
        assert_eq!(matches(text, pattern), expected, "{text} {pattern}");
    }
}

#[test]
fn blocks_without_redlock_are_skipped() {
    let text = "```sh\nscripts/test\n```\n```sh\ncargo install redlock-cli\nredlock doctor\n```\n";
    let commands: Vec<_> = sh_blocks(text)
        .into_iter()
        .flatten()
        .map(|step| step.command)
        .collect();
    assert_eq!(commands, ["redlock doctor"]);
    assert!(console_blocks("```console\n$ ls\nfile\n```\n").is_empty());
}

/// Separates one step's output from the next.
const SEPARATOR: &str = "--- end of output, exit code ";
