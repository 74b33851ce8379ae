//! Well-behaved streaming requests that must go on while the hostile clients run.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use http_body_util::BodyExt;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::gateway::command::world::{EchoWorld, raw, said, stepper};
use crate::gateway::{Client, with_header};

const EVENT_INTERVAL: Duration = Duration::from_millis(100);

/// An event that comes later than this was held up.
const HELD_UP: Duration = Duration::from_secs(30);

/// More events than a run allows, so that the client ends each stream.
const EVENTS: u16 = u16::MAX;

/// Clients that read events; dropping it ends them.
pub(crate) struct BackgroundStreams {
    began: Instant,
    stop: Arc<AtomicBool>,
    reading: JoinSet<Result<usize>>,
}

impl BackgroundStreams {
    pub(crate) async fn start(world: &EchoWorld, count: usize) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut reading = JoinSet::new();
        for number in 0..count {
            let test = format!("beside-{number}");
            let request = raw(said("tell me a long story").to_string());
            let request = with_header(request, "x-test", &test);
            let request = with_header(request, "x-echo", &format!("sse={EVENTS}"));
            let mut client = Client::connect(world.gateway.envoy.inference).await?;
            let response = client.send(request).await?;
            let stepper = stepper(world, &response, &test)?;
            reading.spawn(read(client, response, stepper, Arc::clone(&stop)));
        }
        Ok(Self {
            began: Instant::now(),
            stop,
            reading,
        })
    }

    /// The error of a stream that has ended by itself, if there is one.
    pub(crate) fn broken(&mut self) -> Option<anyhow::Error> {
        match self.reading.try_join_next()? {
            Ok(Ok(events)) => Some(anyhow!("after {events} events")),
            Ok(Err(error)) => Some(error),
            Err(error) => Some(error.into()),
        }
    }

    /// Ends the streams once they have run for `lasting`. Returns the number of events.
    pub(crate) async fn end(mut self, lasting: Duration) -> Result<usize> {
        while self.began.elapsed() < lasting && !self.reading.is_empty() {
            tokio::time::sleep(EVENT_INTERVAL).await;
            if let Some(error) = self.broken() {
                return Err(error);
            }
        }
        self.stop.store(true, Ordering::Relaxed);
        let mut events = 0;
        while let Some(read) = self.reading.join_next().await {
            events += read??;
        }
        Ok(events)
    }
}

/// Allows one event at a time and waits for it, so that buffering on the way is noticed.
async fn read(
    _client: Client,
    mut response: http::Response<hyper::body::Incoming>,
    stepper: impl Fn(),
    stop: Arc<AtomicBool>,
) -> Result<usize> {
    let mut events = 0;
    while !stop.load(Ordering::Relaxed) {
        stepper();
        let frame = timeout(HELD_UP, response.frame()).await;
        let frame = frame.with_context(|| format!("event {events} was held up"))?;
        frame.context("the stream was cut")??;
        events += 1;
        tokio::time::sleep(EVENT_INTERVAL).await;
    }
    Ok(events)
}
