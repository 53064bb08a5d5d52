//! Provides the registry to reads with the requested consistency, adds pending registrations, and marks stale
//! responses.

use std::time::{Duration, Instant};

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use raftlookupd_raft::storage::registry::db::{QueryContext, RegistrationDb};
use raftlookupd_raft::{NodeHandle, READ_BARRIER_TIMEOUT, TopicWatch};

use crate::http::AppState;
use crate::http::cache::CacheQuery;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::http::listing::{Listing, ListingBody, Order, RegistrySource, RegistryView};
use crate::http::query::QueryParams;
use crate::http::response::{ApiResponse, StaleReason};
use crate::http::response_pool::{BuiltBody, PoolKind, PooledWriter};
use crate::metrics::ReadKind;
use crate::nsqd::handle::read_or_empty;
use crate::nsqd::owner::{PendingRegistrations, PendingScope, ReceiptScope};
use crate::nsqd::shared_scans::{RegistryFreshness, SharedPending};
use crate::text::durations::unix_millis;

/// A member that has no registry this long after its start responds from its sessions, even while it is catching up. An
/// error would not send a starting consumer to another member: go-nsq's first poll asks only its first address.
pub(crate) const NO_REGISTRY_DELAY: Duration = Duration::from_secs(2);

/// The consistency that a client requests with the query parameter `consistency`.
///
/// The extractor ignores malformed queries, because nsqlookupd reads no parameters at the endpoints that use the
/// extractor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Consistency {
    /// Linearizable if there is a quorum; otherwise stale, and marked as such.
    Default,
    /// Linearizable; an error without a quorum.
    Linearizable,
    /// This member's state, without a barrier.
    Stale,
}

impl Consistency {
    pub(super) fn from_params(params: &QueryParams) -> Result<Consistency, HttpError> {
        match params.get("consistency").as_deref() {
            None => Ok(Consistency::Default),
            Some("linearizable") => Ok(Consistency::Linearizable),
            Some("stale") => Ok(Consistency::Stale),
            Some(_) => Err(HttpError::InvalidArg("consistency")),
        }
    }

    /// Counts a read with this consistency in the metrics.
    fn record_read(self, state: &AppState, is_stale: bool) {
        let kind = match (is_stale, self) {
            (false, _) => ReadKind::Linearizable,
            (true, Consistency::Stale) => ReadKind::Stale,
            (true, _) => ReadKind::Degraded,
        };
        state.metrics.http.record_read(kind);
    }
}

impl<S: Sync> FromRequestParts<S> for Consistency {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        match parts.uri.query().map(QueryParams::parse) {
            Some(Ok(params)) => Consistency::from_params(&params),
            Some(Err(_)) | None => Ok(Consistency::Default),
        }
    }
}

/// The registry, with its staleness for one read.
pub(super) struct RegistryRead<S = NodeHandle> {
    source: S,
    freshness: RegistryFreshness,
    query_context: QueryContext,
    consistency: Consistency,
    /// Set if the registry may miss changes from up to this long ago. A missing registry has no age.
    staleness: Option<Duration>,
}

/// Begins a read. Unless the client requests a stale read, it waits up to `timeout` for a read barrier, and for the
/// commands in the scope that nsqds have sent to this member. A read that must be linearizable waits up to
/// [`READ_BARRIER_TIMEOUT`] instead.
pub(super) async fn begin_read(
    state: &AppState,
    scope: ReceiptScope<'_>,
    consistency: Consistency,
    timeout: Duration,
) -> Result<RegistryRead, HttpError> {
    let started = Instant::now();
    let deadline = match consistency {
        Consistency::Linearizable => started + READ_BARRIER_TIMEOUT,
        Consistency::Default | Consistency::Stale => started + timeout,
    };
    // Their commits proceed during the barrier, so the two waits do not add up.
    let earlier_commands = (consistency != Consistency::Stale)
        .then(|| state.owner.wait_for_earlier_commands(scope, deadline));
    let read = read_after_barrier(state, consistency, deadline).await?;
    if let Some(earlier_commands) = earlier_commands {
        earlier_commands.await;
        // An nsqd can have restarted with an empty disk during these waits, and the registry may still list its address.
        // Only the lookup of a topic sends consumers there.
        if matches!(scope, ReceiptScope::Topic(_)) {
            state
                .owner
                .wait_for_withheld_registers(scope, deadline)
                .await;
        }
    }
    Ok(read)
}

/// Waits for a read barrier (ReadIndex; Raft thesis, 6.4), unless the client requests a stale read.
async fn read_after_barrier(
    state: &AppState,
    consistency: Consistency,
    deadline: Instant,
) -> Result<RegistryRead, HttpError> {
    let node = state.node().await?;
    let timeout = deadline.saturating_duration_since(Instant::now());
    let is_stale = match consistency {
        Consistency::Stale => true,
        Consistency::Default => node.barrier(timeout).await.is_err(),
        Consistency::Linearizable => {
            node.barrier(timeout).await?;
            false
        }
    };
    consistency.record_read(state, is_stale);
    Ok(RegistryRead::new(state, node, consistency, is_stale))
}

/// The empty registry of a member that has none to serve.
#[derive(Clone)]
pub(super) struct NoRegistry;

impl RegistrySource for NoRegistry {
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T {
        read_or_empty(None, query)
    }
}

/// Begins a read of this member's sessions alone, if the member has no registry to serve.
pub(super) fn begin_read_without_registry(
    state: &AppState,
    consistency: Consistency,
) -> Option<RegistryRead<NoRegistry>> {
    if state.node.borrow().is_some() || consistency == Consistency::Linearizable {
        return None;
    }
    (state.startup.elapsed() >= NO_REGISTRY_DELAY).then(|| {
        consistency.record_read(state, true);
        RegistryRead {
            source: NoRegistry,
            freshness: RegistryFreshness::Missing,
            query_context: state.query_context(unix_millis()),
            consistency,
            staleness: None,
        }
    })
}

impl<S: RegistrySource + Clone + Send + Sync + 'static> RegistryRead<S> {
    /// Serves a listing from the cache if possible. Otherwise a small response is written under one lock, and a large
    /// response page by page.
    pub(super) async fn serve_listing(
        &self,
        state: &AppState,
        client: &ClientSocket,
        listing: &Listing,
        order: Order,
    ) -> ApiResponse {
        let pending = match self
            .find_pending(state, || Some(listing.pending_scope()))
            .await
        {
            Ok(pending) => pending,
            Err(error) => return error.into(),
        };
        let query = CacheQuery::new(listing, &self.source, &pending, self.query_context.now);
        let cached = state.cache.get(&query).map(Ok);
        let body = match cached.or_else(|| self.build_small_listing(state, &query, &pending)) {
            Some(body) => body,
            None => {
                // Under churn, each waiting request would keep another result in memory.
                drop(pending);
                // Boxed, because this future would enlarge the future of every read, and slow down the small ones.
                Box::pin(self.build_large_listing(state, client, &query)).await
            }
        };
        let body = body.map(|body| body.in_order(order));
        if let Ok(body) = &body {
            state.response_pools.track(listing.pool(), client, body);
        }
        self.mark_if_stale(body.map(ApiResponse::from_json_body), query.has_pending())
    }

    /// Returns `None` if the response is too large to be written under one lock.
    fn build_small_listing(
        &self,
        state: &AppState,
        query: &CacheQuery<'_>,
        pending: &PendingRegistrations,
    ) -> Option<Result<ListingBody, HttpError>> {
        let listing = query.listing;
        let written = self.source.read(|db| {
            listing
                .is_small(db, pending)
                .then(|| listing.to_bytes(db, pending, self.query_context))
        })?;
        let Some((body, validity)) = written else {
            return Some(Err(HttpError::TopicNotFound));
        };
        // Drop the spare capacity, which the cache would not count.
        let body = BuiltBody::from(vec![body.into_boxed_slice().into()]);
        let body = ListingBody::new(body, validity.as_ref());
        if let Some(validity) = validity {
            state.cache.insert_small(query, validity, &body.bytes);
        }
        Some(Ok(body))
    }

    /// Builds a response on the thread of a pool, and shares it with other requests through the cache.
    async fn build_large_listing(
        &self,
        state: &AppState,
        client: &ClientSocket,
        query: &CacheQuery<'_>,
    ) -> Result<ListingBody, HttpError> {
        let listing = query.listing.clone();
        let permit = state.response_pools.acquire(listing.pool(), client).await?;
        if let Some(body) = state.cache.get(query) {
            return Ok(body);
        }
        // The newest result also serves the requests that have queued up behind this one. A request that has found
        // nothing pending gets an unmarked response, which must not contain anything pending.
        let scope = || query.has_pending().then(|| listing.pending_scope());
        let pending = self.find_pending(state, scope).await?;
        let query = query.with_pending(&pending);
        let (source, query_context) = (self.source.clone(), self.query_context);
        let previous = state.cache.previous(&listing);
        let build = move |writer: &mut PooledWriter| {
            let registry = RegistryView::new(&source, &pending, query_context);
            listing.write(&registry, previous.as_ref(), writer)
        };
        let (validity, body) = permit.build(build).await?;
        let body = ListingBody::new(body, validity.as_ref());
        // Insert before the permit is released, so that the next request finds the response.
        if let Some(validity) = validity {
            state.cache.insert_large(&query, validity, &body.bytes);
        }
        Ok(body)
    }

    /// Finds the pending registrations in a scope. Fails if the member has no registry and they list nothing, because
    /// clients would take an empty response for the truth.
    pub(super) async fn find_pending(
        &self,
        state: &AppState,
        scope: impl FnOnce() -> Option<PendingScope>,
    ) -> Result<SharedPending, HttpError> {
        let is_needed = self.includes_pending() && state.owner.may_have_pending(self.freshness);
        let mut pending = SharedPending::default();
        let scope = is_needed.then(scope).flatten();
        if let Some(scope) = &scope {
            let (freshness, context) = (self.freshness, self.query_context);
            // Boxed, so that the futures of reads without pending registrations stay small.
            pending = Box::pin(state.owner.find_pending(scope, freshness, context)).await;
        }
        let lists_nothing = match scope {
            // Consumers read only the nsqds.
            Some(PendingScope::Lookup(_)) => pending.nsqds.is_empty(),
            _ => pending.additions() == 0,
        };
        if self.freshness == RegistryFreshness::Missing && lists_nothing {
            return Err(state.loading_error());
        }
        Ok(pending)
    }

    /// Whether the response may contain pending registrations. A linearizable read shows committed state only.
    pub(super) fn includes_pending(&self) -> bool {
        self.consistency != Consistency::Linearizable
    }

    /// Builds a large response from many short reads of the registry, with the pending registrations in a scope.
    /// `build` returns whether they have changed the response.
    pub(super) async fn respond_large(
        self,
        state: &AppState,
        client: &ClientSocket,
        pool: PoolKind,
        scope: Option<PendingScope>,
        build: impl FnOnce(&RegistryView<'_, S>, &mut PooledWriter) -> Result<bool, HttpError>
        + Send
        + 'static,
    ) -> ApiResponse {
        let (source, query_context) = (self.source.clone(), self.query_context);
        let built = async {
            let permit = state.response_pools.acquire(pool, client).await?;
            let pending = self.find_pending(state, || scope).await?;
            let built = permit.build(move |writer| {
                build(&RegistryView::new(&source, &pending, query_context), writer)
            });
            built.await
        };
        match built.await {
            Ok((has_pending, body)) => {
                state.response_pools.track(pool, client, &body);
                self.mark_if_stale(Ok(ApiResponse::from_json_body(body)), has_pending)
            }
            Err(error) => self.mark_if_stale(Err(error), false),
        }
    }

    /// Marks the response if it is stale or has pending registrations. Error responses can be stale as well.
    pub(super) fn mark_if_stale(
        &self,
        response: Result<ApiResponse, HttpError>,
        has_pending: bool,
    ) -> ApiResponse {
        let response = response.unwrap_or_else(ApiResponse::from);
        let reason = match self.consistency {
            Consistency::Stale => StaleReason::Requested,
            Consistency::Default | Consistency::Linearizable => StaleReason::NoQuorum,
        };
        match self.staleness {
            Some(staleness) => response.mark_stale(reason, staleness),
            None if self.freshness == RegistryFreshness::Missing => {
                response.mark_stale_without_age(reason)
            }
            None if has_pending => response.mark_stale(StaleReason::Pending, Duration::ZERO),
            None => response,
        }
    }
}

impl RegistryRead {
    fn new(state: &AppState, node: NodeHandle, consistency: Consistency, is_stale: bool) -> Self {
        let staleness = is_stale.then(|| node.staleness());
        RegistryRead {
            freshness: RegistryFreshness::with_staleness(staleness.unwrap_or_default()),
            query_context: state.query_context(node.now()),
            source: node,
            consistency,
            staleness,
        }
    }

    /// Builds a small response from several reads of the registry.
    pub(super) fn respond_small(
        &self,
        query: impl FnOnce(&NodeHandle, QueryContext) -> Result<ApiResponse, HttpError>,
    ) -> ApiResponse {
        self.mark_if_stale(query(&self.source, self.query_context), false)
    }

    /// Whether no quorum has confirmed this read.
    pub(super) fn is_stale(&self) -> bool {
        self.staleness.is_some()
    }

    /// Starts to watch a topic, or the list of topics.
    pub(super) fn watch(&self, topic: Option<&str>) -> TopicWatch {
        self.source.watch(topic)
    }

    /// Returns a read of the registry's current state that relies on the barrier of this read.
    pub(super) fn without_new_barrier(&self, state: &AppState) -> RegistryRead {
        let node = self.source.clone();
        RegistryRead::new(state, node, self.consistency, self.is_stale())
    }

    /// Repeats this read with a new barrier.
    pub(super) async fn with_new_barrier(
        &self,
        state: &AppState,
    ) -> Result<RegistryRead, HttpError> {
        read_after_barrier(
            state,
            self.consistency,
            Instant::now() + READ_BARRIER_TIMEOUT,
        )
        .await
    }

    /// How long the topic's producers stay the same without an event; `None` if indefinitely.
    pub(super) fn time_until_expiry(&self, topic: &str) -> Option<Duration> {
        let query_context = self.query_context;
        let expires_at = self
            .source
            .read(|db| db.next_expiry(topic, query_context))?;
        Some(Duration::from_millis(
            expires_at.saturating_sub(query_context.now),
        ))
    }

    /// Whether this member's registry matches the cluster's and its staleness is within the limit, or the client accepts
    /// stale responses anyway.
    pub(super) fn is_current(&self, max_staleness: Duration) -> bool {
        self.is_stale()
            || (self.source.matches_cluster() && self.source.staleness() <= max_staleness)
    }
}
