//! Verifies that new connections pick up renewed certificates and passwords, and survive unusable
//! files, against a real PostgreSQL server.

use std::{
    env,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{self, Command},
};

use redlock_testkit::NodeExt;
use redlocks::{
    node::LockNode,
    postgres::{PostgresConfig, PostgresNode},
};
use redlocks_tests::postgres::{Postgres, PostgresOptions};

use crate::support::{open, resource, wait_until};

const STALE_ROOT: &str = "stale_root_certificate";
const STALE_CLIENT: &str = "stale_client_certificate";

#[tokio::test]
async fn new_connections_use_renewed_tls_client_certificate() {
    let site = Site::start();
    let node = site.open_with_certificates();
    node.inspect(&resource("r")).await.unwrap();

    site.install_client("new");
    site.accept_client("new");
    assert_connects(&node, &[]).await;
    // The node's own connections, for notifications and for requests, recover too.
    let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                     WHERE usename = 'client'";
    site.server.sql(terminate).unwrap();
    let subscribes = async || node.subscribe_to(&resource("r"), None).await.is_ok();
    wait_until("the node subscribes", subscribes).await;
}

#[tokio::test]
async fn new_connections_trust_only_replaced_tls_root() {
    let site = Site::start();
    let node = site.open_with_certificates();
    assert_connects(&node, &[]).await;

    site.install("new-server.crt", "root.crt");
    assert_distrusts_server(&node).await;
    site.serve("new");
    assert_connects(&node, &[]).await;
}

#[tokio::test]
async fn unusable_tls_files_fall_back_to_last_good_ones() {
    let site = Site::start();
    let node = site.open_with_certificates();
    site.install_client("new");
    site.install("new-server.crt", "root.crt");
    site.accept_client("new");
    site.serve("new");
    assert_connects(&node, &[]).await;

    for (name, warning) in [
        ("root.crt", STALE_ROOT),
        ("postgresql.crt", STALE_CLIENT),
        ("postgresql.key", STALE_CLIENT),
    ] {
        let path = site.files.join(name);
        let good = fs::read(&path).unwrap();
        for damaged in [b"damaged", &good[..good.len() / 2], &[]] {
            fs::write(&path, damaged).unwrap();
            assert_connects(&node, &[warning]).await;
        }
        fs::remove_file(&path).unwrap();
        assert_connects(&node, &[warning]).await;
        // Opening a FIFO would block until there is a writer.
        run(Command::new("mkfifo").arg(&path));
        assert_connects(&node, &[warning]).await;
        fs::remove_file(&path).unwrap();
        fs::write(&path, good).unwrap();
        assert_connects(&node, &[]).await;
    }
    site.install("old-client.key", "postgresql.key");
    assert_connects(&node, &[STALE_CLIENT]).await;
}

#[tokio::test]
async fn tls_root_is_replaced_while_client_key_is_mismatched() {
    let site = Site::start();
    let node = site.open_with_certificates();
    site.install("new-client.crt", "postgresql.crt");

    site.install("new-server.crt", "root.crt");
    assert_distrusts_server(&node).await;
    site.serve("new");
    assert_connects(&node, &[STALE_CLIENT]).await;
    assert_warns(&node, STALE_CLIENT, "the client key cannot be used");
}

#[tokio::test]
async fn tls_client_certificate_is_renewed_while_root_is_missing() {
    let site = Site::start();
    let node = site.open_with_certificates();
    fs::remove_file(site.files.join("root.crt")).unwrap();

    site.install_client("new");
    site.accept_client("new");
    assert_connects(&node, &[STALE_ROOT]).await;

    // Neither problem hides the other.
    fs::remove_file(site.files.join("postgresql.key")).unwrap();
    assert_connects(&node, &[STALE_ROOT, STALE_CLIENT]).await;
    assert_warns(&node, STALE_ROOT, "root.crt cannot be read");
    assert_warns(&node, STALE_CLIENT, "postgresql.key cannot be read");
}

#[tokio::test]
async fn new_connections_use_last_good_password_from_password_file() {
    let site = Site::start();
    let path = site.files.join("pgpass");
    write_password(&path, "old");
    let node = open(&site.url("app", &format!("passfile={}", path.display())));
    assert_connects(&node, &[]).await;

    site.server.sql("ALTER ROLE app PASSWORD 'new'").unwrap();
    write_password(&path, "new");
    assert_connects(&node, &[]).await;

    for damaged in ["", "*:*:*:ap", "*:*:*:app:"] {
        fs::write(&path, damaged).unwrap();
        assert_connects(&node, &["stale_password"]).await;
    }
    write_password(&path, "ignored");
    fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
    assert_connects(&node, &["stale_password"]).await;
    fs::remove_file(&path).unwrap();
    assert_connects(&node, &["stale_password"]).await;
    write_password(&path, "new");
    assert_connects(&node, &[]).await;
}

#[tokio::test]
async fn default_tls_and_password_files_may_change_and_vanish() {
    let Some(home) = own_home("default_tls_and_password_files_may_change_and_vanish") else {
        return;
    };
    let site = Site::start_in(&home);
    site.install_client("old");
    site.install("old-server.crt", "root.crt");
    let [client, app] = ["client", "app"].map(|role| open(&site.url(role, "sslmode=require")));
    assert_connects(&client, &[]).await;
    app.missing_objects().await.unwrap_err();

    write_password(&home.join(".pgpass"), "old");
    assert_connects(&app, &[]).await;

    // A revocation list prevents creating a node, but must not block a running node's renewal.
    fs::write(site.files.join("root.crl"), "").unwrap();
    site.install_client("new");
    site.install("new-server.crt", "root.crt");
    site.accept_client("new");
    site.serve("new");
    assert_connects(&client, &[]).await;
    let error = PostgresConfig::new(site.url("client", "sslmode=require")).unwrap_err();
    assert!(error.to_string().contains("root.crl"), "{error}");

    // Without a root certificate, `require` would accept any server.
    fs::remove_file(site.files.join("root.crt")).unwrap();
    assert_connects(&client, &[STALE_ROOT]).await;
    site.serve("old");
    assert_distrusts_server(&client).await;
}

#[tokio::test]
async fn default_tls_root_that_appears_later_does_not_turn_off_encryption() {
    let name = "default_tls_root_that_appears_later_does_not_turn_off_encryption";
    let Some(home) = own_home(name) else {
        return;
    };
    let site = Site::start_in(&home);
    let node = open(&site.url("app:old", "sslmode=prefer"));
    assert_connects(&node, &[]).await;

    // The server rejects plaintext, so a fallback would fail to connect.
    site.install("new-server.crt", "root.crt");
    assert_connects(&node, &[]).await;
}

/// Opens a new connection, and asserts which warnings the node then reports.
async fn assert_connects(node: &PostgresNode, warnings: &[&str]) {
    node.missing_objects().await.unwrap();
    let info = node.info();
    let kinds = info.risks().map(|(kind, _)| kind);
    let kinds: Vec<_> = kinds.filter(|kind| kind.starts_with("stale")).collect();
    assert_eq!(kinds, warnings);
}

fn assert_warns(node: &PostgresNode, warning: &str, reason: &str) {
    let info = node.info();
    let (_, text) = info.risks().find(|(kind, _)| *kind == warning).unwrap();
    assert!(text.contains(reason), "{text}");
}

async fn assert_distrusts_server(node: &PostgresNode) {
    let error = node.missing_objects().await.unwrap_err().to_string();
    assert!(error.contains("invalid peer certificate"), "{error}");
}

/// A server whose `client` role needs a certificate and whose `app` role needs a password, along
/// with an old and a new certificate for each side.
struct Site {
    server: Postgres,
    /// The directory that the node reads its files from.
    files: PathBuf,
}

impl Site {
    fn start() -> Self {
        let server = PostgresOptions::new().tls().start().unwrap();
        let script = r"
            for age in old new; do for side in client server; do
                openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 \
                    -subj /O=$age/CN=$side -addext subjectAltName=IP:127.0.0.1 \
                    -addext basicConstraints=critical,CA:FALSE \
                    -keyout $age-$side.key -out $age-$side.crt
            done; done
            chown --reference=data *.key *.crt";
        let files = server.dir().to_owned();
        run(Command::new("sh").args(["-ec", script]).current_dir(&files));
        let roles = "CREATE ROLE client LOGIN SUPERUSER; \
                     CREATE ROLE app LOGIN SUPERUSER PASSWORD 'old'";
        server.sql(roles).unwrap();
        let rules = "local all all trust\nhostssl all client all cert\n\
                     hostssl all app all scram-sha-256\n";
        fs::write(server.sql("SHOW hba_file").unwrap(), rules).unwrap();
        let site = Self { server, files };
        site.accept_client("old");
        site.serve("old");
        site
    }

    /// Starts a site whose files go in the default directory under `home`.
    fn start_in(home: &Path) -> Self {
        let mut site = Self::start();
        site.files = home.join(".postgresql");
        fs::create_dir_all(&site.files).unwrap();
        site
    }

    fn url(&self, role: &str, query: &str) -> String {
        let port = self.server.port();
        format!("postgres://{role}@127.0.0.1:{port}/postgres?{query}")
    }

    /// Installs the old certificates and creates a node whose URL names their files.
    fn open_with_certificates(&self) -> PostgresNode {
        self.install_client("old");
        self.install("old-server.crt", "root.crt");
        let dir = self.files.display();
        let query = format!(
            "sslmode=verify-full&sslrootcert={dir}/root.crt&sslcert={dir}/postgresql.crt\
             &sslkey={dir}/postgresql.key"
        );
        open(&self.url("client", &query))
    }

    fn install(&self, source: &str, target: &str) {
        fs::copy(self.server.dir().join(source), self.files.join(target)).unwrap();
    }

    fn install_client(&self, age: &str) {
        self.install(&format!("{age}-client.crt"), "postgresql.crt");
        self.install(&format!("{age}-client.key"), "postgresql.key");
    }

    /// Makes the server reject every other client certificate, as if it had expired.
    fn accept_client(&self, age: &str) {
        let file = format!("../{age}-client.crt");
        self.server.set("ssl_ca_file", &file).unwrap();
    }

    /// Switches the server's own certificate.
    fn serve(&self, age: &str) {
        for (setting, extension) in [("ssl_key_file", "key"), ("ssl_cert_file", "crt")] {
            let file = format!("../{age}-server.{extension}");
            self.server.set(setting, &file).unwrap();
        }
    }
}

fn write_password(path: &Path, password: &str) {
    fs::write(path, format!("*:*:*:app:{password}\n")).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
}

/// Reruns a test in a child process that has its own home directory. Returns that directory in the
/// child, and `None` in the parent once the child has passed.
fn own_home(test: &str) -> Option<PathBuf> {
    const VARIABLE: &str = "REDLOCKS_TEST_HOME";
    if let Some(home) = env::var_os(VARIABLE) {
        return Some(home.into());
    }
    let home = env::temp_dir().join(format!("redlocks-home-{}-{test}", process::id()));
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--exact", &format!("credentials::{test}")]);
    let output = child.env("HOME", &home).env(VARIABLE, &home).output();
    let removed = fs::remove_dir_all(&home);
    let stdout = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(stdout.contains("ok. 1 passed"), "{stdout}");
    removed.unwrap();
    None
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
