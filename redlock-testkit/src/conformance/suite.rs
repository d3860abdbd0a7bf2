use super::{Finding, Rule, Subject, check};

/// Checks the rule with this name, and skips it if it is not applicable.
/// [`conformance_tests!`](crate::conformance_tests) calls this.
///
/// # Panics
///
/// If the node breaks the rule, or if there is no rule with this name.
pub async fn assert_not_broken(name: &str, subject: &dyn Subject) {
    let rule = rule_named(name);
    match check(rule, subject).await {
        Finding::Holds => {}
        Finding::NotApplicable(why) => println!("{name} is not applicable: {why}"),
        Finding::Broken(how) => panic!("{} But {how}", rule.demand()),
    }
}

/// Checks the rule with this name, and skips it only if it is listed as `lacking`.
/// [`conformance_tests!`](crate::conformance_tests) calls this if it has such a list.
///
/// # Panics
///
/// * if the node breaks the rule;
/// * if the rule is not applicable, but not listed as `lacking`;
/// * if the rule is listed as `lacking`, but holds;
/// * if one of the names matches no rule.
pub async fn assert_conforms(name: &str, subject: &dyn Subject, lacking: &[&str]) {
    for word in lacking {
        let is_known = Rule::ALL.iter().any(|rule| rule.is_meant_by(word));
        assert!(is_known, "there is no rule {word}");
    }
    let rule = rule_named(name);
    let finding = check(rule, subject).await;
    let is_listed = lacking.iter().any(|word| rule.is_meant_by(word));
    match (finding, is_listed) {
        (Finding::Holds, false) => {}
        (Finding::NotApplicable(why), true) => println!("{name} is not applicable: {why}"),
        (Finding::Broken(how), _) => panic!("{} But {how}", rule.demand()),
        (Finding::NotApplicable(why), false) => {
            panic!("{name} is not applicable: {why}. If that is right, list it as lacking")
        }
        (Finding::Holds, true) => panic!("{name} is listed as lacking, but holds"),
    }
}

/// Creates a test for each [`Rule`](crate::conformance::Rule), from an expression that returns a
/// new [`Subject`](crate::conformance::Subject) and may await.
///
/// A test fails if the node breaks its rule. If the rule is not applicable, the test passes and
/// prints the reason: run `cargo test -- --show-output` to see it.
///
/// The tests have the attribute `#[tokio::test]`, unless another one is given.
///
/// ```
/// use std::sync::Arc;
///
/// use redlock_core::{LockNode, async_trait};
/// use redlock_testkit::{MemoryNode, conformance::Subject, conformance_tests};
///
/// struct MyStore(MemoryNode);
///
/// #[async_trait]
/// impl Subject for MyStore {
///     async fn open(&self) -> Arc<dyn LockNode> {
///         Arc::new(self.0.clone())
///     }
/// }
///
/// conformance_tests! {
///     #[tokio::test(start_paused = true)]
///     MyStore(MemoryNode::named("mine"))
/// }
/// # fn main() {}
/// ```
///
/// # Making sure that no rule is skipped by accident
///
/// Add the rules that may be skipped after the subject: `lacking: notifications,
/// a_closed_connection_is_replaced`, or `lacking: nothing`. A test then also fails if its rule is
/// not applicable and not listed, or if it is listed and holds. These words stand for all rules of
/// an optional feature: `multi_lock`, `fencing`, `notifications`, `queue`, `admin` and
/// `quarantine`.
#[macro_export]
macro_rules! conformance_tests {
    (#[$($test:tt)*] $subject:expr $(,)?) => {
        $crate::conformance_rules! {
            { $crate::__conformance_test } { [$($test)*] [$subject] any }
        }
    };
    (#[$($test:tt)*] $subject:expr, lacking: nothing $(,)?) => {
        $crate::conformance_rules! {
            { $crate::__conformance_test } { [$($test)*] [$subject] [] }
        }
    };
    (#[$($test:tt)*] $subject:expr, lacking: $($lacking:ident),+ $(,)?) => {
        $crate::conformance_rules! {
            { $crate::__conformance_test } { [$($test)*] [$subject] [$($lacking)+] }
        }
    };
    ($subject:expr $(, lacking: $($lacking:ident),+)? $(,)?) => {
        $crate::conformance_tests! { #[tokio::test] $subject $(, lacking: $($lacking),+)? }
    };
}

/// Defines the tests. The rules that may be skipped are `any`, or a list in brackets.
#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_test {
    ({ $test:tt $subject:tt $lacking:tt } $($name:ident in $module:ident: $demand:literal;)*) => {
        $($crate::__conformance_test! { @one $name $test $subject $lacking })*
    };
    (@one $name:ident [$($test:tt)*] [$subject:expr] any) => {
        #[$($test)*]
        async fn $name() {
            let subject = $subject;
            $crate::conformance::assert_not_broken(stringify!($name), &subject).await;
        }
    };
    (@one $name:ident [$($test:tt)*] [$subject:expr] [$($lacking:ident)*]) => {
        #[$($test)*]
        async fn $name() {
            let subject = $subject;
            let lacking = &[$(stringify!($lacking)),*];
            $crate::conformance::assert_conforms(stringify!($name), &subject, lacking).await;
        }
    };
}

fn rule_named(name: &str) -> Rule {
    Rule::named(name).unwrap_or_else(|| panic!("there is no rule {name}"))
}
