//! The dashboard, served on the HTTP port of every role. Its scripts query the JSON routes of the same
//! port, and hide the parts that need a scorer while there is none.

mod answers;
mod api;

use std::sync::Arc;

use axum::Router;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::IntoResponse;
use axum::routing::get;
use common_live::LiveViewMember;
use futures::future::join;
use ipnet::IpNet;
use router_admin::drain_routes;
use tokio_util::sync::CancellationToken;

pub use self::answers::{
    AnswerScope, FindingsAnswer, IndexSummary, ListedProcess, ModelNameAndCommit, PeerSummary,
};
use crate::overview::Overview;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

macro_rules! script {
    ($name:literal) => {
        (
            concat!("/", $name),
            SCRIPT,
            include_str!(concat!("dashboard/", $name)),
        )
    };
}

/// Path, content type and content of each file. The files are public, because they contain no data.
const FILES: &[(&str, &str, &str)] = &[
    ("/", HTML, include_str!("dashboard/page.html")),
    ("/page.css", CSS, include_str!("dashboard/page.css")),
    script!("page.js"),
    script!("table.js"),
    script!("draw.js"),
    script!("trouble.js"),
    script!("overview.js"),
    script!("panels.js"),
    script!("index.js"),
    script!("comparison.js"),
    script!("processes.js"),
    script!("savings.js"),
    script!("engine.js"),
    script!("requests.js"),
];

/// The content security policy. It forbids loading from other origins. It also forbids parsing
/// strings as markup, because names and models are untrusted input from engines and clients.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

pub struct DashboardSettings {
    /// Without the page, only the JSON routes are served.
    pub serves_page: bool,
    /// `epp.operator_networks`.
    pub operators: Vec<IpNet>,
    /// This process's host name.
    pub host: String,
}

/// The routes for operators, and the page. Records the overview's history until `stop`.
pub fn dashboard_routes(
    overview: &Arc<Overview>,
    settings: DashboardSettings,
    stop: CancellationToken,
) -> Router {
    let recording = join(
        Arc::clone(overview).record_history(),
        Arc::clone(overview).record_counters(),
    );
    tokio::spawn(stop.run_until_cancelled_owned(recording));

    let mut router = api::routes(Arc::clone(overview));
    if let Some(member) = member_for_drains(overview, settings.host) {
        let pools = Arc::clone(overview);
        router = drain_routes(member, settings.operators, pools).merge(router);
    }

    if settings.serves_page {
        for &(path, content_type, content) in FILES {
            router = router.route(
                path,
                get(move || async move { file(content_type, content) }),
            );
        }
    }
    router
}

/// How a process without a picker reaches the store's drains: through its own scorer and those that it knows,
/// because pickers may not have found its own. A picker has routes of its own.
fn member_for_drains(overview: &Overview, host: String) -> Option<Arc<LiveViewMember>> {
    if overview.parts.pool.is_some() {
        return None;
    }

    let Some(scorer) = &overview.parts.scorer else {
        return overview.parts.member.clone();
    };
    let hub = Arc::clone(scorer.hub());
    let member = overview.parts.member.as_ref();
    let addresses = member.and_then(|member| member.addresses()).cloned();
    Some(Arc::new(LiveViewMember::start(host, Some(hub), addresses)))
}

pub fn is_dashboard_file(path: &str) -> bool {
    FILES.iter().any(|(file, ..)| *file == path)
}

fn file(content_type: &'static str, content: &'static str) -> impl IntoResponse {
    let headers = [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, POLICY),
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, content)
}
