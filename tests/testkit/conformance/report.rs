//! The results of checks: broken rules, and rules that are not applicable.

use redlock_core::Capability;
use redlock_testkit::{
    MemoryNode,
    conformance::{Finding, Report, Rule, assert_conforms},
};

use crate::conformance::{defect::Defect, memory::Memory, store::DefectiveStore};

#[tokio::test(start_paused = true)]
#[should_panic(
    expected = "After a release, the resource is free. Violation: the resource is not free."
)]
async fn a_broken_rule_fails_its_test() {
    let subject = DefectiveStore::new(Some(Defect::ReleaseDoesNothing));
    assert_conforms("a_released_lock_is_free", &subject, &[]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "is not applicable: the node caches nothing on the server")]
async fn a_rule_that_is_not_applicable_fails_unless_it_is_listed() {
    let rule = "lost_scripts_are_loaded_again";
    assert_conforms(rule, &Memory(MemoryNode::named("a")), &[]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "a_released_lock_is_free is listed as lacking, but holds")]
async fn a_rule_that_holds_must_not_be_listed() {
    assert_conforms(
        "a_released_lock_is_free",
        &DefectiveStore::new(None),
        &["a_released_lock_is_free"],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn rules_of_unsupported_features_are_not_applicable_and_one_word_lists_them() {
    for (capability, word, expected) in [
        (Capability::MultiLock, "multi_lock", 13),
        (Capability::Fencing, "fencing", 17),
        (Capability::Notifications, "notifications", 16),
        (Capability::Queue, "queue", 13),
        (Capability::Admin, "admin", 12),
    ] {
        let subject = || {
            let node = MemoryNode::named("a");
            node.disable(capability);
            Memory(node)
        };
        let report = Report::of("memory", async || subject()).await;
        assert!(report.is_sound(), "{report}");
        let reason = format!("the node does not support {capability:?}");
        let mut count = 0;
        for (_, rule, finding) in report.findings() {
            if *finding == Finding::NotApplicable(reason.clone()) {
                assert_conforms(rule.name(), &subject(), &[word]).await;
                count += 1;
            }
        }
        assert_eq!(count, expected, "{capability:?}");
    }
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "all_subscribers_are_notified is listed as lacking, but holds")]
async fn a_supported_feature_must_not_be_listed() {
    let node = Memory(MemoryNode::named("a"));
    assert_conforms("all_subscribers_are_notified", &node, &["notifications"]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "there is no rule named releasing_freezes")]
async fn a_misspelled_rule_fails() {
    assert_conforms(
        "a_released_lock_is_free",
        &DefectiveStore::new(None),
        &["releasing_freezes"],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_report_shows_broken_rules_and_those_that_are_not_applicable() {
    let broken = Some(Defect::ReleaseIgnoresTheToken);
    let memory = Report::of("memory", async || Memory(MemoryNode::named("a"))).await;
    assert!(memory.is_sound());
    let report = memory.merge(Report::of("bad", async || DefectiveStore::new(broken)).await);
    assert!(!report.is_sound());
    let text = report.to_string();
    let row = |rule: &str| {
        let line = text
            .lines()
            .find(|line| line.starts_with(&format!("| {rule} ")))
            .unwrap();
        line.split('|')
            .skip(2)
            .take(2)
            .map(|cell| cell.trim().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(row("a_free_resource_is_granted"), ["holds", "holds"]);
    assert_eq!(
        row("a_release_needs_the_holders_token"),
        ["holds", "BROKEN"]
    );
    assert_eq!(row("no_credentials_are_shown"), ["n/a", "holds"]);
    let broken = "* bad: a_release_needs_the_holders_token is broken: Releasing with a different \
                  token is refused, and the holder keeps the lock. Violation:";
    assert!(text.contains(broken), "{text}");
    assert!(text.contains("* memory: no_credentials_are_shown is not applicable: the node has"));
}

#[test]
fn every_rule_has_a_unique_name_and_a_sentence() {
    for rule in Rule::ALL {
        assert_eq!(
            Rule::named(rule.name()).unwrap().description(),
            rule.description()
        );
        assert!(rule.description().ends_with('.'), "{rule:?}");
    }
    assert!(Rule::named("no_such_rule").is_none());
}
