use super::{Finding, Rule, Subject, check};

/// Checks the rule with this name, and skips it only if it is listed as `lacking`.
/// [`conformance_tests!`](crate::conformance_tests) calls this.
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
        (Finding::Broken(how), _) => panic!("{} But {how}", rule.description()),
        (Finding::NotApplicable(why), false) => {
            let words = [rule.needs, &[name]].concat().join("` or `");
            panic!(
                "{name} is not applicable: {why}. If that is right, add `{words}` to the list \
                 after `lacking:`"
            )
        }
        (Finding::Holds, true) => panic!("{name} is listed as lacking, but holds"),
    }
}

/// Creates a test for each [`Rule`](crate::conformance::Rule), from an expression that returns a
/// new [`Subject`](crate::conformance::Subject) and may await.
///
/// A test passes only if its rule was checked and holds. List the rules that do not apply to your
/// store after `lacking:`, and their tests are shown as ignored. `cargo test -- --ignored` confirms
/// that they really do not apply.
///
/// An entry is the name of a rule, or stands for all rules that need something: `multi_lock`,
/// `fencing`, `notifications`, `queue`, `admin`, `quarantine`, `server_id`, `other_data` or
/// `outages`.
///
/// The tests have the attribute `#[tokio::test]`, unless another one is given.
///
/// ```
/// use std::sync::Arc;
///
/// use redlocks::node::{LockNode, async_trait};
/// use redlocks::testkit::{MemoryNode, conformance::Subject, conformance_tests};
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
///     MyStore(MemoryNode::named("mine")),
///     lacking: quarantine, other_data, outages // and so on
/// }
/// # fn main() {}
/// ```
#[macro_export]
macro_rules! conformance_tests {
    (#[$($test:tt)*] $subject:expr $(, lacking: $($lacking:ident),+)? $(,)?) => {
        $crate::conformance_rules! {
            { $crate::__conformance_test }
            { ($) [$($($lacking)+)?] { [$($test)*] [$subject] [$($($lacking)+)?] } }
        }
    };
    ($subject:expr $(, lacking: $($lacking:ident),+)? $(,)?) => {
        $crate::conformance_tests! { #[tokio::test] $subject $(, lacking: $($lacking),+)? }
    };
}

/// Defines the tests.
///
/// A macro can only compare words by matching them. So this defines another macro, with one arm for
/// each word that is lacking. `$d` is the dollar sign for that macro's variables.
#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_test {
    (
        { ($d:tt) [$($lacking:ident)*] $setup:tt }
        $($name:ident in $module:ident [$($need:ident)*]: $description:literal;)*
    ) => {
        macro_rules! __test_unless_lacking {
            $(($d rule:ident; $lacking $d($d rest:ident)*) => {
                $crate::__conformance_test! { @one $d rule $setup #[ignore = "not applicable"] }
            };)*
            ($d rule:ident; $d other:ident $d($d rest:ident)*) => {
                __test_unless_lacking! { $d rule; $d($d rest)* }
            };
            ($d rule:ident;) => {
                $crate::__conformance_test! { @one $d rule $setup }
            };
        }
        $(__test_unless_lacking! { $name; $name $($need)* })*
    };
    (@one $name:ident { [$($test:tt)*] [$subject:expr] [$($lacking:ident)*] } $($ignore:tt)*) => {
        // The caller's attribute may ignore the test too.
        #[allow(unused_attributes)]
        #[$($test)*]
        $($ignore)*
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
