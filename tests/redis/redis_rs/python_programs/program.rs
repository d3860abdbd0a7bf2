use std::{
    env,
    process::{Command, Stdio},
    time::Duration,
};

use redlocks_tests::server::Server;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout},
    time::timeout,
};

/// A Python program with a `lock` of python-redis-lock for the resource `r`.
pub(crate) struct Program {
    process: Child,
    input: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Program {
    /// Starts the program. Its lock gets these arguments after the client and the name, such as
    /// `"expire=5"`.
    pub(crate) async fn start(server: &Server, arguments: &str) -> Self {
        let packages = env::var("REDLOCKS_PYTHON").unwrap_or_else(|_| panic!("{ADVICE}"));
        let mut command = Command::new("python3");
        command
            .arg(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/redis/redis_rs/python_programs/program.py"
            ))
            .args([&server.port().to_string(), arguments])
            .env("PYTHONPATH", packages)
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = tokio::process::Command::from(command)
            .kill_on_drop(true)
            .spawn()
            .unwrap_or_else(|error| panic!("python3 cannot be run ({error}): {ADVICE}"));
        let input = process.stdin.take().unwrap();
        let answers = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut program = Self {
            process,
            input,
            answers,
        };
        let version = program.evaluate("redis_lock.__version__").await;
        assert!(version.starts_with("'4."), "{version} is another format");
        program
    }

    /// Evaluates an expression, and waits for the result.
    pub(crate) async fn evaluate(&mut self, expression: &str) -> String {
        self.start_expression(expression).await;
        self.result().await
    }

    /// Starts to evaluate an expression.
    pub(crate) async fn start_expression(&mut self, expression: &str) {
        let line = format!("{expression}\n");
        self.input
            .write_all(line.as_bytes())
            .await
            .unwrap_or_else(|_| panic!("{ADVICE}"));
    }

    /// Waits for the result of the last expression.
    pub(crate) async fn result(&mut self) -> String {
        let line = timeout(TEST_TIMEOUT, self.answers.next_line()).await;
        line.expect("the program is late")
            .unwrap()
            .unwrap_or_else(|| panic!("{ADVICE}"))
    }

    /// Kills the program.
    pub(crate) async fn die(mut self) {
        self.process.kill().await.unwrap();
    }
}

/// Longer than any expression takes.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);
const ADVICE: &str = "these tests need python3 with the packages redis and python-redis-lock in \
                      the folder that REDLOCKS_PYTHON names: run scripts/test --full";
