use super::{Finding, Rule, Subject, check};

/// Checks the rule with this name. [`conformance_tests!`](crate::conformance_tests) calls this.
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
    let rule = Rule::named(name).unwrap_or_else(|| panic!("there is no rule {name}"));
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
/// List the rules that cannot be checked under `lacking`. A test fails if its rule is not
/// applicable and not listed, or if it is listed and holds. These words stand for all rules of an
/// optional feature: `multi_lock`, `fencing`, `notifications`, `admin` and `quarantine`.
///
/// The tests have the attribute `#[tokio::test]`, unless another one is given.
///
/// ```
/// # struct Mine;
/// # impl Mine { async fn start() -> Self { Self } }
/// # #[redlock_core::async_trait]
/// # impl redlock_testkit::conformance::Subject for Mine {
/// #     async fn open(&self) -> std::sync::Arc<dyn redlock_core::LockNode> { unimplemented!() }
/// #     fn runtime(&self) -> std::sync::Arc<dyn redlock_core::Runtime> { unimplemented!() }
/// # }
/// mod mine {
///     # use super::Mine;
///     redlock_testkit::conformance_tests! {
///         #[tokio::test(start_paused = true)]
///         Mine::start().await,
///         lacking: notifications, a_closed_connection_is_replaced
///     }
/// }
/// # fn main() {}
/// ```
#[macro_export]
macro_rules! conformance_tests {
    (#[$($test:tt)*] $subject:expr $(, lacking: $($lacking:ident),* $(,)?)?) => {
        $crate::conformance_rules! {
            { $crate::__conformance_test } { [$($test)*] [$subject] [$($($lacking)*)?] }
        }
    };
    ($subject:expr $(, lacking: $($lacking:ident),* $(,)?)?) => {
        $crate::conformance_tests! { #[tokio::test] $subject $(, lacking: $($lacking),*)? }
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_test {
    ({ $test:tt $subject:tt $lacking:tt } $($name:ident in $module:ident: $demand:literal;)*) => {
        $($crate::__conformance_test! { @one $name $test $subject $lacking })*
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
