//! The token that the connections to one cluster share.

use std::sync::{Arc, Mutex, PoisonError};

use tonic::metadata::{Ascii, MetadataValue};

/// An authentication token, encoded as the value of a request's `token` metadata.
pub(crate) type AuthToken = MetadataValue<Ascii>;

/// The user and the token of the most recent login. Clones share them.
///
/// A learner refuses logins, but accepts the token that a voting member has issued.
#[derive(Clone, Default)]
pub struct LastLogin(Arc<Mutex<Option<(String, AuthToken)>>>);

impl LastLogin {
    pub(crate) fn record(&self, user: &str, token: AuthToken) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((user.to_owned(), token));
    }

    pub(crate) fn token_of(&self, user: &str) -> Option<AuthToken> {
        let login = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (name, token) = login.as_ref()?;
        if name == user { Some(token.clone()) } else { None }
    }
}
