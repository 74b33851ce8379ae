//! Identifies a client's token through the Kubernetes TokenReview API.

use common_server::access::service_account_of;
use futures::future::BoxFuture;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus};
use kube::Api;
use kube::api::PostParams;

use super::{AccessError, client};

/// The audience of tokens that are good for KVAtlas and for nothing else.
const AUDIENCE: &str = "kvatlas";

/// Needs the right to create `tokenreviews`, which the cluster role `system:auth-delegator` gives.
pub struct TokenReviewer(Api<TokenReview>);

impl TokenReviewer {
    pub fn new() -> BoxFuture<'static, Result<Self, AccessError>> {
        Box::pin(async move {
            let (client, _) = client(None).await?;
            Ok(Self(Api::all(client)))
        })
    }

    /// The service account that a token belongs to, as `NAMESPACE/NAME`. `None` if it is not a
    /// service account's, or is valid neither for the audience `kvatlas` nor for the API server.
    ///
    /// # Errors
    /// Why the token cannot be reviewed.
    pub fn service_account(&self, token: String) -> BoxFuture<'_, Result<Option<String>, String>> {
        Box::pin(async move {
            for audience in [Some(AUDIENCE.to_owned()), None] {
                let status = self.review(token.clone(), audience.clone()).await?;

                // An authenticator that knows no audiences ignores the one that was asked for.
                let valid_for = status.audiences.unwrap_or_default();
                let is_meant = audience.is_none_or(|audience| valid_for.contains(&audience));
                if is_meant && status.authenticated == Some(true) {
                    let user_name = status.user.and_then(|user| user.username);
                    return Ok(user_name.as_deref().and_then(service_account_of));
                }
            }
            Ok(None)
        })
    }

    async fn review(
        &self,
        token: String,
        audience: Option<String>,
    ) -> Result<TokenReviewStatus, String> {
        let review = TokenReview {
            spec: TokenReviewSpec {
                token,
                audiences: audience.map(|audience| vec![audience]),
            },
            ..TokenReview::default()
        };
        match self.0.create(&PostParams::default(), &review).await {
            Ok(reviewed) => Ok(reviewed.status.unwrap_or_default()),
            Err(error) => Err(super::errors::describe(&error)),
        }
    }
}
