//! Applies the options of the command to a MySQL URL.

use std::error::Error;

use redlocks::mysql::MySqlStore;
use url::Url;

use crate::args::Common;

/// Returns the store for a URL, with the files of `--cacert`, `--cert` and `--key`.
pub(crate) fn store(common: &Common, url: &str) -> Result<MySqlStore, Box<dyn Error>> {
    let Ok(mut url) = Url::parse(url) else {
        // The store explains the form of a URL.
        return Ok(MySqlStore::open(url)?);
    };
    if common.cacert.is_some() && !verifies_server(&url) {
        return Err("--cacert needs `ssl-mode=verify_identity` in the MySQL URL".into());
    }
    for (parameter, file) in [
        ("ssl-ca", &common.cacert),
        ("ssl-cert", &common.cert),
        ("ssl-key", &common.key),
    ] {
        if let Some(file) = file {
            let path = file
                .to_str()
                .ok_or_else(|| format!("the path {file:?} is not UTF-8"))?;
            url.query_pairs_mut().append_pair(parameter, path);
        }
    }
    Ok(MySqlStore::open(url)?)
}

/// Whether the driver checks the server's certificate. In other modes, it ignores the authority.
fn verifies_server(url: &Url) -> bool {
    let modes = url
        .query_pairs()
        .filter(|(name, _)| name == "ssl-mode" || name == "sslmode");
    modes
        .last()
        .is_some_and(|(_, mode)| mode.to_ascii_lowercase().starts_with("verify_"))
}
