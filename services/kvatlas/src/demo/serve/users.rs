//! Simulated users, who send each turn of their conversations to both fleets.

use std::ops::Range;
use std::time::Duration;

use anyhow::Result;
use futures::future::{join_all, try_join_all};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use services_overview::{PerRouter, RoundRobinComparison};
use simulator::EngineSim;
use tokio::time::sleep;

use super::fleets::{ComparedEngineFleets, ENGINES};
use crate::demo::chat_client::ChatClient;
use crate::demo::conversation::Conversation;

pub(super) const COUNT: usize = 24;

/// A user's pause before each turn, in milliseconds.
const PAUSE_MS: Range<u64> = 0..5_000;

pub(super) struct Users(Vec<User>);

struct User {
    client: ChatClient,
    random: SmallRng,
    conversation: Conversation,
}

impl Users {
    /// Users in the middle of their conversations, so that there are cache hits to find from the first
    /// second on. The gateway learns from the KV events which engine has which conversation.
    pub(super) async fn with_cached_histories(fleets: &ComparedEngineFleets) -> Result<Self> {
        let users =
            (0..COUNT).map(|number| User::start(number as u64, fleets.both(number % ENGINES)));
        Ok(Self(try_join_all(users).await?))
    }

    /// Never returns.
    pub(super) async fn chat(
        self,
        gateway_url: &str,
        fleets: &ComparedEngineFleets,
        comparison: &RoundRobinComparison,
    ) {
        let users = self.0.into_iter();
        join_all(users.map(|user| user.chat(gateway_url, fleets, comparison))).await;
    }
}

impl User {
    /// Sends the conversation so far to `engines`, which then have it in their caches.
    async fn start(seed: u64, engines: [&EngineSim; 2]) -> Result<Self> {
        let client = ChatClient::new();
        let mut random = SmallRng::seed_from_u64(seed);
        let mut conversation = Conversation::under_way(&mut random);

        let request = conversation.request(&mut random);
        let [one, other] = engines.map(base_url);
        let (reply, _) =
            tokio::try_join!(client.send(&one, &request), client.send(&other, &request))?;
        conversation.advance(&reply.text, &mut random);

        Ok(Self {
            client,
            random,
            conversation,
        })
    }

    /// Each turn waits for both replies, so that both fleets get exactly the same traffic.
    async fn chat(
        mut self,
        gateway_url: &str,
        fleets: &ComparedEngineFleets,
        comparison: &RoundRobinComparison,
    ) {
        loop {
            sleep(Duration::from_millis(self.random.random_range(PAUSE_MS))).await;

            let request = self.conversation.request(&mut self.random);
            let engine_url = base_url(fleets.next_by_round_robin());
            let (kvatlas, round_robin) = tokio::join!(
                self.client.send(gateway_url, &request),
                self.client.send(&engine_url, &request),
            );

            comparison.add_request(PerRouter {
                kvatlas: kvatlas.as_ref().ok().map(|reply| reply.measurement),
                round_robin: round_robin.as_ref().ok().map(|reply| reply.measurement),
            });

            // Simulated engines give equal replies to equal prompts, so either reply will do.
            if let Ok(reply) = kvatlas.or(round_robin) {
                self.conversation.advance(&reply.text, &mut self.random);
            }
        }
    }
}

fn base_url(engine: &EngineSim) -> String {
    format!("http://{}/v1", engine.address())
}
