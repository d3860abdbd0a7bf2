//! Generates self-signed certificates for TLS tests.

use std::{
    io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
};

use super::ServerError;

/// The paths to a self-signed TLS certificate and its key, both in PEM format.
#[derive(Clone, Debug)]
pub(crate) struct Certificate {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

impl Certificate {
    /// Generates a certificate by running `openssl`, which saves compiling a certificate library.
    pub(crate) fn create(dir: &Path) -> Result<Self, ServerError> {
        let created = Self {
            certificate: dir.join("cert.pem"),
            key: dir.join("key.pem"),
        };
        let mut command = Command::new("openssl");
        command
            // Generating an elliptic-curve key takes milliseconds, while an RSA key can take
            // seconds.
            .args([
                "req",
                "-x509",
                "-newkey",
                "ec",
                "-pkeyopt",
                "ec_paramgen_curve:prime256v1",
            ])
            .args(["-nodes", "-days", "2", "-subj", "/CN=localhost"])
            .args(["-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1"])
            // Clients reject a CA certificate that is used as a server certificate.
            .args(["-addext", "basicConstraints=critical,CA:FALSE"])
            .arg("-keyout")
            .arg(&created.key)
            .arg("-out")
            .arg(&created.certificate);
        run(&mut command)?;
        Ok(created)
    }
}

/// Replaces a test server's certificate with an X.509 version 1 certificate for the same key.
pub fn reissue_as_version_1(certificate: &Path) -> Result<(), ServerError> {
    let reissue = |flags: &[&str]| {
        run(Command::new("openssl")
            .args(["req", "-x509", "-config", "/dev/null"])
            .args(["-days", "2", "-subj", "/CN=localhost"])
            .args(flags)
            .arg("-key")
            .arg(certificate.with_file_name("key.pem"))
            .arg("-out")
            .arg(certificate))
    };
    // OpenSSL 3.2 added this flag. Earlier versions choose version 1 if there are no extensions.
    reissue(&["-x509v1"]).or_else(|_| reissue(&[]))
}

fn run(openssl: &mut Command) -> Result<(), ServerError> {
    let output = openssl
        .stdin(Stdio::null())
        .output()
        .map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => ServerError::NoOpenssl,
            _ => ServerError::NotStarted(Arc::new(error)),
        })?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    let last = errors.lines().last().unwrap_or("no error message");
    Err(ServerError::NoCertificate(last.to_owned()))
}
