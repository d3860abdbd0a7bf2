//! Verifies edge cases in starting real `Sentinel` and `Cluster` deployments.

use redlocks_tests::server::{Cluster, Options, Sentinel};

#[test]
fn zero_sentinels_or_cluster_masters_is_an_error() {
    for error in [
        Sentinel::start(1, 0).unwrap_err(),
        Cluster::with(0, &Options::new()).unwrap_err(),
    ] {
        assert!(error.to_string().contains(" needs a "), "{error}");
    }
}

#[test]
fn sentinels_accept_special_characters_in_passwords() {
    let options = Options::new().password("a \"b\" \\ #é");
    let deployment = Sentinel::with(1, 1, &options, &Options::new()).unwrap();
    assert!(deployment.master().is_ok());
}
