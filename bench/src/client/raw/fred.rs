//! The raw loop's `fred` adapter.

use fred::{
    clients::Client,
    interfaces::{ClientLike, KeysInterface, LuaInterface},
    types::{
        Expiration, SetOptions,
        config::{Config, ConnectionConfig, TcpConfig},
    },
};

use super::{super::TTL, Library, RELEASE, Token, redis_rs::SCRIPT};
use crate::Failure;

/// Uses one `fred` client per server.
pub(in crate::client) struct Fred;

pub(in crate::client) struct FredCommand {
    resource: String,
    token: Token,
    is_release: bool,
}

impl Library for Fred {
    type Server = Client;
    type Command = FredCommand;

    async fn connect(url: &str) -> Result<Client, Failure> {
        let tcp = TcpConfig {
            nodelay: Some(true),
            ..TcpConfig::default()
        };
        let connection = ConnectionConfig {
            tcp,
            ..ConnectionConfig::default()
        };
        let client = Client::new(Config::from_url(url)?, None, Some(connection), None);
        client.init().await?;
        client.script_load::<String, _>(RELEASE).await?;
        Ok(client)
    }

    fn acquire(resource: &str, token: &Token) -> FredCommand {
        FredCommand {
            resource: resource.to_owned(),
            token: *token,
            is_release: false,
        }
    }

    fn release(resource: &str, token: &Token) -> FredCommand {
        FredCommand {
            is_release: true,
            ..Self::acquire(resource, token)
        }
    }

    async fn send(server: Client, command: &FredCommand) -> bool {
        let FredCommand {
            resource,
            token,
            is_release,
        } = command;
        let resource = resource.as_str();
        let token = &token[..];
        if *is_release {
            return server
                .evalsha(SCRIPT.get_hash(), resource, token)
                .await
                .unwrap_or(false);
        }
        let expiry = Some(Expiration::PX(TTL.as_millis() as i64));
        let set = server.set(resource, token, expiry, Some(SetOptions::NX), false);
        matches!(set.await, Ok(Some::<String>(_)))
    }
}
