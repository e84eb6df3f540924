//! Adapts object_store's requests to the services that issue storage credentials.
//!
//! Their errors are marked, because a 404 or a 403 from them says nothing about an object. Their
//! tokens are trimmed, because object_store sends a token file with its final newline.

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use http::header::{AUTHORIZATION, HeaderValue};
use object_store::CredentialProvider;
use object_store::client::HttpRequest;
use url::form_urlencoded;

use crate::error::IdentityFailure;
use crate::files::read_bounded_text_file;

/// The variable that names the token of a container's credential service.
pub(super) const CONTAINER_TOKEN_VARIABLE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";
/// The file that object_store gets instead, because it cannot build a header with a newline.
/// [`prepare_token`] fills the resulting empty header.
pub(super) const EMPTY_TOKEN_FILE: &str = "/dev/null";
const MAX_TOKEN_BYTES: u64 = 64 << 10;

type Provider<C> = Arc<dyn CredentialProvider<Credential = C>>;

#[derive(Debug)]
struct MarkingProvider<C>(Provider<C>);

#[async_trait]
impl<C: std::fmt::Debug> CredentialProvider for MarkingProvider<C> {
    type Credential = C;

    async fn get_credential(&self) -> object_store::Result<Arc<C>> {
        self.0.get_credential().await.map_err(|error| object_store::Error::Generic {
            store: "etcdr",
            source: Box::new(IdentityFailure(error)),
        })
    }
}

/// Returns a provider whose errors are each an [`IdentityFailure`].
pub(super) fn with_marked_errors<C: std::fmt::Debug + 'static>(inner: &Provider<C>) -> Provider<C> {
    Arc::new(MarkingProvider(Arc::clone(inner)))
}

/// Gives a request for credentials its token without surrounding whitespace. Other requests are not
/// changed.
pub(super) fn prepare_token(
    request: &mut HttpRequest,
    container_token_file: Option<&Path>,
) -> Result<(), String> {
    if let Some(path) = container_token_file
        && let Some(header) = request.headers_mut().get_mut(AUTHORIZATION)
        && header.is_empty()
    {
        let token = read_bounded_text_file(path, MAX_TOKEN_BYTES).map_err(|it| it.to_string())?;
        *header = HeaderValue::from_str(token.trim())
            .map_err(|_| format!("{} must have a single line", path.display()))?;
        header.set_sensitive(true);
    } else if let Some(query) = request.uri().query()
        && query.starts_with("Action=AssumeRoleWithWebIdentity&")
    {
        let uri = request.uri().to_string().replace(query, &trim_form_values(query.as_bytes()));
        *request.uri_mut() = uri.parse().map_err(|_| "the token is too long")?;
    } else if request.uri().path().ends_with("/oauth2/v2.0/token")
        && let Some(form) = request.body().as_bytes()
    {
        *request.body_mut() = trim_form_values(form).into();
    }
    Ok(())
}

fn trim_form_values(form: &[u8]) -> String {
    let mut trimmed = form_urlencoded::Serializer::new(String::new());
    for (name, value) in form_urlencoded::parse(form) {
        trimmed.append_pair(&name, value.trim());
    }
    trimmed.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// object_store reaches STS only over TLS, so the tests with a server do not cover it.
    #[test]
    fn only_the_query_of_a_request_to_sts_is_trimmed() {
        let sts = "https://sts.test/?Action=AssumeRoleWithWebIdentity&WebIdentityToken=a.b";
        let listing = "https://s3.test/bucket?list-type=2&prefix=a%0A";
        for (uri, expected) in [(format!("{sts}%0D%0A"), sts), (listing.to_owned(), listing)] {
            let mut request = http::Request::post(uri).body(String::new().into()).unwrap();
            prepare_token(&mut request, None).unwrap();
            assert_eq!(request.uri(), expected);
        }
    }
}
