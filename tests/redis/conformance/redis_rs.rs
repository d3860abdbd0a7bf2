//! `RedisNode` from a URL.

use crate::{kind::Kind, on_server::OnServer};

redlock_testkit::conformance_tests!(OnServer::of(Kind::RedisUrl));
