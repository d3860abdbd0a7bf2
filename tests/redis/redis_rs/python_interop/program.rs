//! Provides [`Program`], which drives python-redis-lock in a child process.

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

/// A Python process in which `lock` is a python-redis-lock `Lock` on the resource `r`.
pub(crate) struct Program {
    process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Program {
    /// Starts the process. `arguments`, such as `"expire=5"`, are passed to the `Lock` constructor
    /// after the client and the name.
    pub(crate) async fn start(server: &Server, arguments: &str) -> Self {
        let packages = env::var("REDLOCKS_PYTHON").unwrap_or_else(|_| panic!("{SETUP_HINT}"));
        let mut command = Command::new("python3");
        command
            .arg(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/redis/redis_rs/python_interop/program.py"
            ))
            .args([&server.port().to_string(), arguments])
            .env("PYTHONPATH", packages)
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = tokio::process::Command::from(command)
            .kill_on_drop(true)
            .spawn()
            .unwrap_or_else(|error| panic!("failed to run python3 ({error}): {SETUP_HINT}"));
        let input = process.stdin.take().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut program = Self {
            process,
            input,
            output,
        };
        let version = program.evaluate("redis_lock.__version__").await;
        assert!(
            version.starts_with("'4."),
            "expected python-redis-lock 4.x, got {version}"
        );
        program
    }

    /// Evaluates an expression and waits for the result.
    pub(crate) async fn evaluate(&mut self, expression: &str) -> String {
        self.start_expression(expression).await;
        self.result().await
    }

    /// Starts evaluating an expression without waiting for the result.
    pub(crate) async fn start_expression(&mut self, expression: &str) {
        let line = format!("{expression}\n");
        self.input
            .write_all(line.as_bytes())
            .await
            .unwrap_or_else(|_| panic!("{SETUP_HINT}"));
    }

    /// Waits for the result of the last expression.
    pub(crate) async fn result(&mut self) -> String {
        let line = timeout(TEST_TIMEOUT, self.output.next_line()).await;
        line.expect("timed out waiting for Python")
            .unwrap()
            .unwrap_or_else(|| panic!("{SETUP_HINT}"))
    }

    /// Kills the process.
    pub(crate) async fn kill(mut self) {
        self.process.kill().await.unwrap();
    }
}

/// The maximum time to wait for an expression's result.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);
const SETUP_HINT: &str = "these tests need python3 with the redis and python-redis-lock packages in \
                      the REDLOCKS_PYTHON directory: run scripts/test --full";
