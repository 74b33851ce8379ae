//! `kvatlas pool drain`, and its wait until the engine can be stopped.

use std::time::Duration;

use anyhow::{Result, bail};
use pool_monitor::{DrainAnswer, EndpointListing};

use super::{PoolAnswer, PoolClient};
use crate::progress::ProgressLine;
use crate::table::escaped;

const WAIT_INTERVAL: Duration = Duration::from_millis(500);

impl PoolClient<'_> {
    pub(super) async fn drain(
        &self,
        endpoint: &str,
        this_picker: bool,
        wait: bool,
    ) -> Result<PoolAnswer> {
        let mut answer = self.begin_drain(endpoint, this_picker).await?;
        if wait {
            check_reaches_all(&answer)?;
            answer = self.wait_until_unneeded(endpoint, answer).await?;
        }

        Ok(PoolAnswer {
            json: serde_json::to_string(&answer)?,
            pool: answer.pool,
        })
    }

    async fn begin_drain(&self, endpoint: &str, this_picker: bool) -> Result<DrainAnswer> {
        let url = format!("{}/drain", self.url);
        let body = serde_json::json!({ "endpoint": endpoint, "this_picker": this_picker });
        let (status, text) = self.ask.http("POST", &url, Some(body.to_string())).await?;
        Ok(serde_json::from_str(&self.parse(status, text)?.json)?)
    }

    /// Polls until no picker has requests at the `drained` endpoints or names them as P2P sources.
    async fn wait_until_unneeded(&self, id: &str, drained: DrainAnswer) -> Result<DrainAnswer> {
        let is_shared = drained.drain.is_shared;
        let selected = drained.pool.endpoints.clone();
        check_drained(&selected)?;

        let mut answer = drained;
        let mut progress: Option<(String, ProgressLine)> = None;

        while let Some(awaited) = awaited(&answer) {
            if progress.as_ref().is_none_or(|(shown, _)| *shown != awaited) {
                drop(progress.take());
                progress = Some((awaited.clone(), ProgressLine::of(escaped(&awaited))));
            }
            tokio::time::sleep(WAIT_INTERVAL).await;

            let before = std::mem::replace(&mut answer, self.progress(id, is_shared).await?).pool;
            let pool = &mut answer.pool;
            pool.endpoints.retain(|endpoint| {
                let mut earlier = selected.iter();
                earlier.any(|other| other.address == endpoint.address && other.url == endpoint.url)
            });
            check_drained(&pool.endpoints)?;

            // Only the first answer says why a drain is not shared.
            if !is_shared {
                pool.problems = before.problems;
            }
        }
        Ok(answer)
    }

    async fn progress(&self, id: &str, is_shared: bool) -> Result<DrainAnswer> {
        let query = form_urlencoded::Serializer::new(String::new())
            .append_pair("endpoint", id)
            .append_pair("this_picker", &(!is_shared).to_string())
            .finish();
        let url = format!("{}/drains?{query}", self.url);
        let (status, text) = self.ask.get(&url).await?;
        Ok(serde_json::from_str(&self.parse(status, text)?.json)?)
    }
}

/// Scripts stop the engine when `--wait` succeeds, so it fails if other pickers are known to go on.
fn check_reaches_all(answer: &DrainAnswer) -> Result<()> {
    let drain = &answer.drain;
    if !drain.unreached.is_empty() {
        bail!(
            "{}. Other pickers go on using the engine ({}), so do not stop it. Remove the cause \
             and repeat the command, or run it with --this-picker at each picker",
            escaped(&answer.pool.problems.join("; ")),
            escaped(&drain.unreached.join("; "))
        );
    }
    Ok(())
}

fn check_drained(endpoints: &[EndpointListing]) -> Result<()> {
    if let Some(reopened) = endpoints.iter().find(|endpoint| !endpoint.drained) {
        bail!(
            "{} takes requests again: do not stop it, or drain it anew",
            escaped(&reopened.name)
        );
    }
    Ok(())
}

/// What the command waits for; `None` if the engine can be stopped.
fn awaited(answer: &DrainAnswer) -> Option<String> {
    let endpoints = &answer.pool.endpoints;
    let pickers = &answer.drain.awaited;

    let mut text = if endpoints.iter().any(|endpoint| endpoint.is_p2p_source) {
        "waiting until its requests have ended, and its conversations have moved or \
         epp.fetch.drain_time has passed"
            .to_owned()
    } else if endpoints.iter().any(EndpointListing::is_needed) {
        "waiting until its requests have ended".to_owned()
    } else if pickers.is_empty() {
        return None;
    } else {
        "waiting".to_owned()
    };

    if !pickers.is_empty() {
        text += &format!(" (for {})", pickers.join("; "));
    }
    Some(text)
}
