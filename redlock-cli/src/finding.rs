//! The findings that `doctor` reports, and the names that identify them in `--accept`.

use anstyle::{AnsiColor, Style};
use clap::ValueEnum;
use serde_json::{Value, json};

use crate::outcome::{MAX_FINDING_LEN, single_line};

/// A problem, risk or note about one node, or about all of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) kind: Kind,
    /// The label of the node; `None` if the finding is about all nodes.
    pub(crate) node: Option<String>,
    pub(crate) text: String,
    /// Whether the user has accepted this finding, so that it does not affect the exit code.
    pub(crate) is_accepted: bool,
}

impl Finding {
    /// Creates a finding that has not been accepted.
    pub(crate) const fn new(kind: Kind, node: Option<String>, text: String) -> Self {
        Self {
            kind,
            node,
            text,
            is_accepted: false,
        }
    }

    /// The severity, or [`Severity::Note`] if the finding is accepted.
    pub(crate) fn effective_severity(&self) -> Severity {
        if self.is_accepted {
            Severity::Note
        } else {
            self.kind.severity()
        }
    }

    /// Formats the finding with ANSI colors, which are stripped if the output is not a terminal.
    pub(crate) fn line(&self) -> String {
        let style = match self.effective_severity() {
            Severity::Problem => AnsiColor::Red.on_default().bold(),
            Severity::Risk => AnsiColor::Yellow.on_default(),
            Severity::Note => Style::new().dimmed(),
        };
        let severity = variant_name(self.kind.severity());
        let name = variant_name(self.kind);
        let accepted = if self.is_accepted { ", accepted" } else { "" };
        let text = single_line(&self.text, MAX_FINDING_LEN);
        format!("  {style}{severity} [{name}]{accepted}{style:#}: {text}")
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({
            "severity": variant_name(self.kind.severity()),
            "name": variant_name(self.kind),
            "node": self.node,
            "text": self.text,
            "accepted": self.is_accepted,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Severity {
    /// The node cannot vote, or its votes cannot be trusted.
    Problem,
    /// Two clients may hold the same lock, or locks are slower than necessary.
    Risk,
    /// For information only.
    Note,
}

/// The type of a finding. The report and `--accept` use the variant name in kebab case, such as
/// `no-persistence`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    // Problems:
    Unreachable,
    LockFailed,
    Rejected,
    SameServer,
    IsReplica,
    OldVersion,
    // Risks:
    Eviction,
    NoPersistence,
    Appendfsync,
    Restarted,
    UndetectedRestarts,
    NonDurableCommits,
    StorageEngine,
    MultiPrimary,
    MemoryPressure,
    HighLatency,
    ClockSkew,
    EvenNodeCount,
    SingleNode,
    NoNotifications,
    NoSweep,
    // Notes:
    NoFencing,
    NoQueue,
    NoListing,
    NoTable,
    CustomSchema,
    HasReplicas,
    InfoDenied,
}

impl Kind {
    /// Returns `true` if a restart quarantine eliminates this risk.
    pub(crate) const fn is_restart_risk(self) -> bool {
        matches!(
            self,
            Self::NoPersistence | Self::Appendfsync | Self::Restarted
        )
    }

    /// Looks up a risk by the name that a node [reports](redlocks::node::NodeInfo::risks).
    pub(crate) fn from_node_risk(name: &str) -> Option<Self> {
        Self::parse_risk(&name.replace('_', "-")).ok()
    }

    /// Parses the name of a risk, for `--accept`.
    pub(crate) fn parse_risk(name: &str) -> Result<Self, String> {
        let mut risks = Vec::new();
        for &kind in Self::value_variants() {
            if kind.severity() != Severity::Risk {
                continue;
            }
            if variant_name(kind) == name {
                return Ok(kind);
            }
            risks.push(variant_name(kind));
        }
        Err(format!("expected one of: {}", risks.join(", ")))
    }

    fn severity(self) -> Severity {
        match self {
            Self::Unreachable
            | Self::LockFailed
            | Self::Rejected
            | Self::SameServer
            | Self::IsReplica
            | Self::OldVersion => Severity::Problem,
            Self::Eviction
            | Self::NoPersistence
            | Self::Appendfsync
            | Self::Restarted
            | Self::UndetectedRestarts
            | Self::NonDurableCommits
            | Self::StorageEngine
            | Self::MultiPrimary
            | Self::MemoryPressure
            | Self::HighLatency
            | Self::ClockSkew
            | Self::EvenNodeCount
            | Self::SingleNode
            | Self::NoNotifications
            | Self::NoSweep => Severity::Risk,
            Self::NoFencing
            | Self::NoQueue
            | Self::NoListing
            | Self::NoTable
            | Self::CustomSchema
            | Self::HasReplicas
            | Self::InfoDenied => Severity::Note,
        }
    }
}

/// The name of a variant in kebab case.
fn variant_name(variant: impl ValueEnum) -> String {
    let value = variant
        .to_possible_value()
        .expect("no variant has #[value(skip)]");
    value.get_name().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_risks_map_to_finding_kinds() {
        for (name, kind) in [
            ("non_durable_commits", Kind::NonDurableCommits),
            ("multi_primary", Kind::MultiPrimary),
            ("storage_engine", Kind::StorageEngine),
        ] {
            assert_eq!(Kind::from_node_risk(name), Some(kind));
        }
    }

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
