//! `doctor`: checks the nodes, and explains problems.

mod checks;
mod finding;
mod node_info;

use futures::future::join_all;
use serde_json::Value;

pub(crate) use self::finding::Kind;
use self::{
    checks::run_checks,
    finding::{Finding, Severity},
    node_info::NodeInfo,
};
use crate::{
    args::{Common, Doctor},
    nodes::{builder, nodes, timeout, urls},
    outcome::{ExitCode, Outcome},
};

pub(crate) async fn doctor(common: &Common, args: &Doctor) -> Result<Outcome, Outcome> {
    let timeout = timeout(common, args.ttl);
    let (urls, nodes) = (urls(common)?, nodes(common, timeout)?);
    // Building a `Redlock` validates the settings in the same way as the other commands do.
    let quorum = builder(common, args.ttl)?.build().map_err(Outcome::usage)?.quorum();
    let prefix = format!("{}{}", common.key_prefix.as_deref().unwrap_or_default(), args.prefix);
    let infos =
        urls.iter().zip(&nodes).map(|(url, node)| NodeInfo::read(url, node, &prefix, timeout));
    let infos = join_all(infos).await;

    let mut findings = run_checks(&infos, args.ttl, timeout);
    for finding in &mut findings {
        finding.is_accepted = args.accept.contains(&finding.kind)
            || (common.allow_eviction && finding.kind == Kind::Eviction);
    }

    let (mut usable, mut lines) = (0, Vec::new());
    for node in &infos {
        let own = findings.iter().filter(|one| one.node.as_ref() == Some(&node.label));
        usable += usize::from(own.clone().all(|one| one.open_severity() != Severity::Problem));
        lines.push(node.line());
        lines.extend(own.map(Finding::line));
    }
    let (count, needed) = (infos.len(), quorum.majority());
    let noun = if count == 1 { "node" } else { "nodes" };
    lines.push(format!("{count} {noun}, {needed} needed, {usable} can be used"));
    lines.extend(findings.iter().filter(|one| one.node.is_none()).map(Finding::line));
    let (exit_code, name) = if usable < needed {
        (ExitCode::NO_QUORUM, "no_quorum")
    } else if findings.iter().any(|one| one.open_severity() != Severity::Note) {
        (ExitCode::NOT_HELD, "risky")
    } else {
        (ExitCode::DONE, "healthy")
    };
    Ok(Outcome::new(exit_code, name)
        .output(lines.join("\n"))
        .detail("nodes", infos.iter().map(NodeInfo::to_json).collect::<Value>())
        .detail("usable", usable)
        .detail("findings", findings.iter().map(Finding::to_json).collect::<Value>()))
}
