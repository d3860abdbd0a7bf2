//! The `sql`, `completions` and `man` subcommands, which generate text without connecting.

use std::{fs, io};

use clap::CommandFactory;
use redlocks::postgres::PostgresNode;

use crate::{
    args::{Cli, Common, Completions, Man},
    nodes::{NodeConfig, RecordsConfig, configs},
    outcome::{ExitCode, Outcome},
};

pub(crate) fn sql(common: &Common) -> Result<Outcome, Outcome> {
    for config in configs(common)? {
        let sql = match config {
            NodeConfig::Postgres(config) => PostgresNode::new(*config)
                .map_err(Outcome::usage)?
                .setup_sql(),
            NodeConfig::Records(RecordsConfig {
                setup_sql: Some(sql),
                ..
            }) => sql,
            NodeConfig::Records(_) | NodeConfig::Redis(_) => continue,
        };
        return Ok(generated(sql.as_bytes()));
    }
    Err(Outcome::usage(
        "setup SQL requires a PostgreSQL or MySQL node: add --node postgres://… or mysql://…",
    ))
}

pub(crate) fn completions(args: &Completions) -> Outcome {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "redlock", &mut script);
    generated(&script)
}

pub(crate) fn man(args: &Man) -> Result<Outcome, Outcome> {
    let failed =
        |error: io::Error| Outcome::failed(format!("could not write the man pages: {error}"));
    let mut page = Vec::new();
    match &args.dir {
        Some(dir) => {
            fs::create_dir_all(dir).map_err(failed)?;
            clap_mangen::generate_to(Cli::command(), dir).map_err(failed)?;
        }
        None => clap_mangen::Man::new(Cli::command())
            .render(&mut page)
            .map_err(failed)?,
    }
    Ok(generated(&page))
}

fn generated(text: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(text);
    Outcome::new(ExitCode::SUCCESS, "generated")
        .output(text.trim_end())
        .detail("text", text)
}
