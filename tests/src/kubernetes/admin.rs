//! The requests of an administrator, through a `kubectl proxy` that logs in as one.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    thread,
    time::Instant,
};

use serde_json::{Value, json};

use crate::server::{
    ServerError,
    programs::{PAUSE, TIMEOUT},
};

/// The administrator of a [`Kubernetes`](super::Kubernetes). Its calls block.
#[derive(Debug)]
pub struct Admin {
    port: u16,
}

/// The objects on the book's page, in YAML: a ServiceAccount, a Role, a RoleBinding and a Deployment.
/// The last item has the lines that make the Deployment use the command.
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

    /// Sends a request whose body is YAML or JSON, and returns the response.
    pub fn send(&self, method: &str, path: &str, body: &str) -> Result<Value, ServerError> {
        let mut text = String::new();
        self.open(method, path, body)?.read_to_string(&mut text)?;
        serde_json::from_str(&text).map_err(|_| ServerError::Api(text))
    }

    /// The path of the Leases of a namespace.
    #[must_use]
    pub fn leases(namespace: &str) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases")
    }

    /// All Leases of a namespace.
    pub fn list(&self, namespace: &str) -> Result<Vec<Value>, ServerError> {
        let list = self.send("GET", &Self::leases(namespace), "")?;
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    }

    /// Creates a Lease with this metadata.
    pub fn create_lease(&self, namespace: &str, metadata: &Value) -> Result<Value, ServerError> {
        let lease = json!({ "metadata": metadata });
        self.send("POST", &Self::leases(namespace), &lease.to_string())
    }

    /// Every version of every Lease in a namespace since the version `start`, in their order.
    pub fn history(&self, namespace: &str, start: &str) -> Result<Vec<Value>, ServerError> {
        // A watch never ends, so a Lease of our own marks the present.
        let mark = self.create_lease(namespace, &json!({ "generateName": "mark-" }))?;
        let path = format!(
            "{}?watch=1&resourceVersion={start}",
            Self::leases(namespace)
        );
        let mut versions = Vec::new();
        for line in self.open("GET", &path, "")?.lines() {
            let line = line?;
            let mut event: Value =
                serde_json::from_str(&line).map_err(|_| ServerError::Api(line))?;
            if event["object"]["metadata"]["uid"] == mark["metadata"]["uid"] {
                return Ok(versions);
            }
            versions.push(event["object"].take());
        }
        Err(ServerError::Api("the watch has ended".to_owned()))
    }

    /// Creates a namespace with the book's objects. Its Role is bound to the account in the namespace
    /// `home`, which may be the same one.
    pub fn add_namespace(&self, name: &str, home: &str) -> Result<(), ServerError> {
        let namespace = json!({ "metadata": { "name": name } });
        self.send("POST", "/api/v1/namespaces", &namespace.to_string())?;
        let [account, role, binding, ..] = book_manifests()[..] else {
            return Err(ServerError::Api("the book lacks a manifest".to_owned()));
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

    /// Returns another token of the service account in this namespace.
    pub fn new_token(&self, namespace: &str) -> Result<String, ServerError> {
        let path = format!("{}/{ACCOUNT}/token", accounts(namespace));
        let answer = self.send("POST", &path, "{}")?;
        let token = answer["status"]["token"].as_str().unwrap_or_default();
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
            // Each such request costs the starting server a lot of time.
            thread::sleep(20 * PAUSE);
        }
        is_ready
    }

    /// A change of a Role takes effect a moment after it was stored.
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
                return Err(ServerError::Late("a change of a Role"));
            }
            thread::sleep(PAUSE);
        }
        Ok(())
    }

    /// Sends a request, and returns the body of a successful response. With HTTP/1.0, that body simply
    /// ends with the connection.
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

/// The service account in the book.
const ACCOUNT: &str = "scheduler";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces";
