//! Processes that lock.
//!
//! A [`Worker`] is the handle of the benchmark to one of them. It runs this program, or another
//! build of it, with a hidden subcommand: [`serve`]. They exchange lines of JSON: a [`Request`],
//! and its result or an error.

use std::{
    env,
    io::{self, BufRead, BufReader, Write},
    num::NonZeroUsize,
    path::Path,
    process::{self, Child, ChildStdin, Command, Stdio},
    sync::{
        Arc,
        mpsc::{Receiver, channel},
    },
    thread,
    time::Duration,
};

use clap::ValueEnum;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    runtime::{self, Runtime},
    sync::mpsc,
};

use crate::{
    Failure,
    client::{ClientKind, LockClient},
    contention::Contest,
    load::Load,
    trace::Replay,
};

/// What a worker does next.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Returns a [`LoadResult`](crate::load::LoadResult).
    Load(Load),
    /// Competes with other workers. Returns a list of [`Attempt`](crate::contention::Attempt)s.
    Contend(Contest),
    /// Replays part of a trace. Returns a list of [`Outcome`](crate::trace::Outcome)s.
    Replay(Replay),
}

/// A process that locks. It ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Worker {
    process: Child,
    requests: ChildStdin,
    responses: Receiver<String>,
}

impl Worker {
    /// Starts a process, and waits until it is connected. It runs `program`, or this one by
    /// default.
    pub(crate) fn start(
        program: Option<&Path>,
        kind: ClientKind,
        urls: &[String],
        threads: NonZeroUsize,
    ) -> Result<Self, Failure> {
        let program = program.map_or_else(env::current_exe, |program| Ok(program.to_owned()))?;
        let name = kind.to_possible_value().ok_or("this client has no name")?;
        let mut process = Command::new(program)
            .args(["worker", name.get_name(), "--threads", &threads.to_string()])
            .args(urls)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let (Some(requests), Some(output)) = (process.stdin.take(), process.stdout.take()) else {
            return Err("a worker was started without pipes".into());
        };
        // A thread reads the responses, so that waiting for one can time out.
        let (sender, responses) = channel();
        thread::spawn(move || {
            let lines = BufReader::new(output).lines().map_while(Result::ok);
            lines
                .map(|line| sender.send(line))
                .take_while(Result::is_ok)
                .for_each(drop);
        });
        let worker = Self {
            process,
            requests,
            responses,
        };
        worker.receive::<()>()?;
        Ok(worker)
    }

    /// Sends a request, and does not wait for its result.
    pub(crate) fn send(&mut self, request: &Request) -> Result<(), Failure> {
        let line = serde_json::to_string(request)? + "\n";
        Ok(self.requests.write_all(line.as_bytes())?)
    }

    /// Waits for the result of the last request.
    pub(crate) fn receive<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        let line = self.responses.recv_timeout(TIMEOUT);
        let line = line.map_err(|_| "a worker has ended, or has not answered for two minutes")?;
        serde_json::from_str::<Result<T, String>>(&line)?.map_err(Into::into)
    }

    pub(crate) fn ask<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, Failure> {
        self.send(request)?;
        self.receive()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // An error means that the process has ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Executes the requests on the standard input until it ends. So the worker ends with its
/// parent, even if that is killed.
pub(crate) fn serve(
    kind: ClientKind,
    urls: &[String],
    threads: NonZeroUsize,
) -> Result<(), Failure> {
    let (sender, mut requests) = mpsc::unbounded_channel();
    thread::spawn(move || {
        let lines = io::stdin().lock().lines().map_while(Result::ok);
        lines
            .map(|line| sender.send(line))
            .take_while(Result::is_ok)
            .for_each(drop);
        process::exit(0);
    });
    let runtime = runtime(threads)?;
    let client: Arc<dyn LockClient> = runtime.block_on(kind.connect(urls))?.into();
    // Most code that locks runs in a task. The main thread is not one of the runtime's workers.
    let served = runtime.spawn(async move {
        warm_up(client.as_ref()).await?;
        respond(&Ok(()))?;
        while let Some(line) = requests.recv().await {
            let result = match serde_json::from_str(&line) {
                Ok(request) => execute(request, &client).await,
                Err(error) => Err(error.into()),
            };
            respond(&result.map_err(|error| error.to_string()))?;
        }
        Ok(())
    });
    runtime.block_on(served)?
}

async fn execute(
    request: Request,
    client: &Arc<dyn LockClient>,
) -> Result<serde_json::Value, Failure> {
    let result = match request {
        Request::Load(load) => serde_json::to_value(load.run(client).await?),
        Request::Contend(contest) => serde_json::to_value(contest.run(client).await?),
        Request::Replay(replay) => serde_json::to_value(replay.run(client).await?),
    };
    Ok(result?)
}

fn respond<T: Serialize>(result: &Result<T, String>) -> Result<(), Failure> {
    let line = serde_json::to_string(result)? + "\n";
    let mut output = io::stdout().lock();
    output.write_all(line.as_bytes())?;
    Ok(output.flush()?)
}

/// After this, connections are open, scripts are loaded and caches are warm.
async fn warm_up(client: &dyn LockClient) -> Result<(), Failure> {
    let resource = format!("first pairs of {}", process::id());
    for _ in 0..100 {
        if !client.pair(&resource).await? {
            return Err("a release was not confirmed".into());
        }
    }
    client.flush().await;
    Ok(())
}

pub(crate) fn runtime(threads: NonZeroUsize) -> Result<Runtime, Failure> {
    let mut builder = match threads.get() {
        1 => runtime::Builder::new_current_thread(),
        _ => runtime::Builder::new_multi_thread(),
    };
    Ok(builder.worker_threads(threads.get()).enable_all().build()?)
}

const TIMEOUT: Duration = Duration::from_secs(120);
