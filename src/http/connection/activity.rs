//! Finds out when a connection is idle: its last response is written completely, and no further request has begun.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::body::{Body, Frame, SizeHint};

use super::client::WriteStall;
use crate::net::accept::ConnectionPermit;

/// Reports the requests of one connection to its permit.
pub(super) struct Activity<'a> {
    pub(super) permit: &'a ConnectionPermit,
    stall: Arc<WriteStall>,
    /// Each request in progress holds a clone.
    requests: Arc<()>,
}

impl<'a> Activity<'a> {
    pub(super) fn new(permit: &'a ConnectionPermit, stall: Arc<WriteStall>) -> Self {
        Activity {
            permit,
            stall,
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
    pub(super) fn report_if_idle(&self) {
        let has_request_in_progress = Arc::strong_count(&self.requests) > 1;
        if !has_request_in_progress && self.stall.since.lock().is_none() {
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
