//! The exceptions from the environment's HTTP proxy.

use hyper::Uri;
use hyper_util::client::proxy::matcher::Matcher;

/// Whether `no_proxy` or `NO_PROXY` covers the host of `url`.
#[must_use]
pub fn bypasses_proxy(url: &Uri) -> bool {
    let lists = ["no_proxy", "NO_PROXY"].map(|name| std::env::var(name).unwrap_or_default());
    let matcher = Matcher::builder().all("http://any").no(lists.join(","));
    matcher.build_lossy().intercept(url).is_none()
}
