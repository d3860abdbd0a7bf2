//! A real API server of Kubernetes for tests: [`Kubernetes`].
//!
//! The programs `etcd`, `kube-apiserver` and `kubectl` must be on the `PATH`. `scripts/kubernetes`
//! installs them, and runs the tests that need them.

mod admin;
mod process;

use std::{
    fs,
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicU32, Ordering},
    },
};

pub use self::admin::{Admin, book_manifests};
use self::process::Process;
use crate::server::{
    Proxy, ServerError,
    certificate::Certificate,
    port::{self, Port},
    temp_dir::TempDir,
};

/// A namespace with the service account and the Role of the book, on an API server with its etcd.
///
/// A `kubectl proxy` logs in as that account, so that a URL can reach the server. All processes end
/// with their last user, and their data is deleted.
#[derive(Debug)]
pub struct Kubernetes {
    proxy: Process,
    namespace: String,
    cluster: Arc<Cluster>,
}

#[derive(Debug)]
struct Cluster {
    api_server: Process,
    etcd: Process,
    admin: Admin,
    _admin_proxy: Process,
    _peer_port: Port,
    dir: TempDir,
}

/// Addresses and requests.
impl Kubernetes {
    /// Starts a server that the test may stop and kill.
    pub fn start() -> Result<Self, ServerError> {
        Self::on(Arc::new(Cluster::start()?))
    }

    /// Shares a server with the other tests of this process, because its start takes seconds of
    /// processor time.
    pub fn shared() -> Result<Self, ServerError> {
        static SHARED: Mutex<Weak<Cluster>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        let cluster = match shared.upgrade() {
            Some(running) => running,
            None => Arc::new(Cluster::start()?),
        };
        *shared = Arc::downgrade(&cluster);
        drop(shared);
        Self::on(cluster)
    }

    fn on(cluster: Arc<Cluster>) -> Result<Self, ServerError> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let namespace = format!("shop{}", COUNT.fetch_add(1, Ordering::Relaxed));
        cluster.admin.add_namespace(&namespace, &namespace)?;
        let token = cluster.admin.new_token(&namespace)?;
        let folder = cluster.dir.path();
        let account = folder.join(&namespace);
        fs::create_dir(&account)?;
        fs::copy(folder.join("cert.pem"), account.join("ca.crt"))?;
        fs::write(account.join("token"), &token)?;
        Ok(Self {
            proxy: Process::proxy(folder, cluster.api_server.port(), &token)?,
            namespace,
            cluster,
        })
    }

    /// The name of the namespace.
    #[must_use]
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The URL of a namespace, through `kubectl proxy`.
    #[must_use]
    pub fn url_for(&self, namespace: &str) -> String {
        url(namespace, self.port())
    }

    /// The port of `kubectl proxy` on 127.0.0.1.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.proxy.port()
    }

    /// Starts a proxy of the tests in front of `kubectl proxy`.
    pub fn proxy(&self) -> Result<Proxy, ServerError> {
        Proxy::in_front_of(self.port(), |port| url(&self.namespace, port))
    }

    /// The address of the API server itself, which needs TLS and a token.
    #[must_use]
    pub fn address(&self) -> String {
        format!("https://127.0.0.1:{}", self.cluster.api_server.port())
    }

    /// The folder with the files `token` and `ca.crt`, as a pod has it.
    #[must_use]
    pub fn account(&self) -> PathBuf {
        self.cluster.dir.path().join(&self.namespace)
    }

    /// Sends requests as the administrator.
    #[must_use]
    pub fn admin(&self) -> &Admin {
        &self.cluster.admin
    }

    /// Leaves only these verbs in the Role.
    pub fn allow_only(&self, verbs: &[&str]) -> Result<(), ServerError> {
        self.admin().allow_only(&self.namespace, verbs)
    }

    /// The number of open connections to `kubectl proxy`.
    pub fn connections(&self) -> Result<usize, ServerError> {
        let local_address = format!("0100007F:{:04X}", self.port());
        let is_open = |socket: &&str| {
            let fields: Vec<_> = socket.split_whitespace().collect();
            fields[1] == local_address && fields[3] == "01"
        };
        let sockets = fs::read_to_string("/proc/net/tcp")?;
        Ok(sockets.lines().filter(is_open).count())
    }
}

/// Failures. These methods panic on a [shared](Self::shared) server.
impl Kubernetes {
    /// Suspends the API server (SIGSTOP). Connections stay open, but it does not answer.
    pub fn stop(&mut self) {
        self.own_cluster().api_server.stop();
    }

    /// Suspends etcd, so that the API server accepts requests but cannot answer them.
    pub fn stop_etcd(&mut self) {
        self.own_cluster().etcd.stop();
    }

    /// Continues what was suspended (SIGCONT).
    pub fn resume(&mut self) {
        self.own_cluster().etcd.resume();
        self.own_cluster().api_server.resume();
    }

    /// Kills the API server and `kubectl proxy` (SIGKILL). etcd keeps the data.
    pub fn kill(&mut self) {
        self.proxy.kill();
        self.own_cluster().api_server.kill();
    }

    /// Starts both again. Clients can reach the API server before it is ready, as in a cluster that has
    /// only one.
    pub fn restart(&mut self) -> Result<(), ServerError> {
        self.proxy.restart()?;
        let Cluster {
            api_server, admin, ..
        } = self.own_cluster();
        api_server.restart()?;
        api_server.wait_until(|| admin.is_ready())
    }

    fn own_cluster(&mut self) -> &mut Cluster {
        Arc::get_mut(&mut self.cluster).expect("a shared server must not fail")
    }
}

impl Cluster {
    fn start() -> Result<Self, ServerError> {
        // Several starts at once would leave no processor for the tests that are running.
        static STARTING: Mutex<()> = Mutex::new(());
        let _starting = STARTING.lock().unwrap_or_else(PoisonError::into_inner);

        let dir = TempDir::new()?;
        let folder = dir.path();
        Certificate::create(folder)?;
        fs::write(folder.join("users.csv"), "admin,admin,1,system:masters\n")?;
        let peer_port = port::free().ok_or_else(port::none_free)?;
        let etcd = Process::etcd(folder, peer_port.number)?;
        let mut api_server = Process::api_server(folder, etcd.port())?;
        let admin_proxy = Process::proxy(folder, api_server.port(), "admin")?;
        let admin = Admin::at(admin_proxy.port());
        api_server.wait_until(|| admin.is_ready())?;
        Ok(Self {
            api_server,
            etcd,
            admin,
            _admin_proxy: admin_proxy,
            _peer_port: peer_port,
            dir,
        })
    }
}

fn url(namespace: &str, port: u16) -> String {
    format!("kubernetes://{namespace}?server=http://127.0.0.1:{port}")
}
