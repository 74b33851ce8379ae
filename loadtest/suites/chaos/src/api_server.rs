//! A stand-in for the Kubernetes API server, which reviews the scheduler's token.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::Result;
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use loadtest_engines::Proxy;
use loadtest_testbed::{Server, loopback};
use serde_json::{Value, json};
use simulator::unix_time;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::links::{Links, NetworkParty};

const USER: &str = "system:serviceaccount:default:scheduler";
const ROLES_TOKEN: &str = "the-token-of-the-ingestors-and-scorers";
const AUDIENCE: &str = "kvatlas";

/// Longer than any series of runs.
const TOKEN_LIFETIME_SECONDS: u64 = 30 * 24 * 3600;

/// Has the form of a projected service account token.
pub(crate) static TOKEN: LazyLock<String> = LazyLock::new(|| {
    let expiry = unix_time().as_secs() + TOKEN_LIFETIME_SECONDS;
    let header = json!({"alg": "RS256"});
    let claims = json!({"sub": USER, "aud": [AUDIENCE], "exp": expiry});

    [
        header.to_string(),
        claims.to_string(),
        "unsigned".to_owned(),
    ]
    .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part))
    .join(".")
});

/// Serves until it is dropped. Its faults are those of the links to [`NetworkParty::ApiServer`].
pub(crate) struct ApiServer {
    kubeconfig: PathBuf,
    clients: PathBuf,
    /// The file with the token by which the roles call the scorers. It needs no review.
    pub(crate) roles_token: PathBuf,
    _proxy: Proxy,
    _serving: JoinSet<std::io::Result<()>>,
}

impl ApiServer {
    pub(crate) async fn start(folder: &Path, links: &Links) -> Result<Self> {
        let listener = TcpListener::bind(loopback(0)).await?;
        let port = listener.local_addr()?.port();
        let proxy = links.proxy(port, NetworkParty::ApiServer).await?;
        let routes =
            Router::new().route("/apis/authentication.k8s.io/v1/tokenreviews", post(review));

        let url = format!("http://{}", proxy.address());
        let config = json!({
            "current-context": "chaos",
            "contexts": [{"name": "chaos", "context": {"cluster": "chaos", "user": "scorer"}}],
            "clusters": [{"name": "chaos", "cluster": {"server": url}}],
            "users": [{"name": "scorer", "user": {}}],
        });
        let kubeconfig = folder.join("kubeconfig");
        fs::write(&kubeconfig, config.to_string())?;

        let clients = folder.join("clients");
        let list = format!(
            "write service-account default/scheduler\nadminister token roles {ROLES_TOKEN}\n"
        );
        fs::write(&clients, list)?;
        let roles_token = folder.join("token");
        fs::write(&roles_token, ROLES_TOKEN)?;

        Ok(Self {
            kubeconfig,
            clients,
            roles_token,
            _proxy: proxy,
            _serving: JoinSet::from_iter([axum::serve(listener, routes).into_future()]),
        })
    }

    /// Makes the scheduler's service account and the other roles the scorer's only clients.
    pub(crate) fn protect(&self, scorer: &mut Server) {
        scorer.set(json!({"access": {"clients": self.clients}}));
        scorer.variable("KUBECONFIG", self.kubeconfig.display());

        // The Kubernetes client would use the machine's proxy even for loopback.
        scorer
            .variable("HTTPS_PROXY", "")
            .variable("https_proxy", "");
    }
}

async fn review(Json(mut review): Json<Value>) -> (StatusCode, Json<Value>) {
    review["status"] = if review["spec"]["token"] == *TOKEN {
        json!({"authenticated": true, "audiences": [AUDIENCE], "user": {"username": USER}})
    } else {
        json!({"authenticated": false})
    };
    (StatusCode::CREATED, Json(review))
}
