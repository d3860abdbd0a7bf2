//! `FredNode` from a URL.

use super::on_server::OnServer;
use crate::connections::kind::Kind;

redlock_testkit::conformance_tests!(OnServer::of(Kind::FredUrl));
