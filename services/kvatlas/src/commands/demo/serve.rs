//! `kvatlas demo --serve`: plays all recordings slowly, side by side and again and again.
//!
//! Each recorded server is an engine of a pool, with a port that lists its model. Its requests go
//! through `Pick`, and end after the recorded time with the recorded usage.

use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::routing::get;
use axum::{Json, Router};
use common_server::config::ListenAddress;
use futures::future::try_join_all;
use proto_api::v1::pick_report::Event;
use proto_api::v1::pick_request::Input;
use proto_api::v1::picker_client::PickerClient;
use proto_api::v1::{PickReport, PickReportRequest, PickRequest};
use serde_json::json;
use tokio::time::sleep;

use super::Scenario;
use super::player::Player;
use super::recording::ADAPTER;
use super::request::{RecordedRequest, RequestKind};
use crate::commands::client::AuthorizedChannel;
use crate::config::Config;
use crate::config::cli::AskArgs;
use crate::roles::standalone::Addresses;

/// Between two requests of one engine.
const PAUSE: Duration = Duration::from_secs(2);

/// Gives each scenario a port on this machine, and puts it into the pool.
pub(super) async fn start_engines(
    scenarios: &mut Vec<Scenario>,
    config: &mut Config,
) -> Result<()> {
    config.epp.grpc = ListenAddress::loopback(0);
    config.epp.health = ListenAddress::loopback(0);
    config.epp.serve.drain_delay = Duration::ZERO;

    // Engines of one model with different block sizes would be a finding.
    let block_size = scenarios
        .first()
        .map(|first| first.recording.meta.block_size);
    scenarios.retain(|scenario| Some(scenario.recording.meta.block_size) == block_size);

    for scenario in scenarios {
        let listener = ListenAddress::loopback(0).bind().await?;
        scenario.address = listener.local_addr()?.to_string();
        scenario.is_live = true;
        config.epp.endpoints.push(scenario.address.clone());

        let models = Json(json!({ "data": [{ "id": scenario.model }] }));
        let routes = Router::new().fallback_service(get(move || async move { models }));
        tokio::spawn(axum::serve(listener, routes).into_future());
    }
    Ok(())
}

/// Returns only if something fails.
pub(super) async fn play(standalone: &Addresses, scenarios: &[Scenario]) -> Result<()> {
    // The engines start one after another, so that their requests are spread over the pause.
    let engines = (0..).zip(scenarios).map(|(index, scenario)| async move {
        sleep(PAUSE * index / scenarios.len() as u32).await;
        repeat(standalone, scenario).await
    });
    try_join_all(engines).await.map(drop)
}

/// Each round looks like a restart of the engine.
async fn repeat(standalone: &Addresses, scenario: &Scenario) -> Result<()> {
    let connection = AskArgs::default().connect(&standalone.grpc_url).await?;
    let mut picker = PickerClient::new(connection);
    let mut player = Player::start(standalone, scenario).await?;

    loop {
        for (number, request) in (1..).zip(&scenario.recording.requests) {
            player.publish_until(request.sent_at).await?;
            sleep(PAUSE).await;
            route(&mut picker, scenario, number, request).await?;
        }

        player.publish_until(f64::INFINITY).await?;
        sleep(PAUSE).await;
        player.published = 0;
    }
}

/// Picks the scenario's engine for a chat or completion, and reports the request's recorded end.
async fn route(
    picker: &mut PickerClient<AuthorizedChannel>,
    scenario: &Scenario,
    number: u32,
    request: &RecordedRequest,
) -> Result<()> {
    if request.model() == ADAPTER {
        return Ok(());
    }
    let body = serde_json::to_vec(&request.body)?.into();
    let input = match request.kind {
        RequestKind::Chat => Input::Chat(body),
        RequestKind::Completion => Input::Completion(body),
        RequestKind::Media | RequestKind::Reset => return Ok(()),
    };

    let pick = PickRequest {
        request_id: format!("{}-{number}", scenario.recording.tag),
        model: scenario.model.clone(),
        input: Some(input),
        candidates: vec![scenario.address.clone()],
        ..Default::default()
    };
    let ticket = picker.pick(pick).await.context("Pick")?.into_inner().ticket;

    let duration = Duration::try_from_secs_f64(request.done_at - request.sent_at);
    sleep(duration.unwrap_or_default()).await;

    let reports = vec![PickReport {
        ticket,
        event: Event::Done.into(),
        prompt_tokens: Some(request.token_ids.len() as u32),
        cached_tokens: Some(request.cached_tokens.unwrap_or(0) as u32),
        ..Default::default()
    }];
    picker
        .report(PickReportRequest { reports })
        .await
        .context("Report")?;
    Ok(())
}
