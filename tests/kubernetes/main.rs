//! Verifies Kubernetes-specific behavior against real and fake API servers. Tests that apply to
//! every backend are in `tests/backends`.
//!
//! | Module | Covers |
//! |---|---|
//! | `defaults` | Default settings during control plane incidents, in virtual time |
//! | `on_kubernetes` | TLS, RBAC and Leases on a real API server (run with `scripts/kubernetes`) |
//! | `responses` | Responses that a real server can't produce on demand |

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod defaults;
mod on_kubernetes;
mod responses;
