//! A shared pointer that keeps builds short.

use std::{borrow::Borrow, ops::Deref, sync::Arc};

/// Like an [`Arc`], for values that consist of very many types, such as a Raft group.
///
/// To prove that a future is `Send`, rustc visits every type that the future can reach. It does not
/// remember the result between the methods of an `async_trait`. The trait object ends this search,
/// and costs one indirect call for each access.
pub struct Opaque<T>(Arc<dyn Borrow<T> + Send + Sync>);

impl<T> Opaque<T> {
    pub fn new(value: T) -> Self
    where
        T: Send + Sync + 'static,
    {
        Self(Arc::new(value))
    }
}

impl<T> Clone for Opaque<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Deref for Opaque<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}
