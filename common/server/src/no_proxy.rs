//! The variable `NO_PROXY`, which lists the hosts and networks that are reached without a proxy.

use hyper::Uri;
use hyper_util::client::proxy::matcher::Matcher;

/// Whether `NO_PROXY`, or else `no_proxy`, covers the host of `url`.
#[must_use]
pub fn bypasses_proxy(url: &Uri) -> bool {
    let variable = |name| std::env::var(name).ok().filter(|list| !list.is_empty());
    let Some(list) = variable("NO_PROXY").or_else(|| variable("no_proxy")) else {
        return false;
    };

    // Only a matcher that has some proxy looks at its list.
    let matcher = Matcher::builder().all("http://proxy.invalid").no(list);
    matcher.build_lossy().intercept(url).is_none()
}
