//! Verifies that the conformance suite catches defects injected into an in-memory node: every rule
//! catches some defect, and every defect violates some rule.

mod features;
mod locks;

use std::collections::BTreeSet;

use redlock_testkit::conformance::{Outcome, Report, Rule, check};

use crate::conformance::{
    defect::Defect::{self, *},
    store::DefectiveStore,
};

#[tokio::test(start_paused = true)]
async fn correct_node_passes_every_rule() {
    let report = Report::run("sound", async || DefectiveStore::new(None)).await;
    for (_, rule, outcome) in report.outcomes() {
        assert_eq!(*outcome, Outcome::Passed, "{rule:?}");
    }
    assert!(report.passed());
}

#[tokio::test(start_paused = true)]
async fn defects_fail_expected_rules() {
    for (defect, name) in expected() {
        let rule = Rule::named(name).unwrap();
        let outcome = check(rule, &DefectiveStore::new(Some(defect))).await;
        assert!(
            matches!(outcome, Outcome::Failed(_)),
            "{defect:?} {rule:?}: {outcome:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn racing_holders_rule_catches_concurrency_and_expiry_defects() {
    let rule = Rule::named("racing_holders_never_overlap").unwrap();
    for (defect, symptom) in [
        (OverwritesExpiredLocks, "another holder"),
        (BlocksBetweenReadAndWrite, "another holder"),
        (TimersOutliveReleases, "another holder"),
        (WholeSecondTimersOutliveReleases, "3000 ms"),
        (OnlyInspectRemovesExpiredLocks, "still refused"),
        (CountersAreCached, "the counter went from"),
    ] {
        let outcome = check(rule, &DefectiveStore::new(Some(defect))).await;
        assert!(
            matches!(&outcome, Outcome::Failed(message) if message.contains(symptom)),
            "{defect:?}: {outcome:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn unresponsive_node_fails_every_rule() {
    let report = Report::run("silent", async || DefectiveStore::new(Some(NeverResponds))).await;
    for (_, rule, outcome) in report.outcomes() {
        assert!(
            matches!(outcome, Outcome::Failed(message) if message.contains("check timed out")),
            "{rule:?}"
        );
    }
}

#[test]
fn every_rule_is_covered_by_a_defect() {
    let covered: BTreeSet<_> = expected().map(|(_, rule)| rule).collect();
    let rules: BTreeSet<_> = Rule::ALL.iter().map(|rule| rule.name()).collect();
    assert_eq!(covered, rules);
}

/// Pairs each defect with a rule that catches it. The defect may violate other rules too.
type Expected = &'static [(Defect, &'static str)];

fn expected() -> impl Iterator<Item = (Defect, &'static str)> {
    locks::EXPECTED.iter().chain(features::EXPECTED).copied()
}
