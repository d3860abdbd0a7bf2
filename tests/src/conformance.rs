//! Runs the `redlock-testkit` conformance suite as a single test.

use futures::{StreamExt, stream};
use redlock_testkit::conformance::{Rule, Subject, assert_conforms};

/// Asserts that every rule passes, running several concurrently and reporting all failures.
///
/// This lets the rules share a server, which takes longer to start than most rules take to run.
/// `subject` receives a unique name for each rule and must isolate that rule's locks and faults.
pub async fn assert_all_rules<S: Subject + 'static>(
    subject: impl Fn(String) -> S,
    skip: &[&'static str],
) {
    let check = |(index, &rule): (usize, &Rule)| {
        let subject = subject(format!("rule{index}"));
        let skip = skip.to_vec();
        tokio::spawn(async move { assert_conforms(rule.name(), &subject, &skip).await })
    };
    let checks = stream::iter(Rule::ALL.iter().enumerate()).map(check);
    let results: Vec<_> = checks.buffer_unordered(6).collect().await;
    let failures: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}
