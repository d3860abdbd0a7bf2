//! Tests that concern only Kubernetes. Those that run on each store are in `tests/stores`.
//!
//! | module | subject |
//! |---|---|
//! | `defaults` | the default settings during incidents of a control plane, in virtual time |
//! | `on_kubernetes` | a real API server, with TLS and a service account: `scripts/kubernetes` runs these |
//! | `responses` | responses that a real server does not send on demand |

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

mod defaults;
mod on_kubernetes;
mod responses;
