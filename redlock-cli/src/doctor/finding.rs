//! The results of the checks: [`Finding`].

use anstyle::{AnsiColor, Style};
use clap::ValueEnum;
use serde_json::{Value, json};

use crate::outcome::{MAX_FINDING, single_line};

/// A problem, risk or note about one node, or about all of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) kind: Kind,
    /// The label of the node; `None` if the finding is about all nodes.
    pub(super) node: Option<String>,
    pub(super) text: String,
    /// Whether the user has accepted this finding, so that it does not affect the exit code.
    pub(super) is_accepted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Severity {
    /// The node cannot vote, or its votes are worthless.
    Problem,
    /// Two clients may hold the same lock, or locks are slower than necessary.
    Risk,
    /// For information only.
    Note,
}

/// What a finding is about. The name in the output and for `--accept` is that of the variant, as in `no-persistence`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, ValueEnum)]
pub(crate) enum Kind {
    // Problems:
    Unreachable,
    LockFailed,
    SameServer,
    Replica,
    Eviction,
    Cluster,
    OldVersion,
    // Risks:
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
    NoListing,
    Replicas,
    InfoDenied,
}

impl Kind {
    fn severity(self) -> Severity {
        // The variants are sorted by severity.
        if self < Self::NoPersistence {
            Severity::Problem
        } else if self < Self::NoFencing {
            Severity::Risk
        } else {
            Severity::Note
        }
    }

    /// Parses the name of a risk, for `--accept`.
    pub(crate) fn parse_risk(name: &str) -> Result<Self, String> {
        let kinds = Self::value_variants().iter().copied();
        let risks: Vec<_> = kinds.filter(|kind| kind.severity() == Severity::Risk).collect();
        risks.iter().copied().find(|kind| name_of(*kind) == name).ok_or_else(|| {
            let names: Vec<_> = risks.iter().map(|kind| name_of(*kind)).collect();
            format!("the risks are {}", names.join(", "))
        })
    }
}

/// The name of a variant in kebab case.
fn name_of(variant: impl ValueEnum) -> String {
    variant.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

impl Finding {
    /// The severity, or [`Severity::Note`] if the finding is accepted.
    pub(super) fn open_severity(&self) -> Severity {
        if self.is_accepted { Severity::Note } else { self.kind.severity() }
    }

    /// Formats the finding with colours. They are removed if the output is not a terminal.
    pub(super) fn line(&self) -> String {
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

    pub(super) fn to_json(&self) -> Value {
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
        assert_eq!(Kind::parse_risk("no-notifications"), Ok(Kind::NoNotifications));
        for other in ["old-version", "no-fencing", "odd", ""] {
            let error = Kind::parse_risk(other).unwrap_err();
            assert!(error.contains("no-persistence, appendfsync"), "{other}: {error}");
        }
    }
}
