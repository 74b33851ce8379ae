//! When and from where a query arrived, and how long its caller waits.

use std::time::Duration;

use common_server::failed_calls::{CallOrigin, FailedCall};
use http::HeaderMap;
use proto_api::{Failure, FailureKind};
use tokio::time::Instant;

/// The timeout of an HTTP call, or of each query on a stream.
const TIMEOUT_HEADER: &str = "x-kvatlas-timeout-ms";

/// A longer timeout in the header counts as this one.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// A query with a longer timeout is patient.
const PATIENT_BEYOND: Duration = Duration::from_secs(10);

/// A quarter of a caller's timeout is left for the way here and back, but no more than this.
const TRANSIT_MAX: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
pub(crate) struct QueryArrival {
    pub(crate) time: Instant,
    /// Counts from `time`.
    pub(crate) timeout: Option<Duration>,
    pub(crate) patience: Patience,
    pub(crate) origin: CallOrigin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Patience {
    /// In an overload, the caller would rather have a quick refusal than wait.
    Impatient,
    /// The query is never refused for its wait, and gives no evidence of an overload.
    Patient,
}

impl Patience {
    /// A call without a timeout is impatient, because its caller may have one that it cannot send.
    pub(crate) fn of_call(timeout: Option<Duration>) -> Self {
        match timeout {
            Some(timeout) if timeout > PATIENT_BEYOND => Self::Patient,
            _ => Self::Impatient,
        }
    }

    /// A stream without a timeout is patient, because a pipelined job looks exactly like an overload.
    pub(crate) fn of_stream(timeout: Option<Duration>) -> Self {
        timeout.map_or(Self::Patient, |timeout| Self::of_call(Some(timeout)))
    }
}

impl QueryArrival {
    /// From this process.
    pub(crate) fn now(timeout: Option<Duration>) -> Self {
        Self {
            time: Instant::now(),
            timeout,
            patience: Patience::of_call(timeout),
            origin: CallOrigin::OWN_PICKER,
        }
    }

    /// The query's call, if it ends now with this failure.
    pub(crate) fn failed(self, failure: &Failure) -> FailedCall<'_> {
        FailedCall {
            status: failure.kind.http_status(),
            reason: &failure.message,
            origin: self.origin,
            elapsed: self.time.elapsed(),
        }
    }

    /// What is left of the timeout.
    pub(crate) fn time_left(self) -> Option<Duration> {
        Some(self.timeout?.saturating_sub(self.time.elapsed()))
    }

    /// The same query as it reaches a further queue. It keeps its deadline and its patience.
    pub(super) fn at_next_queue(self) -> Self {
        Self {
            time: Instant::now(),
            timeout: self.time_left(),
            ..self
        }
    }

    /// The last moment at which work of this duration can begin and reach its caller in time.
    pub(super) fn latest_start(self, work: Duration) -> Option<Instant> {
        let timeout = self.timeout?;
        let transit = TRANSIT_MAX.min(timeout / 4);
        self.time
            .checked_add(timeout.saturating_sub(transit + work))
    }
}

/// Reads [`TIMEOUT_HEADER`].
///
/// # Errors
/// If the value is no number above 0. Ignoring it would make a batch job fail only under load.
pub(crate) fn header_timeout(headers: &HeaderMap) -> Result<Option<Duration>, Failure> {
    let Some(value) = headers.get(TIMEOUT_HEADER) else {
        return Ok(None);
    };

    let text = String::from_utf8_lossy(value.as_bytes());
    match text.trim().parse::<f64>() {
        Ok(millis) if millis > 0.0 => {
            let seconds = TIMEOUT_MAX.as_secs_f64().min(millis / 1000.0);
            Ok(Some(Duration::from_secs_f64(seconds)))
        }
        _ => {
            let seen: String = text.chars().take(32).collect();
            let message = format!(
                "the header {TIMEOUT_HEADER} is {seen:?}; expected milliseconds above 0, such as \
                 60000, or no such header"
            );
            Err(Failure::new(FailureKind::InvalidArgument, message))
        }
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn read(value: &[u8]) -> Result<Option<Duration>, Failure> {
        let mut headers = HeaderMap::new();
        headers.insert(TIMEOUT_HEADER, HeaderValue::from_bytes(value).unwrap());
        header_timeout(&headers)
    }

    #[test]
    fn timeout_header_takes_fractions_and_caps_huge_values() {
        assert_eq!(read(b"250").unwrap(), Some(Duration::from_millis(250)));
        assert_eq!(read(b"62.5").unwrap(), Some(Duration::from_micros(62_500)));
        assert_eq!(read(&[b'9'; 400]).unwrap(), Some(TIMEOUT_MAX));
        assert_eq!(header_timeout(&HeaderMap::new()).unwrap(), None);
    }

    #[test]
    fn timeout_header_without_a_positive_number_is_an_invalid_argument() {
        for value in [&b""[..], b"0", b"-5", b"NaN", b"5s", b"1, 2", b"\xff"] {
            let failure = read(value).unwrap_err();

            assert_eq!(failure.kind, FailureKind::InvalidArgument);
            assert!(failure.message.contains(TIMEOUT_HEADER), "{failure}");
        }
    }

    #[test]
    fn patience_begins_beyond_ten_seconds_and_on_a_stream_without_a_timeout() {
        let timeouts = [None, Some(10_000), Some(10_001)].map(|ms| ms.map(Duration::from_millis));
        let is_patient = |patience| patience == Patience::Patient;

        let of_calls = timeouts.map(Patience::of_call).map(is_patient);
        let of_streams = timeouts.map(Patience::of_stream).map(is_patient);

        assert_eq!(of_calls, [false, false, true]);
        assert_eq!(of_streams, [true, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn patient_query_stays_patient_at_its_next_queue() {
        let arrival = QueryArrival::now(Some(Duration::from_secs(11)));
        tokio::time::advance(Duration::from_secs(2)).await;

        let next = arrival.at_next_queue();

        assert_eq!(next.time_left(), Some(Duration::from_secs(9)));
        assert_eq!(next.patience, Patience::Patient);
    }
}
