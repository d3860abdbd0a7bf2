//! Verifies that `FredNode` rejects URLs that other adapters accept but `fred` can't use. No server
//! is needed.

use redlocks::{adapter::UrlProblem, fred::FredNode};

use crate::support::assert_url_problem;

#[test]
fn urls_unsupported_by_fred_are_rejected() {
    for (url, problem) in [
        ("redis://:secret@h/256", UrlProblem::DatabaseOutOfRange),
        ("rediss://:secret@h#insecure", UrlProblem::Insecure),
        (
            "redis://:a%20secret@h?protocol=resp3",
            UrlProblem::Credentials,
        ),
        (
            "redis://:a%22secret@h?protocol=resp3",
            UrlProblem::Credentials,
        ),
        ("redis://%FFsecret@h", UrlProblem::Settings),
        #[cfg(unix)]
        (
            "unix:///path?db=256&pass=secret",
            UrlProblem::DatabaseOutOfRange,
        ),
        #[cfg(unix)]
        ("unix:///%FFsecret", UrlProblem::Settings),
    ] {
        assert_url_problem(url, FredNode::open(url).unwrap_err(), problem);
    }
}
