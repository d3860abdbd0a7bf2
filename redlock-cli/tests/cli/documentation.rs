//! Runs the examples from the READMEs, the book and `--help` against real Redis servers, and checks
//! the generated completions and man pages.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{
    shell_session::{Expect, Step, assert_steps, console_blocks, sh_blocks},
    support::{CommandOutput, redlock},
};

/// Returns the path and contents of every Markdown page that may contain examples.
fn pages() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut dirs = vec![root.to_owned(), root.join("docs")];
    let entries = fs::read_dir(root)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    dirs.extend(entries.filter(|path| path.join("Cargo.toml").exists()));
    let files = dirs.iter().flat_map(|dir| fs::read_dir(dir).unwrap());
    let files = files.map(|file| file.unwrap().path());
    let files = files.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    files
        .map(|path| (path.clone(), fs::read_to_string(path).unwrap()))
        .collect()
}

#[test]
fn documented_sessions_print_the_documented_output() {
    let mut found = Vec::new();
    for (path, text) in pages() {
        for steps in console_blocks(&text) {
            assert_steps(&steps, Expect::Output);
            found.push(path.clone());
        }
    }
    let readme = Path::new(env!("CARGO_MANIFEST_DIR")).join("README.md");
    assert!(
        found.iter().filter(|path| **path == readme).count() > 6,
        "{found:?}"
    );
}

#[test]
fn documented_commands_succeed() {
    let mut found = Vec::new();
    for (path, text) in pages() {
        for steps in sh_blocks(&text) {
            assert_steps(&steps, Expect::Success);
            found.push(path.clone());
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    assert!(found.contains(&root.join("docs/redis.md")), "{found:?}");
}

#[test]
fn subcommand_help_examples_succeed() {
    let commands = [
        "lock",
        "unlock",
        "extend",
        "run",
        "status",
        "list",
        "reset",
        "doctor",
        "sql",
        "completions",
        "man",
    ];
    for command in commands {
        let help = CommandOutput::new(redlock(&[command, "--help"]).output().unwrap()).stdout;
        let examples = help.lines().filter_map(|line| line.strip_prefix("  $ "));
        let steps: Vec<_> = examples.map(Step::new).collect();
        assert!(!steps.is_empty(), "{command} has no examples");
        assert!(
            help.contains("Exit codes: "),
            "{command} does not document its exit codes"
        );
        assert_steps(&steps, Expect::Success);
    }
}

#[test]
fn top_level_help_examples_succeed() {
    let help = CommandOutput::new(redlock(&["--help"]).output().unwrap()).stdout;
    let examples = help.lines().filter_map(|line| line.strip_prefix("  $ "));
    let steps: Vec<_> = examples.map(Step::new).collect();
    assert_eq!(steps.len(), 3);
    assert_steps(&steps, Expect::Success);
}

#[test]
fn unknown_timeout_option_suggests_wait_and_node_timeout() {
    for line in [
        "run job --timeout 10s -- true",
        "--timeout=1s list",
        "list --timeout",
    ] {
        let args: Vec<_> = line.split(' ').collect();
        let output = CommandOutput::new(redlock(&args).output().unwrap());
        assert_eq!(output.code, Some(2), "{output:?}");
        for option in ["'--wait'", "'--node-timeout'"] {
            assert!(output.stderr.contains(option), "{output:?}");
        }
    }
}

#[test]
fn help_tests_cover_every_subcommand() {
    let help = CommandOutput::new(redlock(&["--help"]).output().unwrap()).stdout;
    let listed = help
        .split("Commands:")
        .nth(1)
        .unwrap()
        .split("Options:")
        .next()
        .unwrap();
    // Continuation lines are indented further.
    let lines = listed.lines().filter_map(|line| line.strip_prefix("  "));
    let names: Vec<_> = lines
        .filter(|line| !line.starts_with(' '))
        .filter_map(|line| line.split(' ').next())
        .collect();
    let tested = [
        "lock",
        "unlock",
        "extend",
        "run",
        "status",
        "list",
        "reset",
        "doctor",
        "sql",
        "completions",
        "man",
        "help",
    ];
    assert_eq!(names, tested);
}

#[test]
fn completions_and_man_pages_describe_the_commands() {
    let print = |args: &[&str]| CommandOutput::new(redlock(args).output().unwrap()).stdout;
    for shell in ["bash", "zsh", "fish"] {
        assert!(
            print(&["completions", shell]).contains("once-per"),
            "{shell}"
        );
    }
    assert!(print(&["man"]).contains(".TH redlock 1"));
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("man-{}", std::process::id()));
    assert_eq!(print(&["man", dir.to_str().unwrap()]), "");
    assert!(
        fs::read_to_string(dir.join("redlock-run.1"))
            .unwrap()
            .contains(r"once\-per")
    );
    fs::remove_dir_all(dir).unwrap();
}
