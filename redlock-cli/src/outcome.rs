//! Subcommand results, their exit codes, and how they are printed.

use std::io::{self, Write};

use redlocks::{
    Error,
    node::{NodeResponse, Refusal, Report, Vote},
};
use serde_json::{Map, Value, json};

use crate::overview::holder_to_json;

/// How a result is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Text,
    Json,
}

/// The exit code of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExitCode(pub(crate) u8);

impl ExitCode {
    pub(crate) const SUCCESS: Self = Self(0);
    pub(crate) const NOT_HELD: Self = Self(1);
    pub(crate) const USAGE: Self = Self(2);
    pub(crate) const NO_QUORUM: Self = Self(3);
    /// A local error.
    pub(crate) const FAILED: Self = Self(70);

    /// The exit code for termination by a signal: 128 plus its number, as in a shell.
    pub(crate) fn from_signal(signal: i32) -> Self {
        Self(u8::try_from(signal).map_or(u8::MAX, |signal| signal.saturating_add(128)))
    }
}

/// The result of a command, as text, as JSON and as an exit code.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    pub(crate) exit_code: ExitCode,
    /// Text for standard output. It is not part of the JSON object.
    output: String,
    /// The JSON fields, excluding the exit code. In text mode, only `message` is printed, and it
    /// goes to standard error.
    fields: Map<String, Value>,
}

impl Outcome {
    /// Creates an outcome whose JSON `outcome` field is `name`.
    pub(crate) fn new(exit_code: ExitCode, name: &'static str) -> Self {
        Self {
            exit_code,
            output: String::new(),
            fields: Map::new(),
        }
        .detail("outcome", name)
    }

    pub(crate) fn usage(message: impl ToString) -> Self {
        Self::new(ExitCode::USAGE, "usage").message(message)
    }

    pub(crate) fn failed(message: impl ToString) -> Self {
        Self::new(ExitCode::FAILED, "failed").message(message)
    }

    pub(crate) fn interrupted(signal: i32) -> Self {
        Self::new(ExitCode::from_signal(signal), "interrupted")
            .message(format!("interrupted by signal {signal}"))
            .detail("signal", signal)
    }

    pub(crate) fn output(mut self, text: impl Into<String>) -> Self {
        self.output = text.into();
        self
    }

    pub(crate) fn message(self, message: impl ToString) -> Self {
        self.detail("message", message.to_string())
    }

    pub(crate) fn detail(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.fields.insert(name.into(), value.into());
        self
    }

    /// Maps the exit code to the one that `redlock run` uses for the same result.
    #[cfg(unix)]
    pub(crate) fn for_run(mut self) -> Self {
        self.exit_code = match self.exit_code {
            ExitCode::NOT_HELD => ExitCode(75),
            ExitCode::NO_QUORUM => ExitCode(69),
            other => other,
        };
        self
    }

    /// Terminates this process with SIGINT if the command was interrupted by Ctrl-C. After a normal
    /// exit, the calling shell would carry on with its script or loop.
    #[cfg(unix)]
    pub(crate) fn reraise_interrupt(&self) {
        use std::{os::unix::process::CommandExt, process::Command};

        use rustix::process::Signal;

        if self.fields.get("signal") == Some(&Signal::INT.as_raw().into()) {
            // `exec` resets our SIGINT handler, so the signal terminates the process. If `sh`
            // cannot be started, `main` returns the exit code instead.
            let _ = Command::new("sh")
                .args(["-c", "kill -INT $$; exit 130"])
                .exec();
        }
    }

    /// Prints the output on standard output, and the message on standard error.
    pub(crate) fn print(&self, format: Format) -> io::Result<()> {
        let mut stdout = anstream::stdout().lock();
        if format == Format::Json {
            writeln!(stdout, "{}", self.to_json_line())?;
        } else {
            self.print_to_stderr(format);
            if !self.output.is_empty() {
                writeln!(stdout, "{}", self.output)?;
            }
        }
        stdout.flush()
    }

    /// Prints the result on standard error, for when standard output is unusable or belongs to a
    /// child process.
    pub(crate) fn print_to_stderr(&self, format: Format) {
        if format == Format::Json {
            let _ = writeln!(anstream::stderr(), "{}", self.to_json_line());
        } else if let Some(message) = self.fields.get("message").and_then(Value::as_str) {
            print_message(message);
        }
    }

    /// Serializes the outcome as a single line of JSON. Any character that a terminal might
    /// interpret is escaped, even where JSON doesn't require it.
    fn to_json_line(&self) -> String {
        let mut fields = self.fields.clone();
        fields.insert("exit_code".into(), self.exit_code.0.into());
        let mut line = String::new();
        for c in Value::from(fields).to_string().chars() {
            // Only characters that `escape_debug` writes as `\u{…}` need further escaping.
            if c.escape_debug().len() <= 2 {
                line.push(c);
            } else {
                let mut units = [0; 2];
                for unit in c.encode_utf16(&mut units) {
                    line.push_str(&format!("\\u{unit:04x}"));
                }
            }
        }
        line
    }
}

impl From<Error> for Outcome {
    fn from(error: Error) -> Self {
        let cause: &Error = match &error {
            Error::TimedOut { last, .. } => last,
            error => error,
        };
        let (exit_code, name) = match cause {
            Error::AttemptRefused(_) => (ExitCode::NOT_HELD, "not_acquired"),
            Error::Lost { .. } => (ExitCode::NOT_HELD, "not_held"),
            Error::Unavailable(_)
            | Error::TooSlow(_)
            | Error::Undecided(_)
            | Error::MarkNotCleared { .. } => (ExitCode::NO_QUORUM, "no_quorum"),
            Error::Config(_) => (ExitCode::USAGE, "usage"),
            _ => (ExitCode::FAILED, "failed"),
        };
        let outcome = Self::new(exit_code, name).message(&error);
        match error.report() {
            Some(report) => outcome
                .detail("holder", report.holder().map(holder_to_json))
                .detail("nodes", responses_to_json(report)),
            None => outcome,
        }
    }
}

/// Converts each node's response to JSON.
pub(crate) fn responses_to_json(report: &Report) -> Value {
    let nodes = report.nodes().iter().map(|node| {
        let response = match node.response() {
            Ok(NodeResponse::Vote(Vote::Granted { .. })) => "granted",
            Ok(NodeResponse::Vote(Vote::Refused(Refusal::HeldByAnother { .. }))) => {
                "held_by_another"
            }
            Ok(NodeResponse::Vote(_)) => "not_held",
            Ok(NodeResponse::Failed(_)) | Err(_) => "failed",
            Ok(NodeResponse::Pending) => "pending",
            Ok(NodeResponse::NotAsked) => "not_asked",
        };
        let error = node.error().map(ToString::to_string);
        json!({"node": node.label(), "response": response, "error": error})
    });
    nodes.collect()
}

/// Prints a message on standard error. Errors are ignored, because there is nowhere to report them.
pub(crate) fn print_message(message: impl std::fmt::Display) {
    let message = single_line(&message.to_string(), MAX_MESSAGE_LEN);
    // Use a single write, so that a child's output cannot be interleaved with the line.
    let _ = anstream::stderr().write_all(format!("redlock: {message}\n").as_bytes());
}

/// Escapes control characters and truncates the text to `max_chars` characters.
pub(crate) fn single_line(text: &str, max_chars: usize) -> String {
    let mut line = String::new();
    for (index, c) in text.chars().enumerate() {
        if index == max_chars {
            line.push('…');
            break;
        }
        match c {
            // Keep quotes and backslashes, which `escape_debug` would escape needlessly.
            '"' | '\'' | '\\' => line.push(c),
            c => line.extend(c.escape_debug()),
        }
    }
    line
}

/// The maximum length of a message, which may include errors from many nodes.
pub(crate) const MAX_MESSAGE_LEN: usize = 2000;

/// The maximum length of a finding about one node.
pub(crate) const MAX_FINDING_LEN: usize = 500;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    #[cfg(unix)]
    fn run_has_its_own_exit_codes() {
        for (code, for_run) in [(1, 75), (3, 69), (0, 0), (2, 2), (70, 70)] {
            assert_eq!(
                Outcome::new(ExitCode(code), "").for_run().exit_code,
                ExitCode(for_run)
            );
        }
    }

    #[test]
    fn signal_exit_code_follows_shell_convention() {
        assert_eq!(ExitCode::from_signal(15), ExitCode(143));
    }

    #[test]
    fn outcome_serializes_to_one_json_object() {
        let line = Outcome::usage("odd")
            .detail("resource", "a\"b")
            .to_json_line();
        assert_eq!(
            serde_json::from_str::<Value>(&line).unwrap(),
            json!({"outcome": "usage", "exit_code": 2, "message": "odd", "resource": "a\"b"})
        );
    }

    #[test]
    fn json_contains_no_control_characters() {
        let name = "\"ö\\\n\u{1b}\u{7f}\u{9b}\u{202e}\u{e0001}";
        let line = Outcome::usage("").detail("resource", name).to_json_line();
        let escaped = r#""\"ö\\\n\u001b\u007f\u009b\u202e\udb40\udc01""#;
        assert!(line.contains(escaped), "{line}");
        assert_eq!(
            serde_json::from_str::<Value>(&line).unwrap()["resource"],
            name
        );
    }

    #[test]
    fn control_characters_are_escaped() {
        for (text, expected) in [
            (
                "could not acquire \"a\\n\": it's taken",
                "could not acquire \"a\\n\": it's taken",
            ),
            ("\u{1b}[2J\u{7}\r\n", "\\u{1b}[2J\\u{7}\\r\\n"),
            ("\u{9b}2J\u{202e}", "\\u{9b}2J\\u{202e}"),
            ("größer …", "größer …"),
        ] {
            assert_eq!(single_line(text, 100), expected);
        }
    }

    #[test]
    fn long_text_is_truncated() {
        assert_eq!(single_line("abc", 3), "abc");
        assert_eq!(single_line("äbcd", 3), "äbc…");
    }
}
