//! An S3 access key that changes while its buckets stay open, so that long work outlasts temporary credentials.

use std::future::ready;
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::future::BoxFuture;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;

/// Clones share the key. The default has none, and leaves the choice to the variables.
#[derive(Clone, Default)]
pub struct RenewableKey(Arc<Mutex<Option<Arc<AwsCredential>>>>);

impl RenewableKey {
    /// Takes the key in these `AWS_*` variables, if they have one. It signs all later requests.
    pub fn renew(&self, variables: &[(String, String)]) {
        let get = |name: &str| {
            variables.iter().rfind(|it| it.0 == name && !it.1.is_empty()).map(|it| it.1.clone())
        };
        if let Some((key_id, secret_key)) =
            get("AWS_ACCESS_KEY_ID").zip(get("AWS_SECRET_ACCESS_KEY"))
        {
            let key = AwsCredential {
                key_id,
                secret_key,
                token: get("AWS_SESSION_TOKEN").or_else(|| get("AWS_TOKEN")),
            };
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(key));
        }
    }

    pub(super) fn current(&self) -> Option<Arc<AwsCredential>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl std::fmt::Debug for RenewableKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RenewableKey")
    }
}

impl CredentialProvider for RenewableKey {
    type Credential = AwsCredential;

    fn get_credential<'a, 'b>(&'a self) -> BoxFuture<'b, object_store::Result<Arc<AwsCredential>>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(ready(Ok(self.current().expect("a bucket uses it only once it has a key"))))
    }
}
