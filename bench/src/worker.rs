//! Worker processes, each of which runs one lock client.
//!
//! A [`Worker`] spawns this executable (or a baseline build) with a hidden subcommand that calls
//! [`serve`]. The two processes exchange newline-delimited JSON: the parent sends a [`Request`],
//! and the worker responds with a result or an error.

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
    contention::ContendedLoad,
    load::Load,
    trace::Replay,
};

/// A workload for a worker to run.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Runs uncontended cycles. Returns a [`LoadResult`](crate::load::LoadResult).
    Load(Load),
    /// Competes with other workers. Returns a list of [`Attempt`](crate::contention::Attempt)s.
    Contend(ContendedLoad),
    /// Replays part of a trace. Returns a list of [`Outcome`](crate::trace::Outcome)s.
    Replay(Replay),
}

/// A handle to a worker process, which is killed on drop.
#[derive(Debug)]
pub(crate) struct Worker {
    process: Child,
    requests: ChildStdin,
    responses: Receiver<String>,
}

impl Worker {
    /// Spawns a worker and waits for it to connect. `executable` defaults to this build.
    pub(crate) fn start(
        executable: Option<&Path>,
        kind: ClientKind,
        urls: &[String],
        threads: NonZeroUsize,
    ) -> Result<Self, Failure> {
        let executable = executable.map_or_else(env::current_exe, |path| Ok(path.to_owned()))?;
        let name = kind
            .to_possible_value()
            .ok_or("the client has no CLI name")?;
        let mut process = Command::new(executable)
            .args(["worker", name.get_name(), "--threads", &threads.to_string()])
            .args(urls)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let (Some(requests), Some(output)) = (process.stdin.take(), process.stdout.take()) else {
            return Err("the worker's stdin or stdout is not piped".into());
        };
        // Read responses on a separate thread so that `receive` can time out.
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

    /// Sends a request without waiting for the response.
    pub(crate) fn send(&mut self, request: &Request) -> Result<(), Failure> {
        let line = serde_json::to_string(request)? + "\n";
        Ok(self.requests.write_all(line.as_bytes())?)
    }

    /// Waits for the response to the last request.
    pub(crate) fn receive<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        let line = self.responses.recv_timeout(RESPONSE_TIMEOUT);
        let line = line.map_err(|_| "the worker exited or did not respond within two minutes")?;
        serde_json::from_str::<Result<T, String>>(&line)?.map_err(Into::into)
    }

    pub(crate) fn call<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, Failure> {
        self.send(request)?;
        self.receive()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // These only fail if the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Serves requests until stdin closes, which ensures that the worker exits even if its parent is
/// killed.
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
    // Lock from a spawned task, as most applications do. The main thread isn't a runtime worker.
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
        Request::Contend(load) => serde_json::to_value(load.run(client).await?),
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

/// Runs unmeasured cycles to open connections, load scripts and warm caches.
async fn warm_up(client: &dyn LockClient) -> Result<(), Failure> {
    let resource = format!("first pairs of {}", process::id());
    for _ in 0..100 {
        if !client.cycle(&resource).await? {
            return Err("a release was not confirmed during warm-up".into());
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

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
