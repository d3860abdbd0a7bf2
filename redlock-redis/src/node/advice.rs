//! Error messages whose remedy depends on how the node was created.

use crate::connection::Config;

/// A message that ends by naming a node setting. Client libraries drop URL parameters that they
/// don't know, so a parameter only helps if redlocks parsed the URL.
#[derive(Clone, Copy)]
pub(super) struct Advice {
    pub(super) for_url: &'static str,
    pub(super) for_client: &'static str,
}

impl Advice {
    pub(super) const fn text<C>(self, config: &Config<C>) -> &'static str {
        if config.is_from_url {
            self.for_url
        } else {
            self.for_client
        }
    }
}

/// Creates an [`Advice`] from the start of a message, a URL parameter and the equivalent method.
macro_rules! advice {
    ($message:literal, $parameter:literal, $method:literal) => {
        Advice {
            for_url: concat!($message, $parameter, " in the URL"),
            for_client: concat!($message, $method, " on the node"),
        }
    };
}

pub(super) use advice;
