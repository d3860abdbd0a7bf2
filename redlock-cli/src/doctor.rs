//! `doctor`: checks the nodes, and explains problems.

mod checks;
mod node_info;

use anstyle::{AnsiColor, Style};
use clap::ValueEnum;
use futures::future::join_all;
use serde_json::{Value, json};

use self::{checks::run_checks, node_info::NodeInfo};
use crate::{
    args::{Common, Doctor},
    nodes::{builder, configs, node, timeout, with_safety_settings},
    outcome::{ExitCode, MAX_FINDING, Outcome, single_line},
};

pub(crate) async fn doctor(common: &Common, args: &Doctor) -> Result<Outcome, Outcome> {
    let timeout = timeout(common, args.ttl);
    // Building a `Redlock` validates the settings in the same way as the other commands do.
    let quorum = builder(common, args.ttl)?
        .build()
        .map_err(Outcome::usage)?
        .quorum();
    let prefix = format!(
        "{}{}",
        common.key_prefix.as_deref().unwrap_or_default(),
        args.prefix
    );
    let mut infos = Vec::new();
    for config in configs(common)? {
        let plain = node(config.clone(), timeout)?;
        let configured = with_safety_settings(common, plain.clone())?;
        let read = NodeInfo::read(plain, config, &prefix, timeout);
        infos.push(async move { read.await.check_settings(&configured).await });
    }
    let infos = join_all(infos).await;

    let mut findings = run_checks(&infos, args.ttl, timeout);
    for finding in &mut findings {
        finding.is_accepted = args.accept.contains(&finding.kind)
            || (common.quarantine.is_some() && finding.kind.is_about_restarts());
    }

    let (mut usable, mut lines) = (0, Vec::new());
    for node in &infos {
        let own = findings
            .iter()
            .filter(|one| one.node.as_ref() == Some(&node.label));
        usable += usize::from(
            own.clone()
                .all(|one| one.open_severity() != Severity::Problem),
        );
        lines.push(node.line());
        lines.extend(own.map(Finding::line));
    }
    let (count, needed) = (infos.len(), quorum.majority());
    let noun = if count == 1 { "node" } else { "nodes" };
    lines.push(format!(
        "{count} {noun}, {needed} needed, {usable} can be used"
    ));
    lines.extend(
        findings
            .iter()
            .filter(|one| one.node.is_none())
            .map(Finding::line),
    );
    let has = |severity| findings.iter().any(|one| one.open_severity() == severity);
    let (exit_code, name) = if usable < needed {
        (ExitCode::NOT_HELD, "no_quorum")
    } else if has(Severity::Problem) {
        (ExitCode::NOT_HELD, "problems")
    } else if has(Severity::Risk) {
        (
            if common.strict {
                ExitCode::NOT_HELD
            } else {
                ExitCode::DONE
            },
            "risky",
        )
    } else {
        (ExitCode::DONE, "healthy")
    };
    Ok(Outcome::new(exit_code, name)
        .output(lines.join("\n"))
        .detail(
            "nodes",
            infos.iter().map(NodeInfo::to_json).collect::<Value>(),
        )
        .detail("usable", usable)
        .detail(
            "findings",
            findings.iter().map(Finding::to_json).collect::<Value>(),
        ))
}

/// A problem, risk or note about one node, or about all of them.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Finding {
    kind: Kind,
    /// The label of the node; `None` if the finding is about all nodes.
    node: Option<String>,
    text: String,
    /// Whether the user has accepted this finding, so that it does not affect the exit code.
    is_accepted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Severity {
    /// The node cannot vote, or its votes are worthless.
    Problem,
    /// Two clients may hold the same lock, or locks are slower than necessary.
    Risk,
    /// For information only.
    Note,
}

/// What a finding is about. The name in the output and for `--accept` is that of the variant, as in
/// `no-persistence`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, ValueEnum)]
pub(crate) enum Kind {
    // Problems:
    Unreachable,
    LockFailed,
    Rejected,
    SameServer,
    Replica,
    OldVersion,
    // Risks:
    Eviction,
    NoPersistence,
    Appendfsync,
    Restarted,
    Memory,
    Slow,
    Clock,
    EvenNumber,
    SingleNode,
    NoNotifications,
    // Notes:
    NoFencing,
    NoQueue,
    NoListing,
    Replicas,
    InfoDenied,
}

impl Kind {
    fn severity(self) -> Severity {
        // The variants are sorted by severity.
        if self < Self::Eviction {
            Severity::Problem
        } else if self < Self::NoFencing {
            Severity::Risk
        } else {
            Severity::Note
        }
    }

    /// Whether a quarantine removes this risk.
    const fn is_about_restarts(self) -> bool {
        matches!(
            self,
            Self::NoPersistence | Self::Appendfsync | Self::Restarted
        )
    }

    /// Parses the name of a risk, for `--accept`.
    pub(crate) fn parse_risk(name: &str) -> Result<Self, String> {
        let kinds = Self::value_variants().iter().copied();
        let risks: Vec<_> = kinds
            .filter(|kind| kind.severity() == Severity::Risk)
            .collect();
        risks
            .iter()
            .copied()
            .find(|kind| name_of(*kind) == name)
            .ok_or_else(|| {
                let names: Vec<_> = risks.iter().map(|kind| name_of(*kind)).collect();
                format!("the risks are {}", names.join(", "))
            })
    }
}

/// The name of a variant in kebab case.
fn name_of(variant: impl ValueEnum) -> String {
    variant
        .to_possible_value()
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}

impl Finding {
    /// The severity, or [`Severity::Note`] if the finding is accepted.
    fn open_severity(&self) -> Severity {
        if self.is_accepted {
            Severity::Note
        } else {
            self.kind.severity()
        }
    }

    /// Formats the finding with colours. They are removed if the output is not a terminal.
    fn line(&self) -> String {
        let style = match self.open_severity() {
            Severity::Problem => AnsiColor::Red.on_default().bold(),
            Severity::Risk => AnsiColor::Yellow.on_default(),
            Severity::Note => Style::new().dimmed(),
        };
        let (severity, name) = (name_of(self.kind.severity()), name_of(self.kind));
        let accepted = if self.is_accepted { ", accepted" } else { "" };
        let text = single_line(&self.text, MAX_FINDING);
        format!("  {style}{severity} [{name}]{accepted}{style:#}: {text}")
    }

    fn to_json(&self) -> Value {
        json!({
            "severity": name_of(self.kind.severity()),
            "name": name_of(self.kind),
            "node": self.node,
            "text": self.text,
            "accepted": self.is_accepted,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_risks_can_be_accepted() {
        assert_eq!(Kind::parse_risk("no-persistence"), Ok(Kind::NoPersistence));
        assert_eq!(
            Kind::parse_risk("no-notifications"),
            Ok(Kind::NoNotifications)
        );
        for other in ["old-version", "no-fencing", "odd", ""] {
            let error = Kind::parse_risk(other).unwrap_err();
            assert!(
                error.contains("no-persistence, appendfsync"),
                "{other}: {error}"
            );
        }
    }
}
