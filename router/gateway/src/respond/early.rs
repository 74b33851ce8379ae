//! Sends a stream's head to the client while its request may still go to another engine.
//!
//! vLLM sends the head before it queues a request, and clients have timeouts for the head. So the head
//! passes at once, and the response's body goes on driving the request's attempts. The body then continues
//! with the stream of the engine that has the first event.

use std::future::poll_fn;
use std::mem::{replace, take};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use common_openai::{ApiPath, Refused, ResponseTap};
use futures::future::BoxFuture;
use http::Response;
use http_body_util::Full;
use hyper::body::{Body, Frame};
use tokio::time::{Instant, Sleep, sleep_until};

use super::body::{CUT_DELAY, PolledFrame, ResponseBody};
use super::silence::{AFTER_COMMENT, COMMENT};
use crate::early_head::EarlyResponseHeadSlot;
use crate::reach::comment_for;
use crate::send::connection::EngineError;

/// Handles a request until its attempts are over.
type Answering = BoxFuture<'static, Response<ResponseBody>>;

/// The body behind an early head.
pub(crate) struct BodyAfterEarlyHead {
    stage: Stage,
    head: EarlyResponseHeadSlot,
    /// Zero turns the gateway's own comments off.
    comment_interval: Duration,
    /// For the next comment, and later for the cut.
    timer: Pin<Box<Sleep>>,
    ends_with_comment: bool,
    /// The client is a chained gateway.
    client_counts_attempts: bool,
}

enum Stage {
    Trying(Answering),
    Passing(ResponseBody),
    /// The body is an error event, and a cut follows it.
    Failing(ResponseBody),
}

/// The response of `answering`, or an earlier one if `answering` offers a head and then has to wait.
pub(crate) async fn respond_early(
    head: EarlyResponseHeadSlot,
    mut answering: Answering,
    comment_interval: Duration,
    client_counts_attempts: bool,
) -> Response<ResponseBody> {
    let began = Instant::now();
    let finished = poll_fn(|cx| match answering.as_mut().poll(cx) {
        Poll::Ready(response) => Poll::Ready(Some(response)),
        Poll::Pending if head.is_offered() => Poll::Ready(None),
        Poll::Pending => Poll::Pending,
    });
    if let Some(response) = finished.await {
        return response;
    }

    let headers = head.take_for_sending();
    let mut response = Response::new(ResponseBody::Early(Box::new(BodyAfterEarlyHead {
        stage: Stage::Trying(answering),
        head,
        comment_interval,
        timer: Box::pin(sleep_until(began + comment_interval)),
        ends_with_comment: false,
        client_counts_attempts,
    })));
    *response.headers_mut() = headers;
    response
}

impl BodyAfterEarlyHead {
    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        match &mut self.stage {
            Stage::Trying(answering) => {
                let Poll::Ready(response) = answering.as_mut().poll(cx) else {
                    let comment = ready!(self.poll_comment(cx));
                    return Poll::Ready(Some(Ok(Frame::data(comment))));
                };

                let comment =
                    comment_for(response.headers()).filter(|_| self.client_counts_attempts);
                self.continue_with(response);
                match comment {
                    Some(comment) => Poll::Ready(Some(Ok(Frame::data(comment)))),
                    None => self.poll_frame(cx),
                }
            }
            Stage::Passing(body) => {
                let frame = ready!(Pin::new(body).poll_frame(cx));
                Poll::Ready(frame.map(|frame| Ok(self.resumed(frame?))))
            }
            Stage::Failing(body) => {
                if let Some(event) = ready!(Pin::new(body).poll_frame(cx)) {
                    return Poll::Ready(Some(event.map(|event| self.resumed(event))));
                }

                ready!(self.timer.as_mut().poll(cx));
                Poll::Ready(Some(Err(EngineError::Unfinished)))
            }
        }
    }

    /// The engine's body, once nothing is left to add to it. It then replaces this body.
    pub(super) fn take_rest(&mut self) -> Option<ResponseBody> {
        match &mut self.stage {
            Stage::Passing(body) if !self.ends_with_comment => {
                Some(replace(body, ResponseBody::Own(Full::default())))
            }
            _ => None,
        }
    }

    fn continue_with(&mut self, response: Response<ResponseBody>) {
        self.stage = if response.status().is_success() {
            Stage::Passing(response.into_body())
        } else {
            self.timer.as_mut().reset(Instant::now() + CUT_DELAY);
            Stage::Failing(response.into_body())
        };
    }

    fn poll_comment(&mut self, cx: &mut Context<'_>) -> Poll<Bytes> {
        let mut comment = self.head.take_comments();
        if comment.is_empty() {
            if self.comment_interval.is_zero() {
                return Poll::Pending;
            }
            ready!(self.timer.as_mut().poll(cx));
            comment = Bytes::from_static(COMMENT);
            self.ends_with_comment = true;
        }

        let next_at = Instant::now() + self.comment_interval;
        self.timer.as_mut().reset(next_at);
        Poll::Ready(comment)
    }

    fn resumed(&mut self, frame: Frame<Bytes>) -> Frame<Bytes> {
        if take(&mut self.ends_with_comment) {
            frame.map_data(|piece| [AFTER_COMMENT, &piece[..]].concat().into())
        } else {
            frame
        }
    }
}

/// A refusal as the only event of a stream.
pub(crate) fn error_event(refused: &Refused, api: ApiPath) -> Bytes {
    let header = |name: &str| (name == "content-type").then_some("text/event-stream");
    let event = ResponseTap::for_response(header).error_event(refused, Some(api));
    event.unwrap_or_default().into()
}
