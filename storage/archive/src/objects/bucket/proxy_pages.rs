//! Rejects the web pages that a proxy serves with status 200 while the store behind it is down.
//!
//! **Rule (evidence).** `object_store` would parse such a page as an empty listing, or take it for a deletion's
//! confirmation.

use futures_util::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};

/// Creates `object_store`'s usual HTTP clients, with that check.
#[derive(Debug)]
pub(super) struct CheckingConnector;

impl HttpConnector for CheckingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(CheckingClient(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct CheckingClient(HttpClient);

impl HttpService for CheckingClient {
    fn call<'a, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'b, Result<HttpResponse, HttpError>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            let response = self.0.execute(request).await?;
            if is_proxy_page(&response) {
                let problem =
                    "the response is a web page, which does not come from the object store";
                return Err(HttpError::new_boxed(HttpErrorKind::Decode, problem.into()));
            }
            Ok(response)
        })
    }
}

/// An object may have the type of a web page too, and some stores give every response that type. But a store also
/// sends S3's own headers, such as a request id.
fn is_proxy_page(response: &HttpResponse) -> bool {
    let headers = response.headers();
    let content_type = headers.get("content-type").map(|it| it.as_bytes().to_ascii_lowercase());
    response.status().is_success()
        && content_type.is_some_and(|it| it.starts_with(b"text/html"))
        && headers.get("content-length").is_none_or(|it| it != "0")
        && !headers.keys().any(|name| name.as_str().starts_with("x-amz"))
}
