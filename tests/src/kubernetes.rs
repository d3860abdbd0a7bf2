//! A real API server of Kubernetes for tests: [`Kubernetes`].
//!
//! The programs `etcd`, `kube-apiserver` and `kubectl` must be on the `PATH`. `scripts/kubernetes`
//! installs them, and runs the tests that need them.

mod admin;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Child,
};

use rustix::process::{Pid, Signal, kill_process};

pub use self::admin::{Admin, book_manifests};
use crate::server::{
    Proxy, ServerError,
    certificate::Certificate,
    port::{self, Port},
    programs,
    temp_dir::TempDir,
};

/// An API server with its etcd. The [`NAMESPACE`] has the service account and the Role of the book.
///
/// A `kubectl proxy` logs in as that account, so that a URL can reach the server. All processes end
/// when this is dropped, and the data is deleted.
#[derive(Debug)]
pub struct Kubernetes {
    proxy: Process,
    api_server: Process,
    admin: Admin,
    _admin_proxy: Process,
    _etcd: Process,
    _peer_port: Port,
    dir: TempDir,
}

/// The namespace of the application.
pub const NAMESPACE: &str = "shop";

impl Kubernetes {
    /// Starts the server, and waits until the account has its permissions.
    pub fn start() -> Result<Self, ServerError> {
        let dir = TempDir::new()?;
        let folder = dir.path();
        let Certificate { certificate, .. } = Certificate::create(folder)?;
        fs::write(folder.join("users.csv"), "admin,admin,1,system:masters\n")?;

        let peer_port = port::free().ok_or_else(port::none_free)?;
        let etcd = Process::start("etcd", folder, |port| {
            etcd_arguments(port, peer_port.number)
        })?;
        let arguments = |port| api_server_arguments(port, etcd.port.number);
        let mut api_server = Process::start("kube-apiserver", folder, arguments)?;
        let server = api_server.port.number;
        let proxy_for = |token: &str| {
            Process::start("kubectl", folder, |port| {
                proxy_arguments(port, server, token)
            })
        };
        let admin_proxy = proxy_for("admin")?;
        let admin = Admin::at(admin_proxy.port.number);
        api_server.wait_until(|| admin.is_ready())?;
        admin.add_namespace(NAMESPACE)?;

        let token = admin.new_token()?;
        fs::create_dir(folder.join(ACCOUNT))?;
        fs::copy(certificate, folder.join(ACCOUNT).join("ca.crt"))?;
        fs::write(folder.join(ACCOUNT).join("token"), &token)?;
        let mut proxy = proxy_for(&token)?;
        proxy.wait_until_listening()?;
        Ok(Self {
            proxy,
            api_server,
            admin,
            _admin_proxy: admin_proxy,
            _etcd: etcd,
            _peer_port: peer_port,
            dir,
        })
    }

    /// The URL of a namespace, through the proxy of the service account.
    #[must_use]
    pub fn url_of(&self, namespace: &str) -> String {
        url(namespace, self.port())
    }

    /// Starts a proxy of the tests in front of that one, for the application's namespace.
    pub fn proxy(&self) -> Result<Proxy, ServerError> {
        Proxy::in_front_of(self.port(), |port| url(NAMESPACE, port))
    }

    /// The port of `kubectl proxy` on 127.0.0.1.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.proxy.port.number
    }

    /// The address of the API server itself, which needs TLS and a token.
    #[must_use]
    pub fn address(&self) -> String {
        format!("https://127.0.0.1:{}", self.api_server.port.number)
    }

    /// The folder with the files `token` and `ca.crt`, as a pod has it.
    #[must_use]
    pub fn account(&self) -> PathBuf {
        self.dir.path().join(ACCOUNT)
    }

    /// Sends requests as the administrator.
    #[must_use]
    pub const fn admin(&self) -> &Admin {
        &self.admin
    }

    /// The number of open connections to the proxy of the service account.
    pub fn connections(&self) -> Result<usize, ServerError> {
        let local_address = format!("0100007F:{:04X}", self.port());
        let is_open = |socket: &&str| {
            let fields: Vec<_> = socket.split_whitespace().collect();
            fields[1] == local_address && fields[3] == "01"
        };
        let sockets = fs::read_to_string("/proc/net/tcp")?;
        Ok(sockets.lines().filter(is_open).count())
    }

    /// Suspends the API server (SIGSTOP). Connections stay open, but it does not answer.
    pub fn stop(&mut self) {
        if programs::is_running(&mut self.api_server.child) {
            programs::suspend(&self.api_server.child);
        }
    }

    /// Continues a suspended API server (SIGCONT).
    pub fn cont(&mut self) {
        if programs::is_running(&mut self.api_server.child) {
            let _ = kill_process(Pid::from_child(&self.api_server.child), Signal::CONT);
        }
    }

    /// Kills the API server and the proxy of the account (SIGKILL). etcd keeps the data.
    pub fn kill(&mut self) {
        self.proxy.kill();
        self.api_server.kill();
    }

    /// Starts both again. Clients can reach the API server before it is ready, as in a cluster with
    /// only one.
    pub fn restart(&mut self) -> Result<(), ServerError> {
        self.proxy.restart()?;
        self.api_server.restart()?;
        self.proxy.wait_until_listening()?;
        self.api_server.wait_until(|| self.admin.is_ready())
    }
}

/// A program that listens on a port. It is killed when this is dropped.
#[derive(Debug)]
struct Process {
    child: Child,
    program: PathBuf,
    arguments: Vec<String>,
    folder: PathBuf,
    port: Port,
}

impl Process {
    fn start(
        name: &'static str,
        folder: &Path,
        arguments_for_port: impl FnOnce(u16) -> Vec<String>,
    ) -> Result<Self, ServerError> {
        let program = programs::find(name, []).ok_or(ServerError::NoKubernetes(name))?;
        let port = port::free().ok_or_else(port::none_free)?;
        let arguments = arguments_for_port(port.number);
        let mut command = programs::logged_command(&program, folder)?;
        Ok(Self {
            child: command.args(&arguments).spawn()?,
            program,
            arguments,
            folder: folder.to_owned(),
            port,
        })
    }

    fn restart(&mut self) -> Result<(), ServerError> {
        self.kill();
        let mut command = programs::logged_command(&self.program, &self.folder)?;
        self.child = command.args(&self.arguments).spawn()?;
        Ok(())
    }

    fn wait_until(&mut self, is_ready: impl Fn() -> bool) -> Result<(), ServerError> {
        programs::wait_until_ready(&mut self.child, self.port.number, &self.folder, is_ready)
    }

    fn wait_until_listening(&mut self) -> Result<(), ServerError> {
        let address = ("127.0.0.1", self.port.number);
        self.wait_until(|| std::net::TcpStream::connect(address).is_ok())
    }

    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

fn url(namespace: &str, port: u16) -> String {
    format!("kubernetes://{namespace}?server=http://127.0.0.1:{port}")
}

fn etcd_arguments(port: u16, peer_port: u16) -> Vec<String> {
    words(&format!(
        "--data-dir=etcd --listen-client-urls=http://127.0.0.1:{port}
        --advertise-client-urls=http://127.0.0.1:{port}
        --listen-peer-urls=http://127.0.0.1:{peer_port}
        --heartbeat-interval=20 --election-timeout=200"
    ))
}

/// The key of the certificate also signs the tokens of service accounts.
fn api_server_arguments(port: u16, etcd_port: u16) -> Vec<String> {
    words(&format!(
        "--etcd-servers=http://127.0.0.1:{etcd_port} --secure-port={port}
        --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
        --tls-cert-file=cert.pem --tls-private-key-file=key.pem --cert-dir=.
        --token-auth-file=users.csv --authorization-mode=RBAC
        --service-account-key-file=cert.pem --service-account-signing-key-file=key.pem
        --service-account-issuer=https://localhost --service-cluster-ip-range=10.9.0.0/24"
    ))
}

fn proxy_arguments(port: u16, server_port: u16, token: &str) -> Vec<String> {
    words(&format!(
        "proxy --port={port} --server=https://127.0.0.1:{server_port}
        --certificate-authority=cert.pem --token={token}"
    ))
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

const ACCOUNT: &str = "account";
