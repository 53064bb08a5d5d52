//! Finds out when a connection is idle: its last response is written completely, and no byte of another request has arrived.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::body::{Body, Frame, SizeHint};

use super::client::WriteStall;
use super::uri_escape::RequestLengths;
use crate::net::accept::ConnectionPermit;

/// Reports the requests of one connection to its permit.
pub(super) struct Activity<'a> {
    pub(super) permit: &'a ConnectionPermit,
    stall: Arc<WriteStall>,
    lengths: RequestLengths,
    /// Each request in progress holds a clone.
    requests: Arc<()>,
}

impl<'a> Activity<'a> {
    pub(super) fn new(
        permit: &'a ConnectionPermit,
        stall: Arc<WriteStall>,
        lengths: RequestLengths,
    ) -> Self {
        Activity {
            permit,
            stall,
            lengths,
            requests: Arc::default(),
        }
    }

    pub(super) fn begin_request(&self) -> RequestInProgress {
        self.permit.mark_used();
        RequestInProgress {
            _counted: self.requests.clone(),
        }
    }

    /// Call this whenever hyper has polled the connection. It has then written all that it has, unless the write stalls.
    pub(super) fn report_if_waiting(&self) {
        let has_request_in_progress = Arc::strong_count(&self.requests) > 1;
        if has_request_in_progress || self.stall.since.lock().is_some() {
            return;
        }
        if self.lengths.is_head_incomplete() {
            self.permit.mark_incomplete_head();
        } else {
            self.permit.mark_idle();
        }
    }
}

/// Keeps a connection from being idle.
pub(super) struct RequestInProgress {
    _counted: Arc<()>,
}

impl RequestInProgress {
    /// Lets the request last until hyper has taken the whole body of its response, which for a watch can take hours.
    pub(super) fn until_end_of<B>(self, body: B) -> ResponseBody<B> {
        ResponseBody {
            body,
            _request: self,
        }
    }
}

pub(super) struct ResponseBody<B> {
    body: B,
    _request: RequestInProgress,
}

impl<B: Body + Unpin> Body for ResponseBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
