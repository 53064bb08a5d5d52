//! Provides the registry to reads with the requested consistency, adds pending registrations, and marks stale
//! responses.

use std::time::{Duration, Instant};

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use raftlookupd_raft::storage::registry::db::Lifetimes;
use raftlookupd_raft::{Registry, Watch};

use crate::http::Context;
use crate::http::answer::{Answer, StaleReason};
use crate::http::arguments::Arguments;
use crate::http::cache::CacheQuery;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;
use crate::http::long_answers::{AnswerPool, BuiltBody, NotBuilt, Page, PooledPage};
use crate::http::pages::{Listing, Sizes, Validity};
use crate::metrics::Read;
use crate::nsqd::keeper::Keeper;
use crate::nsqd::owner::{Pending, PendingScan, Scope};

/// Longer than an election, and short enough to respond within a second.
pub(super) const BARRIER: Duration = Duration::from_millis(900);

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
    pub(super) fn of(arguments: &Arguments) -> Result<Consistency, HttpError> {
        match arguments.get("consistency").as_deref() {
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
        let arguments = Arguments::parse(query).ok();
        arguments.map_or(Ok(Consistency::Default), |arguments| {
            Consistency::of(&arguments)
        })
    }
}

/// The registry, with its staleness for one read.
pub(super) struct RegistryRead {
    registry: Registry,
    lifetimes: Lifetimes,
    consistency: Consistency,
    /// Set if the registry may miss changes from up to this long ago.
    staleness: Option<Duration>,
}

/// Waits up to `barrier_timeout` for a read barrier (ReadIndex; Raft thesis, 6.4), unless the client requests a stale
/// read. A read that must be linearizable waits up to [`BARRIER_TIMEOUT`] instead.
pub(super) async fn begin_read(
    context: &Context,
    consistency: Consistency,
    barrier: Duration,
) -> Result<RegistryRead, HttpError> {
    let started = Instant::now();
    let registry = context.registry().await?;
    let waited = started.elapsed();
    let stale = match consistency {
        Consistency::Stale => true,
        Consistency::Default => {
            let confirmed = registry.barrier(barrier.saturating_sub(waited));
            confirmed.await.is_err()
        }
        Consistency::Linearizable => {
            registry.barrier(BARRIER.saturating_sub(waited)).await?;
            false
        }
    };
    context.metrics.read(match (stale, consistency) {
        (false, _) => Read::Linearizable,
        (true, Consistency::Stale) => Read::Stale,
        (true, _) => Read::Degraded,
    });
    Ok(RegistryRead {
        staleness: stale.then(|| registry.staleness()),
        lifetimes: context.lifetimes(&registry),
        consistency,
        registry,
    })
}

impl RegistryRead {
    /// Serves a listing from the cache if possible. Otherwise a small response is written under one lock, and a large
    /// response page by page.
    pub(super) async fn list(
        &self,
        context: &Context,
        client: &ClientSocket,
        listing: &Listing,
    ) -> Answer {
        let mut search = self.search_pending(context, || listing.scope());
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
                self.lifetimes.now,
            ));
            let cached = context.cache.get(query).map(Ok);
            if let Some(body) = cached.or_else(|| self.list_short(context, query, pending)) {
                return self.marked(body.map(Answer::built), query.has_pending());
            }
        }
        let pool = listing
            .topic()
            .map_or(AnswerPool::Registry, |_| AnswerPool::Topic);
        let listing = listing.clone();
        let long = self.build_long(
            context,
            client,
            pool,
            search,
            query,
            move |registry, pending, page, lifetimes| {
                listing.write(registry, pending, Sizes::default(), lifetimes, page)
            },
        );
        // Boxed, because this future would enlarge the future of every read, and slow down the small ones.
        Box::pin(long).await
    }

    /// Returns `None` if the response is too large to be written under one lock.
    fn list_short(
        &self,
        context: &Context,
        query: &CacheQuery<'_>,
        pending: &Pending,
    ) -> Option<Result<BuiltBody, HttpError>> {
        let listing = query.listing;
        let written = self.registry.read(|db| {
            listing
                .is_short(db, pending)
                .then(|| listing.at_once(db, pending, self.lifetimes))
        })?;
        let Some((body, validity)) = written else {
            return Some(Err(HttpError::TopicNotFound));
        };
        // Drop the spare capacity, which the cache would not count.
        let body = BuiltBody::from(vec![body.into_boxed_slice().into()]);
        if let Some(validity) = validity {
            context.cache.keep_short(query, validity, &body);
        }
        Some(Ok(body))
    }

    /// Builds a response on the thread of a pool. If there is a `query`, the response is shared with other requests
    /// through the cache.
    async fn build_long(
        &self,
        context: &Context,
        client: &ClientSocket,
        pool: AnswerPool,
        search: PendingSearch,
        query: Option<CacheQuery<'_>>,
        build: impl FnOnce(
            &Registry,
            &mut Pending,
            &mut PooledPage,
            Lifetimes,
        ) -> Result<Option<Validity>, HttpError>
        + Send
        + 'static,
    ) -> Answer {
        let (registry, lifetimes) = (self.registry.clone(), self.lifetimes);
        let build = move |page: &mut PooledPage| {
            let mut pending = search.finish(&registry, page)?;
            let validity = build(&registry, &mut pending, page, lifetimes)?;
            Ok::<_, HttpError>((validity, !pending.is_empty()))
        };
        let built = async {
            let turn = context.long_answers.turn(pool, client).await?;
            if let Some(query) = &query
                && let Some(body) = context.cache.get(query)
            {
                return Ok((body, query.has_pending()));
            }
            let ((validity, has_pending), body) = turn.build(build).await?;
            // Insert before the permit is released, so that the next request finds the response.
            if let Some((query, validity)) = query.as_ref().zip(validity) {
                context.cache.keep_long(query, validity, &body);
            }
            Ok((body, has_pending))
        };
        match built.await {
            Ok((body, has_pending)) => self.marked(Ok(Answer::built(body)), has_pending),
            Err(error) => self.marked(Err(error), false),
        }
    }

    /// Starts the search for the pending registrations in a scope.
    fn search_pending(
        &self,
        context: &Context,
        scope: impl FnOnce() -> Option<Scope>,
    ) -> PendingSearch {
        let is_needed = context.keeper.may_have_pending() && self.includes_pending();
        match is_needed.then(scope).flatten() {
            Some(scope) => {
                let scan = PendingScan::new(scope, self.lifetimes);
                PendingSearch::Running(Box::new((context.keeper.clone(), scan)))
            }
            None => PendingSearch::Done(Pending::default()),
        }
    }

    /// Builds a small response from several reads of the registry.
    pub(super) fn reads(
        &self,
        query: impl FnOnce(&Registry, Lifetimes) -> Result<Answer, HttpError>,
    ) -> Answer {
        self.marked(query(&self.registry, self.lifetimes), false)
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
    pub(super) fn watch(&self, topic: Option<&str>) -> Watch {
        self.registry.watch(topic)
    }

    /// Returns a read of the registry's current state that relies on the barrier of this read.
    pub(super) fn again(&self, context: &Context) -> RegistryRead {
        RegistryRead {
            registry: self.registry.clone(),
            lifetimes: context.lifetimes(&self.registry),
            consistency: self.consistency,
            staleness: self.staleness.map(|_| self.registry.staleness()),
        }
    }

    /// Repeats this read with a new barrier.
    pub(super) async fn renewed(&self, context: &Context) -> Result<RegistryRead, HttpError> {
        begin_read(context, self.consistency, BARRIER).await
    }

    /// How long the topic's producers stay the same without an event; `None` if indefinitely.
    pub(super) fn until_expiry(&self, topic: &str) -> Option<Duration> {
        let lifetimes = self.lifetimes;
        let at = self.registry.read(|db| db.next_expiry(topic, lifetimes))?;
        Some(Duration::from_millis(at.saturating_sub(lifetimes.now)))
    }

    /// Whether this member's staleness is within the limit, or the client accepts stale responses anyway.
    pub(super) fn is_current(&self, within: Duration) -> bool {
        self.is_stale() || self.registry.staleness() <= within
    }

    /// Builds a large response from many short reads of the registry, with committed state only.
    pub(super) async fn long(
        self,
        context: &Context,
        client: &ClientSocket,
        pool: AnswerPool,
        build: impl FnOnce(&Registry, &mut PooledPage, Lifetimes) -> Result<(), HttpError>
        + Send
        + 'static,
    ) -> Answer {
        self.long_with_pending(
            context,
            client,
            pool,
            None,
            move |registry, _, page, lifetimes| build(registry, page, lifetimes),
        )
        .await
    }

    /// Builds a large response that includes the pending registrations in a scope. `build` must remove those
    /// registrations that it does not put into the response.
    pub(super) async fn long_with_pending(
        self,
        context: &Context,
        client: &ClientSocket,
        pool: AnswerPool,
        scope: Option<Scope>,
        build: impl FnOnce(&Registry, &mut Pending, &mut PooledPage, Lifetimes) -> Result<(), HttpError>
        + Send
        + 'static,
    ) -> Answer {
        let search = self.search_pending(context, || scope);
        let long = self.build_long(
            context,
            client,
            pool,
            search,
            None,
            move |registry, pending, page, lifetimes| {
                build(registry, pending, page, lifetimes).map(|()| None)
            },
        );
        long.await
    }

    /// Marks the response if it is stale or has pending registrations. Error responses can be stale as well.
    pub(super) fn marked(&self, answer: Result<Answer, HttpError>, has_pending: bool) -> Answer {
        let answer = answer.unwrap_or_else(Answer::from);
        match (self.staleness, self.consistency) {
            (Some(staleness), Consistency::Stale) => {
                answer.stale(StaleReason::Requested, staleness)
            }
            (Some(staleness), _) => answer.stale(StaleReason::NoQuorum, staleness),
            (None, _) if has_pending => answer.stale(StaleReason::Pending, Duration::ZERO),
            (None, _) => answer,
        }
    }
}

/// The search for the pending registrations of one response.
enum PendingSearch {
    Running(Box<(Keeper, PendingScan)>),
    Done(Pending),
}

impl PendingSearch {
    /// Does one step, which is enough unless many nsqds or names are overdue. Returns the result once it is complete.
    fn step(&mut self, registry: &Registry) -> Option<&Pending> {
        if let PendingSearch::Running(running) = self {
            let (keeper, scan) = &mut **running;
            *self = PendingSearch::Done(keeper.scan_pending(scan, registry)?);
        }
        match self {
            PendingSearch::Running(_) => None,
            PendingSearch::Done(pending) => Some(pending),
        }
    }

    /// Runs the remaining steps, on the thread that builds a large response.
    fn finish(mut self, registry: &Registry, page: &mut PooledPage) -> Result<Pending, NotBuilt> {
        loop {
            self.step(registry);
            if let PendingSearch::Done(pending) = self {
                return Ok(pending);
            }
            page.done()?;
        }
    }
}
