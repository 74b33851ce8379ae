//! Single HTTP requests, each on a new connection.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ureq::Agent;
use ureq::http::Request;
use ureq::tls::TlsConfig;

const ANSWER_LIMIT: Duration = Duration::from_secs(60);

/// The body of the answer. Fails unless the status is 200.
pub async fn get(url: &str) -> Result<String> {
    let owned_url = url.to_owned();
    let answer = tokio::task::spawn_blocking(move || exchange("GET", &owned_url, None));

    let (status, body) = answer.await??;
    ensure!(status == 200, "{url} answers {status}: {body}");
    Ok(body)
}

/// Blocks until the answer is complete, and returns its status and body.
///
/// Like a Kubernetes probe, it sends no credentials and accepts any certificate.
pub(crate) fn exchange(method: &str, url: &str, json: Option<&str>) -> Result<(u16, String)> {
    #[expect(deprecated, reason = "see `common_server::tls::crypto_provider`")]
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(rustls::crypto::ring::default_provider().into())
        .disable_verification(true);
    let config = Agent::config_builder()
        .timeout_global(Some(ANSWER_LIMIT))
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(None)
        .tls_config(tls.build());
    let agent = config.build().new_agent();

    let request = Request::builder().method(method).uri(url);
    let answer = match json {
        Some(json) => agent.run(
            request
                .header("content-type", "application/json")
                .body(json)?,
        ),
        None => agent.run(request.body(())?),
    };
    let mut answer = answer.with_context(|| format!("{method} {url}"))?;

    let body = answer.body_mut().with_config().read_to_vec()?;
    Ok((
        answer.status().as_u16(),
        String::from_utf8_lossy(&body).into_owned(),
    ))
}
