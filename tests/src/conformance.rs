//! Runs the conformance suite of `redlock-testkit` in one test.

use futures::{StreamExt, stream};
use redlock_testkit::conformance::{Rule, Subject, assert_conforms};

/// Checks all rules, several at a time, and reports all that fail.
///
/// The rules can then share a server, whose start takes longer than most of them. `subject` gets a
/// new name for each rule, and must keep that rule's locks and faults apart from the others.
pub async fn assert_all_rules<S: Subject + 'static>(
    subject: impl Fn(String) -> S,
    skip: &[&'static str],
) {
    let check = |(number, &rule): (usize, &Rule)| {
        let subject = subject(format!("rule{number}"));
        let skip = skip.to_vec();
        tokio::spawn(async move { assert_conforms(rule.name(), &subject, &skip).await })
    };
    let checks = stream::iter(Rule::ALL.iter().enumerate()).map(check);
    let results: Vec<_> = checks.buffer_unordered(6).collect().await;
    let broken: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(broken.is_empty(), "{broken:#?}");
}
