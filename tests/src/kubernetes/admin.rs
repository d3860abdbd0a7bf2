//! Sends administrative requests through a privileged `kubectl proxy`.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    thread,
    time::Instant,
};

use serde_json::{Value, json};

use crate::server::{
    ServerError,
    programs::{POLL_INTERVAL, TIMEOUT},
};

/// A blocking admin client for a [`Kubernetes`](super::Kubernetes) server.
#[derive(Debug)]
pub struct Admin {
    port: u16,
}

/// Returns the YAML manifests from the book: a ServiceAccount, a Role, a RoleBinding and a
/// Deployment, followed by the snippet that makes the Deployment use the CLI, and a CronJob.
#[must_use]
pub fn book_manifests() -> Vec<&'static str> {
    let blocks = include_str!("../../../docs/kubernetes.md").split("```yaml\n");
    let blocks = blocks.skip(1).filter_map(|rest| rest.split("```").next());
    blocks.flat_map(|block| block.split("---\n")).collect()
}

impl Admin {
    pub(super) const fn at(port: u16) -> Self {
        Self { port }
    }

    /// Sends a request with a YAML or JSON body and returns the response.
    pub fn send(&self, method: &str, path: &str, body: &str) -> Result<Value, ServerError> {
        let mut text = String::new();
        self.open(method, path, body)?.read_to_string(&mut text)?;
        serde_json::from_str(&text).map_err(|_| ServerError::Api(text))
    }

    /// Returns the API path for the Leases in `namespace`.
    #[must_use]
    pub fn leases(namespace: &str) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases")
    }

    /// Lists the Leases in `namespace`.
    pub fn list(&self, namespace: &str) -> Result<Vec<Value>, ServerError> {
        let list = self.send("GET", &Self::leases(namespace), "")?;
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    }

    /// Creates a Lease with this metadata.
    pub fn create_lease(&self, namespace: &str, metadata: &Value) -> Result<Value, ServerError> {
        let lease = json!({ "metadata": metadata });
        self.send("POST", &Self::leases(namespace), &lease.to_string())
    }

    /// Returns every revision of every Lease in `namespace` since resource version `start`, in
    /// order.
    pub fn history(&self, namespace: &str, start: &str) -> Result<Vec<Value>, ServerError> {
        // A watch streams forever, so create a marker Lease to tell when we've caught up.
        let marker = self.create_lease(namespace, &json!({ "generateName": "mark-" }))?;
        let path = format!(
            "{}?watch=1&resourceVersion={start}",
            Self::leases(namespace)
        );
        let mut versions = Vec::new();
        for line in self.open("GET", &path, "")?.lines() {
            let line = line?;
            let mut event: Value =
                serde_json::from_str(&line).map_err(|_| ServerError::Api(line))?;
            if event["object"]["metadata"]["uid"] == marker["metadata"]["uid"] {
                return Ok(versions);
            }
            versions.push(event["object"].take());
        }
        Err(ServerError::Api("the watch closed early".to_owned()))
    }

    /// Creates a namespace from the book's manifests and binds its Role to the service account in
    /// `home`, which may be the same namespace.
    pub fn add_namespace(&self, name: &str, home: &str) -> Result<(), ServerError> {
        let namespace = json!({ "metadata": { "name": name } });
        self.send("POST", "/api/v1/namespaces", &namespace.to_string())?;
        let [account, role, binding, ..] = book_manifests()[..] else {
            return Err(ServerError::Api(
                "a manifest is missing from the book".to_owned(),
            ));
        };
        let mut binding = binding.to_owned();
        if name == home {
            self.send("POST", &accounts(name), account)?;
        } else {
            binding += &format!("    namespace: {home}\n");
        }
        self.send("POST", &format!("{RBAC}/{name}/roles"), role)?;
        self.send("POST", &format!("{RBAC}/{name}/rolebindings"), &binding)?;
        self.wait_for_permission(home, name, "get", true)
    }

    /// Issues a new token for the service account in `namespace`.
    pub fn new_token(&self, namespace: &str) -> Result<String, ServerError> {
        let path = format!("{}/{ACCOUNT}/token", accounts(namespace));
        let response = self.send("POST", &path, "{}")?;
        let token = response["status"]["token"].as_str().unwrap_or_default();
        Ok(token.to_owned())
    }

    pub(super) fn allow_only(&self, namespace: &str, verbs: &[&str]) -> Result<(), ServerError> {
        let path = format!("{RBAC}/{namespace}/roles/redlocks");
        let mut role = self.send("GET", &path, "")?;
        role["rules"][0]["verbs"] = json!(verbs);
        self.send("PUT", &path, &role.to_string())?;
        for verb in ["get", "create", "update", "list", "delete"] {
            self.wait_for_permission(namespace, namespace, verb, verbs.contains(&verb))?;
        }
        Ok(())
    }

    pub(super) fn is_ready(&self) -> bool {
        let is_ready = self.open("GET", "/readyz", "").is_ok();
        if !is_ready {
            // Back off, since readiness probes are expensive for a server that is still starting.
            thread::sleep(20 * POLL_INTERVAL);
        }
        is_ready
    }

    /// Waits for a Role change to take effect, which happens shortly after it's stored.
    fn wait_for_permission(
        &self,
        home: &str,
        namespace: &str,
        verb: &str,
        expected: bool,
    ) -> Result<(), ServerError> {
        let review = json!({ "spec": {
            "user": format!("system:serviceaccount:{home}:{ACCOUNT}"),
            "resourceAttributes": {
                "group": "coordination.k8s.io", "resource": "leases",
                "namespace": namespace, "verb": verb,
            },
        } });
        let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        let start = Instant::now();
        while self.send("POST", path, &review.to_string())?["status"]["allowed"] != expected {
            if start.elapsed() > TIMEOUT {
                return Err(ServerError::TimedOut("a Role change"));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Sends a request and returns the response body on success. Using HTTP/1.0 means that the body
    /// can simply be read to EOF.
    fn open(&self, method: &str, path: &str, body: &str) -> Result<impl BufRead, ServerError> {
        let mut socket = TcpStream::connect(("127.0.0.1", self.port))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/yaml\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        socket.write_all(request.as_bytes())?;
        let mut response = BufReader::new(socket);
        let mut head = String::new();
        while response.read_line(&mut head)? > "\r\n".len() {}
        if !head.starts_with("HTTP/1.0 2") {
            response.read_to_string(&mut head)?;
            return Err(ServerError::Api(head));
        }
        Ok(response)
    }
}

fn accounts(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/serviceaccounts")
}

/// The service account name used in the book.
const ACCOUNT: &str = "scheduler";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces";
