//! Runs the conformance suite against a real Redis server for a `RedisNode` opened from a URL.

use super::on_server::OnServer;
use crate::connections::kind::Kind;

redlock_testkit::conformance_tests!(OnServer::from_kind(Kind::RedisUrl));
