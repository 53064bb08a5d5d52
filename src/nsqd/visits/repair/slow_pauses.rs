//! Lets some visits wait for a slow pause or unpause, but never so many that they hold up other nsqds.
//!
//! nsqd writes its metadata once for each new topic, and these two requests wait behind all those writes. An nsqd that
//! starts with a thousand topics thus looks like one that hangs, and it needs its repair most.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::nsqd::client::channels::TopicRequests;
use crate::nsqd::client::{NsqdError, WORK_TIMEOUT};

/// The timeout of a member's pause and unpause.
pub(in crate::nsqd::visits) const PAUSE_TIMEOUT: Duration = Duration::from_secs(60);

/// One in this many visits may wait for longer than [`WORK_TIMEOUT`].
pub(in crate::nsqd::visits) const SLOW_SHARE_DIVISOR: usize = 2;

/// A client that needs a permit to wait for longer than [`WORK_TIMEOUT`].
pub(in crate::nsqd::visits) struct LimitedClient<'a, C> {
    pub(in crate::nsqd::visits) client: &'a C,
    pub(in crate::nsqd::visits) permits: &'a Semaphore,
    pub(in crate::nsqd::visits) http_port: u16,
}

impl<C: TopicRequests> TopicRequests for LimitedClient<'_, C> {
    async fn create_channel(&self, topic: &str, channel: &str) -> Result<(), NsqdError> {
        self.client.create_channel(topic, channel).await
    }

    async fn set_paused(&self, topic: &str, is_paused: bool) -> Result<(), NsqdError> {
        let mut request = pin!(self.client.set_paused(topic, is_paused));
        if let Ok(response) = timeout(WORK_TIMEOUT, &mut request).await {
            return response;
        }
        let _permit = self
            .permits
            .try_acquire()
            .map_err(|_| NsqdError::ResponseLost {
                port: self.http_port,
                reason: format!(
                    "no response within {WORK_TIMEOUT:?}, while many other nsqds are slow too"
                ),
            })?;
        request.await
    }
}
