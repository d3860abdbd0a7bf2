//! Checks that the conformance suite finds defects: each rule is broken by some defect, and each
//! defect breaks the expected rules.

mod features;
mod locks;

use std::collections::BTreeSet;

use redlock_testkit::conformance::{Finding, Report, Rule, check};

use crate::conformance::{
    defect::Defect::{self, NeverAnswers},
    store::DefectiveStore,
};

#[tokio::test(start_paused = true)]
async fn a_node_without_a_defect_follows_every_rule() {
    let report = Report::of("sound", async || DefectiveStore::new(None)).await;
    for (_, rule, finding) in report.findings() {
        assert_eq!(*finding, Finding::Holds, "{rule:?}");
    }
    assert!(report.is_sound());
}

/// Checks each defect against the first rule that it should break, and covers every rule at least
/// once.
#[tokio::test(start_paused = true)]
async fn defects_break_the_expected_rules() {
    let mut checked = BTreeSet::new();
    for (defect, rules) in expected() {
        let rules = rules.iter().enumerate();
        for (_, name) in rules.filter(|(index, name)| checked.insert(**name) || *index == 0) {
            let rule = Rule::named(name).unwrap();
            let finding = check(rule, &DefectiveStore::new(Some(*defect))).await;
            assert!(
                matches!(finding, Finding::Broken(_)),
                "{defect:?} {rule:?}: {finding:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn defects_break_only_the_expected_rules() {
    let mut wrong = String::new();
    for (defect, rules) in expected() {
        let report = Report::of("broken", async || DefectiveStore::new(Some(*defect))).await;
        let broken = report
            .findings()
            .filter(|(_, _, found)| matches!(found, Finding::Broken(_)));
        let broken: BTreeSet<_> = broken.map(|(_, rule, _)| rule.name()).collect();
        if broken.is_empty() || broken != rules.iter().copied().collect() {
            wrong.push_str(&format!("({defect:?}, &{broken:#?}),\n"));
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_never_answers_breaks_every_rule() {
    let report = Report::of("silent", async || DefectiveStore::new(Some(NeverAnswers))).await;
    for (_, rule, finding) in report.findings() {
        assert!(
            matches!(finding, Finding::Broken(how) if how.contains("has not ended")),
            "{rule:?}"
        );
    }
}

#[test]
fn every_rule_is_broken_by_a_defect() {
    let broken: BTreeSet<_> = expected().flat_map(|(_, rules)| *rules).copied().collect();
    let rules: BTreeSet<_> = Rule::ALL.iter().map(|rule| rule.name()).collect();
    assert_eq!(broken, rules);
}

/// Each defect, and the rules that it breaks.
type Expected = &'static [(Defect, &'static [&'static str])];

fn expected() -> impl Iterator<Item = &'static (Defect, &'static [&'static str])> {
    locks::EXPECTED.iter().chain(features::EXPECTED)
}
