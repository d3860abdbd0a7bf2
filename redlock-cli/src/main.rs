#![doc = include_str!("../README.md")]

mod admin;
mod args;
mod doctor;
mod duration;
mod environment;
mod finding;
mod generate;
mod lock_commands;
mod mysql;
mod nodes;
mod outcome;
mod overview;
mod reset;
#[cfg(unix)]
mod run;
mod schedule;
mod signals;

use std::process;

use clap::Parser;
use redlock_core::input;
use redlocks::node::Resource;
use tokio::runtime::Builder;

use self::{
    args::{Cli, Command, Common},
    outcome::{ExitCode, Outcome, print_message},
};

fn main() -> process::ExitCode {
    let Cli {
        mut common,
        mut command,
    } = Cli::parse();
    let applied = environment::apply(&mut common, &mut command);
    if let Err(error) = applied.and_then(|()| check_names(&command)) {
        match command {
            // Standard output belongs to the program that `run` starts.
            #[cfg(unix)]
            Command::Run(_) => error.print_to_stderr(common.format()),
            _ => drop(print(&common, error)),
        }
        return process::ExitCode::from(ExitCode::USAGE.0);
    }
    // rustls cannot pick a default when two crypto providers are compiled in. Installing one only
    // fails if a default has already been set.
    #[allow(
        deprecated,
        reason = "ring has no post-quantum algorithms, but is the simpler static build"
    )]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let outcome = match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            let outcome = runtime.block_on(execute(&common, &command));
            // Dropping the runtime would wait for pending DNS lookups.
            runtime.shutdown_background();
            outcome
        }
        Err(error) => print(&common, Outcome::failed(error)),
    };
    #[cfg(unix)]
    outcome.reraise_interrupt();
    process::ExitCode::from(outcome.exit_code.0)
}

/// Refuses to acquire a lock whose name or tick only looks like the one that other hosts use. The
/// other subcommands accept any name, so that they can manage every existing lock.
fn check_names(command: &Command) -> Result<(), Outcome> {
    let (name, tick) = match command {
        Command::Lock(args) => (&args.name, None),
        #[cfg(unix)]
        Command::Run(args) => (&args.name, args.tick.as_deref()),
        _ => return Ok(()),
    };
    check_name("name", name)?;
    match tick {
        // Every run would share the empty tick, so all but the first would be skipped.
        Some("") => Err(Outcome::usage(
            "--tick is empty: check that the variable or command that provides it has a value",
        )),
        Some(tick) if tick.contains(['$', '`']) => Err(Outcome::usage(format!(
            "the tick {tick:?} hasn't been expanded, so it would never change: run the command \
             through a shell, and use double quotes"
        ))),
        Some(tick) => check_name("tick", tick),
        None => Ok(()),
    }
}

fn check_name(kind: &str, name: &str) -> Result<(), Outcome> {
    let name = Resource::new(name)?;
    input::check_name(format_args!("the {kind} {name:?}"), name.as_str()).map_err(Outcome::usage)
}

/// Runs a command and prints its result.
async fn execute(common: &Common, command: &Command) -> Outcome {
    let result = match command {
        Command::Lock(args) => match lock_commands::lock(common, args).await {
            // `lock` prints its own result, because it releases the lock if the token cannot be
            // printed.
            Ok(outcome) => return outcome,
            error => error,
        },
        #[cfg(unix)]
        Command::Run(args) => return run::run(common, args).await,
        Command::Unlock(args) => lock_commands::unlock(common, args).await,
        Command::Extend(args) => lock_commands::extend(common, args).await,
        Command::Status(args) => admin::status(common, args).await,
        Command::List(args) => admin::list(common, args).await,
        Command::Reset(args) => reset::reset(common, args).await,
        Command::Doctor(args) => doctor::doctor(common, args).await,
        Command::Sql => generate::sql(common),
        Command::Completions(args) => Ok(generate::completions(args)),
        Command::Man(args) => generate::man(args),
    };
    let (Ok(outcome) | Err(outcome)) = result;
    print(common, outcome)
}

fn print(common: &Common, mut outcome: Outcome) -> Outcome {
    if let Err(error) = outcome.print(common.format()) {
        print_message(format_args!("could not print the result: {error}"));
        // If the command failed, its own exit code is more useful.
        if outcome.exit_code == ExitCode::SUCCESS {
            outcome.exit_code = ExitCode::FAILED;
        }
    }
    outcome
}
