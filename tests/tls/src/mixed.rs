//! Verifies crypto provider selection when another dependency enables a second provider, so that
//! rustls can't choose between them. Uses real Redis and SQL servers and a stub Kubernetes API.
//!
//! A provider can only be installed once, so each scenario runs in its own process.

use std::{
    env,
    error::Error,
    fs,
    net::TcpListener,
    panic,
    path::Path,
    process::{self, Command},
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use redlocks::{
    Redlock,
    fred::FredNode,
    kubernetes::KubernetesStore,
    node::{LockNode, Resource, SubscribeRequest},
    records::RecordNode,
    redis_rs::{
        RedisNode, deadpool_redis,
        redis::{Client, cluster::ClusterClient},
    },
};
use redlocks_tests::{
    mysql::MySqlOptions,
    postgres::PostgresOptions,
    server::{Cluster, Options, Sentinel, Server},
};
use rustls::{
    ServerConfig, ServerConnection,
    crypto::{self, CryptoProvider},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use crate::{TEST_TIMEOUT, lock, lock_with};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

pub(crate) async fn main() -> Result {
    let args: Vec<_> = env::args().skip(1).collect();
    let [scenario, client, target] = args.as_slice() else {
        return run_scenarios();
    };

    // Tokio would catch a panic in a connection task, and the lock would retry until it timed out.
    panic::set_hook(Box::new(|info| {
        eprintln!("{info}");
        process::exit(1);
    }));

    #[allow(deprecated, reason = "applications can still select ring")]
    let ring = crypto::ring::default_provider();
    let aws_lc = crypto::aws_lc_rs::default_provider();
    let (selected, other) = if cfg!(feature = "ring") {
        (ring, aws_lc)
    } else {
        (aws_lc, ring)
    };
    assert_ne!(name(&selected), name(&other));

    let expected = match scenario.as_str() {
        "installs_selected_provider" => Some(name(&selected)),
        "keeps_installed_provider" => {
            other
                .clone()
                .install_default()
                .expect("no provider should be installed yet");
            Some(name(&other))
        }
        "installs_nothing" => None,
        _ => panic!("unknown scenario: {scenario}"),
    };
    connect(client, target).await?;
    let installed = CryptoProvider::get_default();
    assert_eq!(installed.map(|provider| name(provider)), expected);
    Ok(())
}

/// Identifies a provider, since `CryptoProvider` doesn't implement `PartialEq`.
fn name(provider: &CryptoProvider) -> String {
    format!("{:?}", provider.key_provider)
}

fn run_scenarios() -> Result {
    let server = Options::new().tls().start()?;
    let certificate = server.certificate().ok_or("no certificate")?;
    let plaintext = Server::start()?;
    let mut failures = 0;
    let mut run = |scenario: &str, client: &str, target: &str| -> Result {
        let status = Command::new(env::current_exe()?)
            .args([scenario, client, target])
            .env("SSL_CERT_FILE", certificate)
            .env("PLAINTEXT_URL", plaintext.url())
            .status()?;
        let outcome = if status.success() { "ok" } else { "FAILED" };
        println!("{scenario}: {client}, {target} ... {outcome}");
        failures += usize::from(!status.success());
        Ok(())
    };

    // Sentinel verifies the master's certificate, so all Redis servers share one.
    let key = server.dir().join("key.pem");
    let tls = Options::new()
        .tls()
        .args(["--tls-cert-file", &certificate.to_string_lossy()])
        .args(["--tls-ca-cert-file", &certificate.to_string_lossy()])
        .args(["--tls-key-file", &key.to_string_lossy()])
        .args(["--tls-cluster", "yes", "--tls-replication", "yes"]);

    for (scenario, options) in [
        ("installs_selected_provider", &tls),
        ("keeps_installed_provider", &tls),
        ("installs_nothing", &Options::new()),
    ] {
        let standalone = options.clone().start()?;
        let cluster = Cluster::with(3, options)?;
        let sentinel = Sentinel::with(0, 1, options, options)?;
        let cluster_url = cluster[0].url().replace("://", "-cluster://");
        let sentinel_url = sentinel.urls()[0].replace("://", "-sentinel://");
        let sentinel_url = format!("{sentinel_url}?sentinelServiceName={}", Sentinel::NAME);
        for url in [standalone.url(), cluster_url, sentinel_url] {
            run(scenario, "redis", &url)?;
            run(scenario, "fred", &url)?;
        }
        for client in ["redis-client", "redis-pool", "redis-subscriber"] {
            run(scenario, client, &standalone.url())?;
        }
        run(scenario, "redis-cluster-client", &cluster[0].url())?;
    }
    for client in ["redis-renewal-thread", "fred-renewal-thread"] {
        run("installs_selected_provider", client, &server.url())?;
    }
    run("installs_nothing", "redis-unused", &server.url())?;

    // The other backends pass a provider to rustls, so they don't need a process-wide default.
    let postgres = PostgresOptions::new().tls().start()?;
    let root = postgres.certificate().ok_or("no certificate")?.display();
    let url = format!("{}?sslmode=verify-full&sslrootcert={root}", postgres.url());
    run("installs_nothing", "sql", &url)?;

    let mysql = MySqlOptions::new().tls().start()?;
    let root = mysql.certificate().ok_or("no certificate")?.display();
    let url = format!("{}?ssl-mode=verify_identity&ssl-ca={root}", mysql.url());
    run("installs_nothing", "sql", &url)?;

    let account = server.dir();
    fs::copy(certificate, account.join("ca.crt"))?;
    fs::write(account.join("token"), "token")?;
    run("installs_nothing", "kubernetes", &account.to_string_lossy())?;

    assert_eq!(failures, 0, "some scenarios failed");
    Ok(())
}

/// Uses `client` to make the process's first connection.
async fn connect(client: &str, target: &str) -> Result {
    match client {
        "redis" => lock(RedisNode::open(target)?).await?,
        "redis-client" => lock(RedisNode::new(Client::open(target)?)?).await?,
        "redis-cluster-client" => lock(RedisNode::new(ClusterClient::new([target])?)?).await?,
        "redis-pool" => {
            let pool = deadpool_redis::Config::from_url(target).create_pool(None)?;
            lock(RedisNode::new(pool)?).await?;
        }
        "redis-subscriber" => subscribe(target).await?,
        "redis-renewal-thread" => renew_while_blocked(RedisNode::open(target)?).await?,
        "redis-unused" => drop(RedisNode::open(target)?),
        "fred" => lock(FredNode::open(target)?).await?,
        "fred-renewal-thread" => renew_while_blocked(FredNode::open(target)?).await?,
        "sql" => lock_with(redlocks::open(target)?).await?,
        "kubernetes" => kubernetes_handshake(Path::new(target)).await?,
        _ => panic!("unknown client: {client}"),
    }
    Ok(())
}

/// Subscribes to `url`. Commands go to a plaintext server, so they can't install the provider.
async fn subscribe(url: &str) -> Result {
    let node = RedisNode::open(env::var("PLAINTEXT_URL")?)?
        .subscribe_with(Client::open(url)?)?
        .connect_timeout(TEST_TIMEOUT)
        .response_timeout(TEST_TIMEOUT);
    let request = SubscribeRequest::new(Resource::try_from("report")?, None);
    let _notifications = node.subscribe(&request).await?;
    Ok(())
}

/// Blocks the runtime until the renewal thread has renewed a lock on its own connection.
async fn renew_while_blocked(node: impl LockNode) -> Result {
    let redlock = Redlock::builder().node(node).build()?;
    let lock = redlock.lock("report").ttl(Duration::from_secs(20));
    let guard = lock.timeout(TEST_TIMEOUT).await?;
    let mut previous = guard.remaining();
    loop {
        guard.check()?;
        let remaining = guard.remaining();
        if remaining > previous {
            guard.release().await;
            return Ok(());
        }
        previous = remaining;
        thread::sleep(Duration::from_millis(50));
    }
}

/// Connects to a stub API server that disconnects after the TLS handshake.
async fn kubernetes_handshake(account: &Path) -> Result {
    let certificate = CertificateDer::from_pem_file(account.join("ca.crt"))?;
    let key = PrivateKeyDer::from_pem_file(account.join("key.pem"))?;
    let config = ServerConfig::builder_with_provider(crypto::aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)?;
    let mut connection = ServerConnection::new(Arc::new(config))?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = format!("https://{}", listener.local_addr()?);
    let (sender, handshake) = mpsc::channel();
    thread::spawn(move || {
        let accepted = listener.accept();
        sender.send(accepted.and_then(|(mut socket, _)| connection.complete_io(&mut socket)))
    });

    let store = KubernetesStore::new(&address, "shop", account)?;
    let node = RecordNode::new(store);
    let response = node.inspect(&Resource::try_from("report")?).await;
    response.expect_err("the stub never responds");
    handshake.recv_timeout(TEST_TIMEOUT)??;
    Ok(())
}
