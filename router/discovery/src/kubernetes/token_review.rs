//! Identifies a client's token through the Kubernetes TokenReview API.

use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use kube::Api;
use kube::api::PostParams;

use common_server::diagnosis::with_causes;

use super::{AccessError, client};

/// The prefix of a service account's user name. `NAMESPACE:NAME` follows.
const SERVICE_ACCOUNT: &str = "system:serviceaccount:";
/// The audience of tokens that are good for KVAtlas and for nothing else.
const AUDIENCE: &str = "kvatlas";

/// Needs the right to create `tokenreviews`, which the cluster role `system:auth-delegator` gives.
pub struct TokenReviewer(Api<TokenReview>);

impl TokenReviewer {
    pub async fn new() -> Result<Self, AccessError> {
        let (client, _) = client(None).await?;
        Ok(Self(Api::all(client)))
    }

    /// The service account that a token belongs to, as `NAMESPACE/NAME`. `None` if it is not a
    /// service account's, or is valid neither for the audience `kvatlas` nor for the API server.
    ///
    /// # Errors
    /// Why the token cannot be reviewed.
    pub async fn service_account(&self, token: String) -> Result<Option<String>, String> {
        for audience in [Some(AUDIENCE.to_owned()), None] {
            let spec = TokenReviewSpec {
                token: token.clone(),
                audiences: audience.clone().map(|audience| vec![audience]),
            };
            let review = TokenReview {
                spec,
                ..Default::default()
            };
            let reviewed = self.0.create(&PostParams::default(), &review).await;
            let status = reviewed.map_err(|error| with_causes(&error))?.status;
            let status = status.unwrap_or_default();
            // An authenticator that knows no audiences ignores the one that was asked for.
            let valid_for = status.audiences.unwrap_or_default();
            let is_meant = audience.is_none_or(|audience| valid_for.contains(&audience));
            if is_meant && status.authenticated == Some(true) {
                let name = status.user.and_then(|user| user.username);
                let account = name
                    .as_ref()
                    .and_then(|it| it.strip_prefix(SERVICE_ACCOUNT));
                return Ok(account.map(|account| account.replacen(':', "/", 1)));
            }
        }
        Ok(None)
    }
}
