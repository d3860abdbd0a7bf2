//! Launches and controls the etcd, API server and `kubectl proxy` processes.

use std::{
    net::TcpStream,
    path::{Path, PathBuf},
    process::Child,
};

use rustix::process::{Pid, Signal, kill_process};

use crate::server::{
    ServerError,
    port::{self, Port},
    programs,
};

/// A child process that listens on a port and is killed on drop.
#[derive(Debug)]
pub(super) struct Process {
    child: Child,
    program: PathBuf,
    arguments: String,
    dir: PathBuf,
    port: Port,
}

impl Process {
    pub(super) fn etcd(dir: &Path, peer_port: u16) -> Result<Self, ServerError> {
        Self::start("etcd", dir, |port| {
            format!(
                "--data-dir=etcd --listen-client-urls=http://127.0.0.1:{port}
                --advertise-client-urls=http://127.0.0.1:{port}
                --listen-peer-urls=http://127.0.0.1:{peer_port}
                --heartbeat-interval=20 --election-timeout=200"
            )
        })
    }

    /// Starts the API server. Its TLS key doubles as the signing key for service account tokens.
    pub(super) fn api_server(dir: &Path, etcd_port: u16) -> Result<Self, ServerError> {
        Self::start("kube-apiserver", dir, |port| {
            format!(
                "--etcd-servers=http://127.0.0.1:{etcd_port} --secure-port={port}
                --bind-address=127.0.0.1 --advertise-address=127.0.0.1
                --endpoint-reconciler-type=none --service-cluster-ip-range=10.9.0.0/24
                --tls-cert-file=cert.pem --tls-private-key-file=key.pem --cert-dir=.
                --token-auth-file=users.csv --authorization-mode=RBAC
                --service-account-key-file=cert.pem --service-account-signing-key-file=key.pem
                --service-account-issuer=https://localhost"
            )
        })
    }

    /// Starts `kubectl proxy` and waits until it's listening.
    pub(super) fn proxy(dir: &Path, server_port: u16, token: &str) -> Result<Self, ServerError> {
        let mut proxy = Self::start("kubectl", dir, |port| {
            format!(
                "proxy --port={port} --server=https://127.0.0.1:{server_port}
                --certificate-authority=cert.pem --token={token}"
            )
        })?;
        proxy.wait_until_listening()?;
        Ok(proxy)
    }

    fn start(
        name: &'static str,
        dir: &Path,
        arguments_for_port: impl FnOnce(u16) -> String,
    ) -> Result<Self, ServerError> {
        let program = programs::find(name, []).ok_or(ServerError::NoKubernetes(name))?;
        let port = port::free().ok_or_else(port::none_free)?;
        let arguments = arguments_for_port(port.number);
        let mut command = programs::logged_command(&program, dir)?;
        Ok(Self {
            child: command.args(arguments.split_whitespace()).spawn()?,
            program,
            arguments,
            dir: dir.to_owned(),
            port,
        })
    }

    pub(super) const fn port(&self) -> u16 {
        self.port.number
    }

    pub(super) fn suspend(&mut self) {
        if programs::is_running(&mut self.child) {
            programs::suspend(&self.child);
        }
    }

    pub(super) fn resume(&mut self) {
        if programs::is_running(&mut self.child) {
            let _ = kill_process(Pid::from_child(&self.child), Signal::CONT);
        }
    }

    pub(super) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Kills and restarts the process, then waits until it's listening.
    pub(super) fn restart(&mut self) -> Result<(), ServerError> {
        self.kill();
        let mut command = programs::logged_command(&self.program, &self.dir)?;
        self.child = command.args(self.arguments.split_whitespace()).spawn()?;
        self.wait_until_listening()
    }

    pub(super) fn wait_until(&mut self, is_ready: impl Fn() -> bool) -> Result<(), ServerError> {
        programs::wait_until_ready(&mut self.child, self.port.number, &self.dir, is_ready)
    }

    fn wait_until_listening(&mut self) -> Result<(), ServerError> {
        let address = ("127.0.0.1", self.port());
        self.wait_until(|| TcpStream::connect(address).is_ok())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
