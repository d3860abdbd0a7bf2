//! Applies the CLI's TLS options to a MySQL URL.

use std::error::Error;

use redlocks::mysql::MySqlStore;
use url::Url;

use crate::args::Common;

/// Opens the store for a URL, using the files passed to `--cacert`, `--cert` and `--key`.
pub(crate) fn store(common: &Common, url: &str) -> Result<MySqlStore, Box<dyn Error>> {
    let Ok(mut url) = Url::parse(url) else {
        // Let the store reject the URL, since its error describes the expected format.
        return Ok(MySqlStore::open(url)?);
    };
    if common.cacert.is_some() && !verifies_server(&url) {
        let message = "with --cacert or REDLOCK_CACERT, add `ssl-mode=verify_identity` to the URL";
        return Err(message.into());
    }
    for (parameter, file) in [
        ("ssl-ca", &common.cacert),
        ("ssl-cert", &common.cert),
        ("ssl-key", &common.key),
    ] {
        if let Some(file) = file {
            let path = file
                .to_str()
                .ok_or_else(|| format!("the path {file:?} is not valid UTF-8"))?;
            url.query_pairs_mut().append_pair(parameter, path);
        }
    }
    Ok(MySqlStore::open(url)?)
}

/// Returns `true` if the URL's SSL mode verifies the server's certificate. In other modes, the
/// driver ignores the CA certificate.
fn verifies_server(url: &Url) -> bool {
    let modes = url
        .query_pairs()
        .filter(|(name, _)| name == "ssl-mode" || name == "sslmode");
    modes
        .last()
        .is_some_and(|(_, mode)| mode.to_ascii_lowercase().starts_with("verify_"))
}
