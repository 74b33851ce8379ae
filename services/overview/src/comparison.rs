//! The demo's comparison: the same requests under KVAtlas and under round robin, as clients measure them.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::history::RECENT_S;

/// How far back the charts reach, in seconds.
const SPAN_S: u64 = 120;

/// A chart has a point for each second, which covers this many seconds. One second has too few requests.
const SMOOTHING_S: u64 = 5;

pub struct RoundRobinComparison {
    started_at: Mutex<Instant>,
    /// A shell command that sends a request through the demo's gateway.
    curl: String,
    /// `None` where the request failed.
    requests: Mutex<Timeline<PerRouter<Option<RequestMeasurement>>>>,
    /// Each with its letter in the charts.
    incidents: Mutex<Timeline<(char, String)>>,
}

/// A value for each of the two routers.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct PerRouter<T> {
    pub kvatlas: T,
    pub round_robin: T,
}

/// What a client has seen of one request.
#[derive(Debug, Clone, Copy)]
pub struct RequestMeasurement {
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    pub ttft: Duration,
}

#[derive(Debug, Serialize)]
pub(crate) struct ComparisonFigures {
    curl: String,
    now: PerRouter<RouterRequestStats>,
    /// One for each second, oldest first.
    steps: Vec<PerRouter<RouterRequestStats>>,
    incidents: Vec<PastIncident>,
}

#[derive(Debug, PartialEq, Serialize)]
struct RouterRequestStats {
    served: usize,
    failed: usize,
    /// `None` if no request was served, like the next field.
    hit_rate: Option<f64>,
    mean_ttft_seconds: Option<f64>,
}

#[derive(Debug, Serialize)]
struct PastIncident {
    letter: char,
    text: String,
    age_seconds: u64,
}

impl RoundRobinComparison {
    pub fn new(curl: String) -> Self {
        Self {
            started_at: Mutex::new(Instant::now()),
            curl,
            requests: Mutex::new(Timeline(VecDeque::new())),
            incidents: Mutex::new(Timeline(VecDeque::new())),
        }
    }

    /// Lets the charts begin at this moment. Call it before anything is added.
    pub fn start_clock(&self) {
        *self.started_at.lock() = Instant::now();
    }

    pub fn add_request(&self, request: PerRouter<Option<RequestMeasurement>>) {
        self.requests.lock().add(self.second(), request);
    }

    pub fn add_incident(&self, letter: char, text: String) {
        self.incidents.lock().add(self.second(), (letter, text));
    }

    pub(crate) fn figures(&self) -> ComparisonFigures {
        let now = self.second();

        let incidents = self.incidents.lock();
        let incidents = incidents
            .window(now, SPAN_S)
            .map(|(second, (letter, text))| PastIncident {
                letter: *letter,
                text: text.clone(),
                age_seconds: now - second,
            });

        let requests = self.requests.lock();
        let sum = |last, seconds| {
            let window = || requests.window(last, seconds).map(|(_, request)| request);
            PerRouter {
                kvatlas: RouterRequestStats::of(window().map(|request| request.kvatlas)),
                round_robin: RouterRequestStats::of(window().map(|request| request.round_robin)),
            }
        };
        let seconds = now.saturating_sub(SPAN_S)..=now;

        ComparisonFigures {
            curl: self.curl.clone(),
            now: sum(now, RECENT_S),
            steps: seconds.map(|second| sum(second, SMOOTHING_S)).collect(),
            incidents: incidents.collect(),
        }
    }

    fn second(&self) -> u64 {
        self.started_at.lock().elapsed().as_secs()
    }
}

impl RouterRequestStats {
    fn of(requests: impl Iterator<Item = Option<RequestMeasurement>>) -> Self {
        let requests: Vec<_> = requests.collect();
        let measured = || requests.iter().flatten();

        let served = measured().count();
        let prompt_tokens: u64 = measured().map(|request| request.prompt_tokens).sum();
        let cached_tokens: u64 = measured().map(|request| request.cached_tokens).sum();
        let waited: Duration = measured().map(|request| request.ttft).sum();

        Self {
            served,
            failed: requests.len() - served,
            hit_rate: (served > 0).then(|| cached_tokens as f64 / prompt_tokens as f64),
            mean_ttft_seconds: (served > 0).then(|| waited.as_secs_f64() / served as f64),
        }
    }
}

/// The values that the charts still show, each with its second, oldest first.
struct Timeline<T>(VecDeque<(u64, T)>);

impl<T> Timeline<T> {
    fn add(&mut self, now: u64, value: T) {
        let expired = self
            .0
            .partition_point(|(second, _)| second + SPAN_S + SMOOTHING_S <= now);
        self.0.drain(..expired);
        self.0.push_back((now, value));
    }

    /// The values of the `seconds` that end with second `last`.
    fn window(&self, last: u64, seconds: u64) -> impl Iterator<Item = &(u64, T)> {
        let start = self
            .0
            .partition_point(|(second, _)| second + seconds <= last);
        let end = self.0.partition_point(|(second, _)| *second <= last);
        self.0.range(start..end)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn request(cached_tokens: u64, ttft_s: u64) -> PerRouter<Option<RequestMeasurement>> {
        let miss = RequestMeasurement {
            prompt_tokens: 100,
            cached_tokens: 0,
            ttft: Duration::from_secs(ttft_s),
        };
        PerRouter {
            kvatlas: Some(RequestMeasurement {
                cached_tokens,
                ..miss
            }),
            round_robin: Some(miss),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn router_comparison_figures_appear_at_once_and_expire() {
        let comparison = RoundRobinComparison::new(String::new());
        comparison.add_incident('A', "engine-1 crashed".to_owned());
        for (cached_tokens, ttft_s) in [(0, 9), (90, 1), (60, 2)] {
            comparison.add_request(request(cached_tokens, ttft_s));
        }
        comparison.add_request(PerRouter {
            kvatlas: None,
            round_robin: None,
        });

        let figures = comparison.figures();
        let expected = |hit_rate| RouterRequestStats {
            served: 3,
            failed: 1,
            hit_rate: Some(hit_rate),
            mean_ttft_seconds: Some(4.0),
        };
        assert_eq!(figures.steps[0].kvatlas, expected(0.5));
        assert_eq!(figures.now.round_robin, expected(0.0));

        advance(Duration::from_secs(RECENT_S)).await;
        let figures = comparison.figures();
        assert_eq!(figures.now.kvatlas.hit_rate, None);
        assert_eq!(figures.incidents[0].age_seconds, RECENT_S);

        advance(Duration::from_secs(SPAN_S)).await;
        comparison.add_request(request(0, 1));
        assert_eq!(comparison.requests.lock().0.len(), 1);
        assert!(comparison.figures().incidents.is_empty());
    }
}
