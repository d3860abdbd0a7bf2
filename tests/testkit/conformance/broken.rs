//! Checks that the conformance suite finds defects: each rule is broken by some defect, and each
//! defect breaks some rule.

mod features;
mod locks;

use std::collections::BTreeSet;

use redlock_testkit::conformance::{Outcome, Report, Rule, check};

use crate::conformance::{
    defect::Defect::{self, *},
    store::DefectiveStore,
};

#[tokio::test(start_paused = true)]
async fn a_node_without_a_defect_follows_every_rule() {
    let report = Report::run("sound", async || DefectiveStore::new(None)).await;
    for (_, rule, outcome) in report.outcomes() {
        assert_eq!(*outcome, Outcome::Passed, "{rule:?}");
    }
    assert!(report.passed());
}

#[tokio::test(start_paused = true)]
async fn defects_break_the_expected_rules() {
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
async fn racing_threads_and_crashing_holders_find_these_defects() {
    let rule = Rule::named("racing_holders_never_overlap").unwrap();
    for (defect, symptom) in [
        (OverwritesExpiredLocks, "another holder"),
        (BlocksBetweenReadAndWrite, "another holder"),
        (TimersOutliveReleases, "another holder"),
        (TimersOfWholeSecondsOutliveReleases, "3000 ms"),
        (OnlyInspectRemovesExpiredLocks, "still refused"),
        (CountersAreCached, "the counter went from"),
    ] {
        let outcome = check(rule, &DefectiveStore::new(Some(defect))).await;
        assert!(
            matches!(&outcome, Outcome::Failed(how) if how.contains(symptom)),
            "{defect:?}: {outcome:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_never_answers_breaks_every_rule() {
    let report = Report::run("silent", async || DefectiveStore::new(Some(NeverAnswers))).await;
    for (_, rule, outcome) in report.outcomes() {
        assert!(
            matches!(outcome, Outcome::Failed(how) if how.contains("check timed out")),
            "{rule:?}"
        );
    }
}

#[test]
fn every_rule_is_broken_by_a_defect() {
    let broken: BTreeSet<_> = expected().map(|(_, rule)| rule).collect();
    let rules: BTreeSet<_> = Rule::ALL.iter().map(|rule| rule.name()).collect();
    assert_eq!(broken, rules);
}

/// Pairs of a defect and a rule that finds it. The defect may break other rules too.
type Expected = &'static [(Defect, &'static str)];

fn expected() -> impl Iterator<Item = (Defect, &'static str)> {
    locks::EXPECTED.iter().chain(features::EXPECTED).copied()
}
