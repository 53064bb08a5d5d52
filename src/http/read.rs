//! Provides the registry to reads with the requested consistency, adds pending registrations, and marks stale
//! responses.

use std::time::{Duration, Instant};

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use raftlookupd_raft::storage::registry::db::QueryContext;
use raftlookupd_raft::{NodeHandle, TopicWatch};

use crate::http::AppState;
use crate::http::cache::CacheQuery;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::http::listing::{Listing, PageSizes, Validity};
use crate::http::query::QueryParams;
use crate::http::response::{ApiResponse, StaleReason};
use crate::http::response_pool::{BodyWriter, BuildError, BuiltBody, PoolKind, PooledWriter};
use crate::metrics::ReadKind;
use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::{PendingRegistrations, PendingScan, PendingScope};

/// Longer than an election, and short enough to respond within a second.
pub(super) const BARRIER_TIMEOUT: Duration = Duration::from_millis(900);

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
            Some(_) => Err(HttpError::InvalidArg("CONSISTENCY")),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Consistency {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        let Some(query) = parts.uri.query() else {
            return Ok(Consistency::Default);
        };
        let params = QueryParams::parse(query).ok();
        params.map_or(Ok(Consistency::Default), |params| {
            Consistency::from_params(&params)
        })
    }
}

/// The registry, with its staleness for one read.
pub(super) struct RegistryRead {
    registry: NodeHandle,
    query_context: QueryContext,
    consistency: Consistency,
    /// Set if the registry may miss changes from up to this long ago.
    staleness: Option<Duration>,
}

/// Waits up to `barrier_timeout` for a read barrier (ReadIndex; Raft thesis, 6.4), unless the client requests a stale
/// read. A read that must be linearizable waits up to [`BARRIER_TIMEOUT`] instead.
pub(super) async fn begin_read(
    state: &AppState,
    consistency: Consistency,
    barrier_timeout: Duration,
) -> Result<RegistryRead, HttpError> {
    let started = Instant::now();
    let registry = state.registry().await?;
    let waited = started.elapsed();
    let is_stale = match consistency {
        Consistency::Stale => true,
        Consistency::Default => {
            let confirmed = registry.barrier(barrier_timeout.saturating_sub(waited));
            confirmed.await.is_err()
        }
        Consistency::Linearizable => {
            registry
                .barrier(BARRIER_TIMEOUT.saturating_sub(waited))
                .await?;
            false
        }
    };
    state.metrics.record_read(match (is_stale, consistency) {
        (false, _) => ReadKind::Linearizable,
        (true, Consistency::Stale) => ReadKind::Stale,
        (true, _) => ReadKind::Degraded,
    });
    Ok(RegistryRead {
        staleness: is_stale.then(|| registry.staleness()),
        query_context: state.query_context(&registry),
        consistency,
        registry,
    })
}

impl RegistryRead {
    /// Serves a listing from the cache if possible. Otherwise a small response is written under one lock, and a large
    /// response page by page.
    pub(super) async fn serve_listing(
        &self,
        state: &AppState,
        client: &ClientSocket,
        listing: &Listing,
    ) -> ApiResponse {
        let mut search = self.search_pending(state, || listing.pending_scope());
        // The result for one topic is small, and nsqds must not wait for the thread that builds large responses.
        while listing.topic().is_some() && search.step(&self.registry).is_none() {
            tokio::task::yield_now().await;
        }
        // Until the search is complete, it is unknown which cached response would match.
        let mut query = None;
        if let Some(pending) = search.step(&self.registry) {
            let query = query.insert(CacheQuery::new(
                listing,
                &self.registry,
                pending,
                self.query_context.now,
            ));
            let cached = state.cache.get(query).map(Ok);
            if let Some(body) = cached.or_else(|| self.build_small_listing(state, query, pending)) {
                return self
                    .mark_if_stale(body.map(ApiResponse::from_json_body), query.has_pending());
            }
        }
        let pool = listing
            .topic()
            .map_or(PoolKind::Registry, |_| PoolKind::Topic);
        let listing = listing.clone();
        let future = self.build_in_pool(
            state,
            client,
            pool,
            search,
            query,
            move |registry, pending, writer, query_context| {
                listing.write(
                    registry,
                    pending,
                    PageSizes::default(),
                    query_context,
                    writer,
                )
            },
        );
        // Boxed, because this future would enlarge the future of every read, and slow down the small ones.
        Box::pin(future).await
    }

    /// Returns `None` if the response is too large to be written under one lock.
    fn build_small_listing(
        &self,
        state: &AppState,
        query: &CacheQuery<'_>,
        pending: &PendingRegistrations,
    ) -> Option<Result<BuiltBody, HttpError>> {
        let listing = query.listing;
        let written = self.registry.read(|db| {
            listing
                .is_small(db, pending)
                .then(|| listing.to_bytes(db, pending, self.query_context))
        })?;
        let Some((body, validity)) = written else {
            return Some(Err(HttpError::TopicNotFound));
        };
        // Drop the spare capacity, which the cache would not count.
        let body = BuiltBody::from(vec![body.into_boxed_slice().into()]);
        if let Some(validity) = validity {
            state.cache.insert_small(query, validity, &body);
        }
        Some(Ok(body))
    }

    /// Builds a response on the thread of a pool. If there is a `query`, the response is shared with other requests
    /// through the cache.
    async fn build_in_pool(
        &self,
        state: &AppState,
        client: &ClientSocket,
        pool: PoolKind,
        search: PendingSearch,
        query: Option<CacheQuery<'_>>,
        build: impl FnOnce(
            &NodeHandle,
            &mut PendingRegistrations,
            &mut PooledWriter,
            QueryContext,
        ) -> Result<Option<Validity>, HttpError>
        + Send
        + 'static,
    ) -> ApiResponse {
        let (registry, query_context) = (self.registry.clone(), self.query_context);
        let build = move |writer: &mut PooledWriter| {
            let mut pending = search.finish(&registry, writer)?;
            let validity = build(&registry, &mut pending, writer, query_context)?;
            Ok::<_, HttpError>((validity, !pending.is_empty()))
        };
        let built = async {
            let permit = state.response_pools.acquire(pool, client).await?;
            if let Some(query) = &query
                && let Some(body) = state.cache.get(query)
            {
                return Ok((body, query.has_pending()));
            }
            let ((validity, has_pending), body) = permit.build(build).await?;
            // Insert before the permit is released, so that the next request finds the response.
            if let Some((query, validity)) = query.as_ref().zip(validity) {
                state.cache.insert_large(query, validity, &body);
            }
            Ok((body, has_pending))
        };
        match built.await {
            Ok((body, has_pending)) => {
                self.mark_if_stale(Ok(ApiResponse::from_json_body(body)), has_pending)
            }
            Err(error) => self.mark_if_stale(Err(error), false),
        }
    }

    /// Starts the search for the pending registrations in a scope.
    fn search_pending(
        &self,
        state: &AppState,
        scope: impl FnOnce() -> Option<PendingScope>,
    ) -> PendingSearch {
        let is_needed = state.owner.may_have_pending() && self.includes_pending();
        match is_needed.then(scope).flatten() {
            Some(scope) => {
                let scan = PendingScan::new(scope, self.query_context);
                PendingSearch::Running(Box::new((state.owner.clone(), scan)))
            }
            None => PendingSearch::Done(PendingRegistrations::default()),
        }
    }

    /// Builds a small response from several reads of the registry.
    pub(super) fn respond_small(
        &self,
        query: impl FnOnce(&NodeHandle, QueryContext) -> Result<ApiResponse, HttpError>,
    ) -> ApiResponse {
        self.mark_if_stale(query(&self.registry, self.query_context), false)
    }

    /// Whether the response may contain pending registrations. A linearizable read shows committed state only.
    pub(super) fn includes_pending(&self) -> bool {
        self.consistency != Consistency::Linearizable
    }

    /// Whether no quorum has confirmed this read.
    pub(super) fn is_stale(&self) -> bool {
        self.staleness.is_some()
    }

    /// Starts to watch a topic, or the list of topics.
    pub(super) fn watch(&self, topic: Option<&str>) -> TopicWatch {
        self.registry.watch(topic)
    }

    /// Returns a read of the registry's current state that relies on the barrier of this read.
    pub(super) fn without_new_barrier(&self, state: &AppState) -> RegistryRead {
        RegistryRead {
            registry: self.registry.clone(),
            query_context: state.query_context(&self.registry),
            consistency: self.consistency,
            staleness: self.staleness.map(|_| self.registry.staleness()),
        }
    }

    /// Repeats this read with a new barrier.
    pub(super) async fn with_new_barrier(
        &self,
        state: &AppState,
    ) -> Result<RegistryRead, HttpError> {
        begin_read(state, self.consistency, BARRIER_TIMEOUT).await
    }

    /// How long the topic's producers stay the same without an event; `None` if indefinitely.
    pub(super) fn time_until_expiry(&self, topic: &str) -> Option<Duration> {
        let query_context = self.query_context;
        let expires_at = self
            .registry
            .read(|db| db.next_expiry(topic, query_context))?;
        Some(Duration::from_millis(
            expires_at.saturating_sub(query_context.now),
        ))
    }

    /// Whether this member's registry matches the cluster's and its staleness is within the limit, or the client accepts
    /// stale responses anyway.
    pub(super) fn is_current(&self, max_staleness: Duration) -> bool {
        self.is_stale()
            || (self.registry.matches_cluster() && self.registry.staleness() <= max_staleness)
    }

    /// Builds a large response from many short reads of the registry, with committed state only.
    pub(super) async fn respond_large(
        self,
        state: &AppState,
        client: &ClientSocket,
        pool: PoolKind,
        build: impl FnOnce(&NodeHandle, &mut PooledWriter, QueryContext) -> Result<(), HttpError>
        + Send
        + 'static,
    ) -> ApiResponse {
        self.respond_large_with_pending(
            state,
            client,
            pool,
            None,
            move |registry, _, writer, query_context| build(registry, writer, query_context),
        )
        .await
    }

    /// Builds a large response that includes the pending registrations in a scope. `build` must remove those
    /// registrations that it does not put into the response.
    pub(super) async fn respond_large_with_pending(
        self,
        state: &AppState,
        client: &ClientSocket,
        pool: PoolKind,
        scope: Option<PendingScope>,
        build: impl FnOnce(
            &NodeHandle,
            &mut PendingRegistrations,
            &mut PooledWriter,
            QueryContext,
        ) -> Result<(), HttpError>
        + Send
        + 'static,
    ) -> ApiResponse {
        let search = self.search_pending(state, || scope);
        let future = self.build_in_pool(
            state,
            client,
            pool,
            search,
            None,
            move |registry, pending, writer, query_context| {
                build(registry, pending, writer, query_context).map(|()| None)
            },
        );
        future.await
    }

    /// Marks the response if it is stale or has pending registrations. Error responses can be stale as well.
    pub(super) fn mark_if_stale(
        &self,
        response: Result<ApiResponse, HttpError>,
        has_pending: bool,
    ) -> ApiResponse {
        let response = response.unwrap_or_else(ApiResponse::from);
        match (self.staleness, self.consistency) {
            (Some(staleness), Consistency::Stale) => {
                response.mark_stale(StaleReason::Requested, staleness)
            }
            (Some(staleness), _) => response.mark_stale(StaleReason::NoQuorum, staleness),
            (None, _) if has_pending => response.mark_stale(StaleReason::Pending, Duration::ZERO),
            (None, _) => response,
        }
    }
}

/// The search for the pending registrations of one response.
enum PendingSearch {
    Running(Box<(OwnerHandle, PendingScan)>),
    Done(PendingRegistrations),
}

impl PendingSearch {
    /// Does one step, which is enough unless many nsqds or names are overdue. Returns the result once it is complete.
    fn step(&mut self, registry: &NodeHandle) -> Option<&PendingRegistrations> {
        if let PendingSearch::Running(running) = self {
            let (owner, scan) = &mut **running;
            *self = PendingSearch::Done(owner.scan_pending(scan, registry)?);
        }
        match self {
            PendingSearch::Running(_) => None,
            PendingSearch::Done(pending) => Some(pending),
        }
    }

    /// Runs the remaining steps, on the thread that builds a large response.
    fn finish(
        mut self,
        registry: &NodeHandle,
        writer: &mut PooledWriter,
    ) -> Result<PendingRegistrations, BuildError> {
        loop {
            self.step(registry);
            if let PendingSearch::Done(pending) = self {
                return Ok(pending);
            }
            writer.end_page()?;
        }
    }
}
