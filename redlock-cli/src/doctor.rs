//! The `doctor` subcommand, which checks the nodes and explains any problems.

mod checks;
mod database;
mod node_info;

use std::time::Duration;

use futures::future::try_join_all;
use serde_json::Value;

use self::{checks::run_checks, node_info::NodeInfo};
use crate::{
    args::{Common, Doctor},
    finding::{Finding, Severity},
    nodes::{
        NodeConfig, builder, configs, postgres_node, record_node, redis_node, timeout,
        with_safety_settings, with_strict,
    },
    outcome::{ExitCode, Outcome},
};

pub(crate) async fn doctor(common: &Common, args: &Doctor) -> Result<Outcome, Outcome> {
    let timeout = timeout(common, args.ttl);
    // Building a `Redlock` validates the settings in the same way as the other commands do.
    let redlock = builder(common, args.ttl)?.build().map_err(Outcome::usage)?;
    let needed = redlock.quorum().majority();

    let nodes = read_nodes(common, args, timeout).await?;
    let mut findings = run_checks(&nodes, args.ttl, timeout);
    for finding in &mut findings {
        finding.is_accepted = args.accept.contains(&finding.kind)
            || (common.quarantine.is_some() && finding.kind.is_restart_risk());
    }
    let usable = nodes
        .iter()
        .filter(|node| is_usable(node, &findings))
        .count();

    let mut lines = Vec::new();
    for node in &nodes {
        lines.push(node.line());
        lines.extend(findings_for(Some(&node.label), &findings).map(Finding::line));
    }
    let count = nodes.len();
    let noun = if count == 1 { "node" } else { "nodes" };
    lines.push(format!(
        "{count} {noun}, {usable} usable, {needed} needed for a quorum"
    ));
    lines.extend(findings_for(None, &findings).map(Finding::line));

    let has = |severity| {
        findings
            .iter()
            .any(|finding| finding.effective_severity() == severity)
    };
    let outcome = if usable < needed {
        Outcome::new(ExitCode::NOT_HELD, "no_quorum")
    } else if has(Severity::Problem) {
        Outcome::new(ExitCode::NOT_HELD, "problems")
    } else if has(Severity::Risk) && common.strict {
        Outcome::new(ExitCode::NOT_HELD, "risky")
    } else if has(Severity::Risk) {
        Outcome::new(ExitCode::SUCCESS, "risky")
    } else {
        Outcome::new(ExitCode::SUCCESS, "healthy")
    };
    let nodes: Value = nodes.iter().map(NodeInfo::to_json).collect();
    let findings: Value = findings.iter().map(Finding::to_json).collect();
    Ok(outcome
        .output(lines.join("\n"))
        .detail("nodes", nodes)
        .detail("usable", usable)
        .detail("findings", findings))
}

/// Queries all nodes concurrently.
async fn read_nodes(
    common: &Common,
    args: &Doctor,
    timeout: Duration,
) -> Result<Vec<NodeInfo>, Outcome> {
    let key_prefix = common.key_prefix.as_deref().unwrap_or_default();
    let prefix = format!("{key_prefix}{}", args.prefix);
    let reads = configs(common)?
        .into_iter()
        .map(|config| read_node(common, config, &prefix, timeout));
    try_join_all(reads).await
}

async fn read_node(
    common: &Common,
    config: NodeConfig,
    prefix: &str,
    timeout: Duration,
) -> Result<NodeInfo, Outcome> {
    Ok(match config {
        NodeConfig::Redis(config) => {
            let plain = redis_node((*config).clone(), timeout)?;
            let configured = with_safety_settings(common, plain.clone())?;
            let info = NodeInfo::read(plain, *config, prefix, timeout).await;
            info.check_settings(configured.check()).await
        }
        NodeConfig::Postgres(config) => {
            let plain = postgres_node((*config).clone(), timeout)?;
            let configured = postgres_node(with_strict(common, *config), timeout)?;
            let info = database::read_postgres(&plain, prefix, timeout).await;
            info.check_settings(database::connect(&configured)).await
        }
        NodeConfig::Records(config) => {
            let info = database::read_records(&config).await;
            let configured = record_node(common, config.node);
            info.check_settings(database::connect(&configured)).await
        }
    })
}

fn is_usable(node: &NodeInfo, findings: &[Finding]) -> bool {
    findings_for(Some(&node.label), findings)
        .all(|finding| finding.effective_severity() != Severity::Problem)
}

/// Returns the findings for the node with this label, or the deployment-wide findings for `None`.
fn findings_for<'a>(
    label: Option<&str>,
    findings: &'a [Finding],
) -> impl Iterator<Item = &'a Finding> {
    findings
        .iter()
        .filter(move |finding| finding.node.as_deref() == label)
}
