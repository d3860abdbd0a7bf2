//! Verifies how the conformance suite reports failed and skipped rules, using in-memory nodes.

use redlock_core::Capability;
use redlock_testkit::{
    MemoryNode,
    conformance::{Outcome, Report, Rule, assert_conforms},
};

use crate::conformance::{defect::Defect, memory::Memory, store::DefectiveStore};

#[tokio::test(start_paused = true)]
#[should_panic(
    expected = "After a release, the resource is free. Violation: the resource is not free."
)]
async fn violated_rule_fails_its_test() {
    let subject = DefectiveStore::new(Some(Defect::ReleaseDoesNothing));
    assert_conforms("release_frees_lock", &subject, &[]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "is not applicable: the node caches nothing on the server")]
async fn inapplicable_rule_fails_unless_skipped() {
    let rule = "flushed_scripts_are_reloaded";
    assert_conforms(rule, &Memory(MemoryNode::named("a")), &[]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "release_frees_lock is listed in `skip`, but passed")]
async fn skipping_passing_rule_fails() {
    assert_conforms(
        "release_frees_lock",
        &DefectiveStore::new(None),
        &["release_frees_lock"],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn unsupported_feature_can_be_skipped_by_name() {
    for (capability, feature, expected) in [
        (Capability::MultiLock, "multi_lock", 13),
        (Capability::Fencing, "fencing", 17),
        (Capability::Notifications, "notifications", 16),
        (Capability::Queue, "queue", 13),
        (Capability::Admin, "admin", 13),
    ] {
        let subject = || {
            let node = MemoryNode::named("a");
            node.disable(capability);
            Memory(node)
        };
        let report = Report::run("memory", async || subject()).await;
        assert!(report.passed(), "{report}");
        let reason = format!("the node does not support {capability:?}");
        let mut count = 0;
        for (_, rule, outcome) in report.outcomes() {
            if *outcome == Outcome::Skipped(reason.clone()) {
                assert_conforms(rule.name(), &subject(), &[feature]).await;
                count += 1;
            }
        }
        assert_eq!(count, expected, "{capability:?}");
    }
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "all_subscribers_are_notified is listed in `skip`, but passed")]
async fn skipping_supported_feature_fails() {
    let node = Memory(MemoryNode::named("a"));
    assert_conforms("all_subscribers_are_notified", &node, &["notifications"]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "there is no rule named releasing_freezes")]
async fn skipping_unknown_rule_fails() {
    assert_conforms(
        "release_frees_lock",
        &DefectiveStore::new(None),
        &["releasing_freezes"],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn report_shows_failed_and_skipped_rules() {
    let broken = Some(Defect::ReleaseIgnoresTheToken);
    let memory = Report::run("memory", async || Memory(MemoryNode::named("a"))).await;
    assert!(memory.passed());
    let report = memory.merge(Report::run("bad", async || DefectiveStore::new(broken)).await);
    assert!(!report.passed());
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
    assert_eq!(row("acquire_grants_free_resource"), ["passed", "passed"]);
    assert_eq!(row("release_requires_holder_token"), ["passed", "FAILED"]);
    assert_eq!(row("credentials_are_redacted"), ["skipped", "passed"]);
    let broken = "* bad: release_requires_holder_token failed: Releasing with a different \
                  token is refused, and the holder keeps the lock. Violation:";
    assert!(text.contains(broken), "{text}");
    assert!(text.contains("* memory: credentials_are_redacted was skipped: the node has"));
}

#[test]
fn every_rule_has_unique_name_and_description() {
    for rule in Rule::ALL {
        assert_eq!(
            Rule::named(rule.name()).unwrap().description(),
            rule.description()
        );
        assert!(rule.description().ends_with('.'), "{rule:?}");
    }
    assert!(Rule::named("no_such_rule").is_none());
}
