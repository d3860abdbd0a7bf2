//! Opens a connection, without waiting for TCP to retransmit to an address that has vanished.

use std::time::Duration;

use futures::{StreamExt, future::select, stream::FuturesUnordered};
use tokio::{
    net::{TcpStream, lookup_host},
    time::timeout,
};

use super::config::Config;
use crate::adapter::{ClientError, Connection, Opened, ServerAddress};

/// Connects. Until the server responds, another attempt joins in after each `redial` interval.
///
/// Extra TLS handshakes would swamp a server that is merely slow, so those attempts are bare TCP
/// connections, and lead to at most one more handshake.
pub(super) async fn dial<C: Connection>(
    config: &Config<C>,
    redial: Option<Duration>,
) -> Result<Opened<C>, ClientError> {
    let connect = || config.connector.connect(config.connect_timeout);
    let Some(interval) = redial else {
        return connect().await;
    };
    if config.connector.is_plaintext() {
        return repeat_until_done(interval, connect).await;
    }
    let Some(ServerAddress::Host { host, port, .. }) = config.connector.address() else {
        return connect().await;
    };
    let was_silent = async {
        let mut probes = 0;
        let start = || {
            probes += 1;
            probe(&host, port)
        };
        repeat_until_done(interval, start).await;
        probes > 1
    };
    // Don't wait for the probe, because the client library may reach the server in another way.
    let mut first = connect();
    tokio::select! {
        biased;
        result = &mut first => result,
        true = was_silent => select(first, connect()).await.factor_first().0,
    }
}

/// Starts another attempt after each `interval`, and returns the output of the first to complete.
async fn repeat_until_done<F: Future>(
    interval: Duration,
    mut start: impl FnMut() -> F,
) -> F::Output {
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.push(start());
        if let Ok(Some(output)) = timeout(interval, attempts.next()).await {
            return output;
        }
    }
}

/// Completes once one of the host's addresses has accepted a connection, or all have refused.
async fn probe(host: &str, port: u16) {
    let addresses = lookup_host((host, port)).await.into_iter().flatten();
    let mut attempts: FuturesUnordered<_> = addresses.map(TcpStream::connect).collect();
    while let Some(Err(_)) = attempts.next().await {}
}
