//! The dashboard, served on the HTTP port of every role. Its scripts query the JSON routes of the same
//! port, and hide the parts that need a scorer while there is none.

mod answers;
mod api;
pub(crate) mod comparison;
mod fleet;
mod overview;

use std::sync::Arc;

use axum::Router;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::IntoResponse;
use axum::routing::get;
use common_live::Member;
use router_admin::drain_routes;

pub(crate) use self::answers::{FindingsAnswer, IndexSummary, ListedProcess, Scope};
pub(crate) use self::overview::Overview;
use crate::config::Config;
use crate::roles::{Process, host_name};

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

/// The routes for operators, and the page unless it is turned off. Starts the overview's history. The
/// process's scorer and picker must have been built by now.
pub(crate) fn routes(config: &Config, process: &Process) -> Router {
    let recording = Arc::clone(&process.overview).record_history();
    tokio::spawn(process.roles.stop().run_until_cancelled_owned(recording));

    let mut router = api::routes(Arc::clone(&process.overview));
    if let Some(member) = member_for_drains(&process.overview) {
        let operators = config.epp.operator_networks.clone();
        router = drain_routes(member, operators, router.clone()).merge(router);
    }

    if config.dashboard {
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
fn member_for_drains(overview: &Overview) -> Option<Arc<Member>> {
    if overview.pool.get().is_some() {
        return None;
    }

    let Some(scorer) = overview.scorer.get() else {
        return overview.member.get().cloned();
    };
    let hub = Arc::clone(scorer.hub());
    let member = overview.member.get();
    let addresses = member.and_then(|member| member.addresses()).cloned();
    Some(Arc::new(Member::start(host_name(), Some(hub), addresses)))
}

pub(crate) fn is_file(path: &str) -> bool {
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
