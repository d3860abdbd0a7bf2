use std::fmt;

use super::{Outcome, Rule, Subject, check};

/// The results of checking every rule against one or more subjects.
///
/// The `Display` implementation prints a Markdown table with one row per rule and one column per
/// subject, followed by an explanation of every result other than `passed`.
#[derive(Clone, Debug, Default)]
pub struct Report {
    columns: Vec<(String, Vec<Outcome>)>,
}

impl Report {
    /// Checks every rule, calling `subject` to create a fresh subject for each one.
    pub async fn run<S: Subject>(name: impl Into<String>, subject: impl AsyncFn() -> S) -> Self {
        let mut outcomes = Vec::new();
        for rule in Rule::ALL {
            let subject = subject().await;
            outcomes.push(check(*rule, &subject).await);
        }
        Self {
            columns: vec![(name.into(), outcomes)],
        }
    }

    /// Appends another report's columns to this one, so that subjects can be compared side by side.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.columns.extend(other.columns);
        self
    }

    /// Returns `true` if no subject violates a rule.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.outcomes()
            .all(|(_, _, outcome)| !matches!(outcome, Outcome::Failed(_)))
    }

    /// Returns an iterator over all outcomes, each with its subject's name and its rule.
    pub fn outcomes(&self) -> impl Iterator<Item = (&str, Rule, &Outcome)> {
        self.columns.iter().flat_map(|(name, outcomes)| {
            Rule::ALL
                .iter()
                .zip(outcomes)
                .map(|(rule, outcome)| (name.as_str(), *rule, outcome))
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rule_width = Rule::ALL
            .iter()
            .map(|rule| rule.name().len())
            .max()
            .unwrap_or(0);
        write!(f, "| {:rule_width$} |", "rule")?;
        for (name, _) in &self.columns {
            write!(f, " {name:MIN_COLUMN_WIDTH$} |")?;
        }
        write!(f, "\n|{:-<1$}|", "", rule_width + 2)?;
        for (name, _) in &self.columns {
            write!(
                f,
                "{:-<1$}|",
                "",
                name.chars().count().max(MIN_COLUMN_WIDTH) + 2
            )?;
        }
        for (index, rule) in Rule::ALL.iter().enumerate() {
            write!(f, "\n| {:rule_width$} |", rule.name())?;
            for (name, outcomes) in &self.columns {
                let width = name.chars().count().max(MIN_COLUMN_WIDTH);
                write!(
                    f,
                    " {:width$} |",
                    outcomes.get(index).map_or("", Outcome::label)
                )?;
            }
        }
        for (name, rule, outcome) in self.outcomes() {
            match outcome {
                Outcome::Passed => {}
                Outcome::Failed(violation) => {
                    write!(
                        f,
                        "\n* {name}: {} failed: {}",
                        rule.name(),
                        rule.description()
                    )?;
                    write!(f, " Violation: {violation}")?;
                }
                Outcome::Skipped(reason) => {
                    write!(f, "\n* {name}: {} was skipped: {reason}.", rule.name())?;
                }
            }
        }
        Ok(())
    }
}

impl Outcome {
    const fn label(&self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Failed(_) => "FAILED",
            Self::Skipped(_) => "skipped",
        }
    }
}

const MIN_COLUMN_WIDTH: usize = "skipped".len();
