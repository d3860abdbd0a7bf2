use crate::{
    node::{Operation, Request},
    types::{ResourceSet, Token},
};

/// Identifies a lock in requests: its resources and its token.
#[derive(Debug)]
pub(crate) struct LockId {
    pub(crate) resources: ResourceSet,
    pub(crate) token: Token,
}

impl LockId {
    pub(crate) fn request(&self, operation: Operation) -> Request {
        Request::new(self.resources.clone(), self.token.clone(), operation)
    }
}
