//! Runs a real Kubernetes API server for tests. See [`Kubernetes`].
//!
//! `etcd`, `kube-apiserver` and `kubectl` must be on the `PATH`. `scripts/kubernetes` installs them
//! and runs the tests that need them.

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

/// A namespace on a real API server, set up with the service account and Role from the book.
///
/// A `kubectl proxy` authenticates as that account, so clients only need a URL. The processes,
/// including etcd, are killed and their data is deleted when the last handle to them is dropped.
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

/// Setup, addresses and requests.
impl Kubernetes {
    /// Starts a dedicated server that the test may suspend or kill.
    pub fn start() -> Result<Self, ServerError> {
        Self::on(Arc::new(Cluster::start()?))
    }

    /// Creates a namespace on a server shared by the tests in this process, since starting a server
    /// costs seconds of CPU time.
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
        let dir_path = cluster.dir.path();
        let account = dir_path.join(&namespace);
        fs::create_dir(&account)?;
        fs::copy(dir_path.join("cert.pem"), account.join("ca.crt"))?;
        fs::write(account.join("token"), &token)?;
        Ok(Self {
            proxy: Process::proxy(dir_path, cluster.api_server.port(), &token)?,
            namespace,
            cluster,
        })
    }

    /// Returns the namespace's name.
    #[must_use]
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns a URL that reaches `namespace` through `kubectl proxy`.
    #[must_use]
    pub fn url_for(&self, namespace: &str) -> String {
        url(namespace, self.port())
    }

    /// Returns the loopback port that `kubectl proxy` listens on.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.proxy.port()
    }

    /// Starts a fault-injecting proxy in front of `kubectl proxy`.
    pub fn proxy(&self) -> Result<Proxy, ServerError> {
        Proxy::in_front_of(self.port(), |port| url(&self.namespace, port))
    }

    /// Returns the API server's direct address, which requires TLS and a token.
    #[must_use]
    pub fn address(&self) -> String {
        format!("https://127.0.0.1:{}", self.cluster.api_server.port())
    }

    /// Returns the directory containing `token` and `ca.crt`, as it would be mounted in a pod.
    #[must_use]
    pub fn account(&self) -> PathBuf {
        self.cluster.dir.path().join(&self.namespace)
    }

    /// Returns a client with administrator privileges.
    #[must_use]
    pub fn admin(&self) -> &Admin {
        &self.cluster.admin
    }

    /// Restricts the Role to `verbs`.
    pub fn allow_only(&self, verbs: &[&str]) -> Result<(), ServerError> {
        self.admin().allow_only(&self.namespace, verbs)
    }

    /// Returns the number of open connections to `kubectl proxy`.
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

/// Fault injection. These methods panic on a [shared](Self::shared) server.
impl Kubernetes {
    /// Suspends the API server (SIGSTOP), leaving its connections open but unresponsive.
    pub fn suspend(&mut self) {
        self.dedicated_cluster().api_server.suspend();
    }

    /// Suspends etcd, so that the API server accepts requests but can't complete them.
    pub fn suspend_etcd(&mut self) {
        self.dedicated_cluster().etcd.suspend();
    }

    /// Resumes etcd and the API server (SIGCONT).
    pub fn resume(&mut self) {
        self.dedicated_cluster().etcd.resume();
        self.dedicated_cluster().api_server.resume();
    }

    /// Kills the API server and `kubectl proxy` (SIGKILL). etcd keeps the data.
    pub fn kill(&mut self) {
        self.proxy.kill();
        self.dedicated_cluster().api_server.kill();
    }

    /// Restarts the API server and `kubectl proxy`. Clients can reach the server before it's ready,
    /// as they can in a cluster with a single API server.
    pub fn restart(&mut self) -> Result<(), ServerError> {
        self.proxy.restart()?;
        let Cluster {
            api_server, admin, ..
        } = self.dedicated_cluster();
        api_server.restart()?;
        api_server.wait_until(|| admin.is_ready())
    }

    fn dedicated_cluster(&mut self) -> &mut Cluster {
        Arc::get_mut(&mut self.cluster).expect("cannot inject faults into a shared server")
    }
}

impl Cluster {
    fn start() -> Result<Self, ServerError> {
        // Start one server at a time to avoid starving the running tests of CPU.
        static STARTING: Mutex<()> = Mutex::new(());
        let _starting = STARTING.lock().unwrap_or_else(PoisonError::into_inner);

        let dir = TempDir::new()?;
        let dir_path = dir.path();
        Certificate::create(dir_path)?;
        fs::write(dir_path.join("users.csv"), "admin,admin,1,system:masters\n")?;
        let peer_port = port::free().ok_or_else(port::none_free)?;
        let etcd = Process::etcd(dir_path, peer_port.number)?;
        let mut api_server = Process::api_server(dir_path, etcd.port())?;
        let admin_proxy = Process::proxy(dir_path, api_server.port(), "admin")?;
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
