//! Decides what to do while an engine sends nothing: send the client a keep-alive comment, or end the response.
//!
//! The waits for a lost engine do not apply to a chained gateway that has closed its port to shut
//! down. If that gateway then freezes, only `gateway.silence_timeout` ends its requests.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use pool_monitor::Engine;
use tokio::time::Instant;

use crate::send::connection::{EngineConnection, EngineError};
use crate::settings::GatewaySettings;

pub(super) const COMMENT: &[u8] = b": still there\n\n";

/// `vllm bench serve` 0.32 strips the blank line from the end of a chunk, so a comment would swallow
/// all later events. This empty comment brings a blank line that is not at an end.
pub(super) const AFTER_COMMENT: &[u8] = b":\n\n";

pub(super) struct ResponseSilenceTimer {
    timeout: Duration,
    comment_interval: Duration,
    /// The silence of the connection after which the next comment is due.
    comment_after: Duration,
    /// The same for the next look at the engine.
    check_after: Duration,
    /// When the last output came. An engine's own comments can go on after its core has ended.
    output_at: Instant,
    ends_with_comment: bool,
}

impl ResponseSilenceTimer {
    pub(super) fn new(settings: &GatewaySettings, sent_at: Instant) -> Self {
        let comment_interval = match settings.keep_alive_interval {
            Duration::ZERO => Duration::MAX,
            interval => interval,
        };

        Self {
            timeout: settings.silence_timeout,
            comment_interval,
            comment_after: comment_interval,
            check_after: Engine::SILENCE_CHECKED_AFTER,
            output_at: sent_at,
            ends_with_comment: false,
        }
    }

    /// A piece has come on the connection.
    pub(super) fn heard(&mut self, connection: &EngineConnection, is_output: bool) {
        if is_output {
            self.output_at = connection.silent_since();
        }

        let without_output = connection.silent_since() - self.output_at;
        self.check_after = Engine::SILENCE_CHECKED_AFTER.saturating_sub(without_output);
        self.comment_after = self.comment_interval;
    }

    /// The engine's next piece as the client gets it.
    pub(super) fn resumed(&mut self, piece: Bytes) -> Bytes {
        if std::mem::take(&mut self.ends_with_comment) {
            [AFTER_COMMENT, &piece[..]].concat().into()
        } else {
            piece
        }
    }

    /// Ready with a comment when one is due, or with the reason to end the response.
    pub(super) fn poll(
        &mut self,
        connection: &mut EngineConnection,
        engine: &Engine,
        may_comment: bool,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Bytes, EngineError>> {
        loop {
            let limit = self.check_after.min(self.comment_after).min(self.timeout);
            ready!(connection.poll_silence(limit, cx));

            let silence = connection.silent_since().elapsed();
            if silence >= self.timeout {
                return Poll::Ready(Err(EngineError::Silent(self.timeout)));
            }
            if engine.has_lost_response(self.output_at.elapsed()) {
                return Poll::Ready(Err(EngineError::Lost));
            }
            self.check_after = silence + Engine::SILENCE_CHECK_INTERVAL;

            if silence >= self.comment_after {
                self.comment_after = silence + self.comment_interval;
                if may_comment {
                    self.ends_with_comment = true;
                    return Poll::Ready(Ok(Bytes::from_static(COMMENT)));
                }
            }
        }
    }
}
