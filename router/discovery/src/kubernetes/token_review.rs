//! Identifies a client's token through the Kubernetes TokenReview API.

use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use kube::Api;
use kube::api::PostParams;

use super::{AccessError, client};

/// The prefix of a service account's user name. `NAMESPACE:NAME` follows.
const SERVICE_ACCOUNT: &str = "system:serviceaccount:";

/// Needs the right to create `tokenreviews`, which the cluster role `system:auth-delegator` gives.
pub struct TokenReviewer(Api<TokenReview>);

impl TokenReviewer {
    pub async fn new() -> Result<Self, AccessError> {
        let (client, _) = client(None).await?;
        Ok(Self(Api::all(client)))
    }

    /// The service account that a token belongs to, as `NAMESPACE/NAME`. `None` if it is not valid,
    /// is not a service account's, or cannot be reviewed.
    pub async fn service_account(&self, token: String) -> Option<String> {
        let spec = TokenReviewSpec {
            token,
            ..Default::default()
        };
        let review = TokenReview {
            spec,
            ..Default::default()
        };
        let reviewed = self.0.create(&PostParams::default(), &review).await;
        let reviewed = reviewed.inspect_err(|error| {
            tracing::warn!(%error, "Kubernetes did not review a client's token");
        });
        let status = reviewed.ok()?.status?;
        let user = status.user.filter(|_| status.authenticated == Some(true))?;
        let account = user.username?.strip_prefix(SERVICE_ACCOUNT)?.to_owned();
        Some(account.replacen(':', "/", 1))
    }
}
