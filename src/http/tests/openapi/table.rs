//! Lists the operations of the HTTP API, with the details that cannot be derived from the router or the types.

use std::collections::BTreeMap;

use schemars::generate::SchemaGenerator;
use schemars::{JsonSchema, Schema};
use serde_json::{Value, json};

use crate::api::{
    ChangedMember, ChannelGaps, Channels, ClusterHealth, ClusterStatus, Coverage, Explained,
    History, IdleNames, Info, Lookup, Members, Names, Nodes, Nsqds, PinnedNames, Registrations,
    ScrapeTargets, Topics,
};
use crate::auth::AuthError;
use crate::http::error::{HttpError, ProfileError};
use ArgumentKind::{Boolean, Name, OneOf, Pattern, Text, UpTo};

/// A route with its arguments, response and errors.
pub(super) struct Operation {
    /// One of [`GROUPS`].
    pub(super) group: &'static str,
    /// `METHOD PATH`.
    pub(super) route: &'static str,
    pub(super) summary: &'static str,
    pub(super) arguments: Vec<Argument>,
    pub(super) content: Content,
    /// The errors that do not follow from the method and the arguments.
    pub(super) errors: Vec<HttpError>,
}

/// An argument in the query.
#[derive(Clone, Copy)]
pub(super) struct Argument {
    pub(super) name: &'static str,
    pub(super) summary: &'static str,
    pub(super) is_required: bool,
    pub(super) kind: ArgumentKind,
    pub(super) example: &'static str,
    /// A value that is rejected, if there is one.
    pub(super) invalid: &'static [&'static str],
}

/// The values that an argument accepts.
#[derive(Clone, Copy)]
pub(super) enum ArgumentKind {
    Text,
    /// A text that matches this regular expression.
    Pattern(&'static str),
    /// The name of a topic, channel or set.
    Name,
    OneOf(&'static [&'static str]),
    Boolean,
    /// An integer from 1 to this maximum.
    UpTo(u32),
}

impl ArgumentKind {
    pub(super) fn schema(self) -> Value {
        match self {
            Text => json!({ "type": "string" }),
            Pattern(pattern) => json!({ "type": "string", "pattern": pattern }),
            Name => {
                json!({ "type": "string", "pattern": "^[.a-zA-Z0-9_-]+(#ephemeral)?$", "maxLength": 64 })
            }
            OneOf(values) => json!({ "type": "string", "enum": values }),
            Boolean => json!({ "type": "boolean" }),
            UpTo(maximum) => json!({ "type": "integer", "minimum": 1, "maximum": maximum }),
        }
    }
}

impl Argument {
    /// The example, with the type of the schema.
    pub(super) fn typed_example(&self) -> Value {
        match self.kind {
            Boolean | UpTo(_) => self.example.parse().unwrap(),
            _ => self.example.into(),
        }
    }
}

const DURATION: ArgumentKind = Pattern(r"^(0|(([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|ms|s|m|h))+)$");
const DURATION_WITH_DAYS: ArgumentKind =
    Pattern(r"^(0|(([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|ms|s|m|h|d|w))+)$");
const ID_OR_DURATION: ArgumentKind =
    Pattern(r"^([0-9]+|(([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|ms|s|m|h|d|w))+)$");
const HOST_AND_PORT: ArgumentKind = Pattern("^.+:[0-9]{1,5}$");

/// The body of a response.
pub(super) enum Content {
    Empty,
    Json(fn(&mut SchemaGenerator) -> Schema),
    /// A media type, with the headers that come with it.
    Other(&'static str, &'static [&'static str]),
}

fn json<T: JsonSchema>() -> Content {
    Content::Json(SchemaGenerator::subschema_for::<T>)
}

/// The sections of `docs/http.md`.
pub(super) const GROUPS: [(&str, &str); 5] = [
    (
        "Lookups",
        "These routes read the registry: the topics, channels and nsqds that the cluster knows.",
    ),
    (
        "Changes",
        "These routes change topics, channels and tombstones. Any member accepts them, but they require a quorum.",
    ),
    (
        "Cluster",
        "These routes report on the cluster and change its membership.",
    ),
    (
        "Probes",
        "These routes are for load balancers and orchestrators. They need no token and have no rate limit.",
    ),
    (
        "Diagnosis",
        "These routes help you to monitor and debug a single member.",
    ),
];

macro_rules! arguments {
    ($($id:ident $name:literal $is_required:literal ($kind:expr) $example:literal [$($invalid:literal)?] $summary:literal)*) => {
        $(const $id: Argument = Argument {
            name: $name,
            summary: $summary,
            is_required: $is_required,
            kind: $kind,
            example: $example,
            invalid: &[$($invalid)?],
        };)*
    };
}

// Name, whether it is required, its values, an example, a value that is rejected, and the meaning.
arguments! {
    TOPIC "topic" true (Text) "orders" []
    "The topic's name."
    TOPIC_NAME "topic" true (Name) "orders" ["bad!"]
    "The topic's name."
    ONE_TOPIC "topic" false (Text) "orders" []
    "Return only the events of this topic."
    CHANNEL_NAME "channel" true (Name) "billing" ["bad!"]
    "The channel's name."
    SET "set" false (Name) "shop" ["bad!"]
    "Return only the topics and channels that this set declares."
    SET_NAME "set" true (Name) "shop" ["bad!"]
    "The name of the set of declarations."
    GAP_TOPIC "topic" false (Name) "orders" ["bad!"]
    "Check only this topic."
    GAP_CHANNEL "channel" false (Name) "billing" ["bad!"]
    "Check only this channel, even if it is not declared. It requires `topic`."
    COVERAGE_CHANNEL "channel" false (Name) "billing" ["bad!"]
    "Check only this channel, and name the nsqds that lack it. It requires `topic`."
    GAP_PRODUCER "producer" false (HOST_AND_PORT) "h1:4150" ["h1"]
    "Check only this nsqd, given as its broadcast address and its TCP port."
    ONE_CHANNEL "channel" false (Name) "billing" ["bad!"]
    "The channel's name. Without it, the request applies to the topic itself."
    CONSISTENCY "consistency" false (OneOf(&["linearizable", "stale"])) "linearizable" ["soon"]
    "`linearizable` returns an error instead of a stale response. `stale` reads the member's local state without contacting the leader."
    WAIT "wait" false (DURATION) "10ms" ["long"]
    "How long to wait for a response that differs from `index`, such as `30s`. The maximum is 10 minutes."
    INDEX "index" false (Text) "398243393bc4ef61" []
    "The `X-Raftlookupd-Index` of the last response that the client received."
    PRODUCER "producer" false (HOST_AND_PORT) "h1:4150" ["h1"]
    "Limit the response to this nsqd, given as its broadcast address and its TCP or HTTP port."
    NODE "node" true (Text) "h1:4151" []
    "The nsqd to hide, given as its broadcast address and HTTP port."
    SINCE "since" false (ID_OR_DURATION) "1h" ["noon"]
    "Return only events newer than this duration, such as `24h`, or events after the one with this ID."
    DISTINCT "distinct" false (Boolean) "true" ["maybe"]
    "Set to `true` to list an unregistration once, instead of once for each member that the nsqd has told."
    LIMIT "limit" false (UpTo(1000)) "10" ["0"]
    "The maximum number of events, from 1 to 1000. The default is 100."
    DRY_RUN "dry_run" false (DURATION_WITH_DAYS) "168h" ["soon"]
    "Return only what would expire with this retention period, such as `168h`."
    VERBOSE "verbose" false (Boolean) "true" []
    "List the result of each check."
    SYNC "sync" false (Boolean) "true" []
    "Also check that the member has a leader, is up to date, and can write."
    NEW_MEMBER "name" true (Pattern(r"^[^\s,=]+$")) "d" ["d,e"]
    "The new member's name."
    MEMBER "name" true (Text) "d" []
    "The member's name or ID. A word that could mean several members is refused; `id=4` means only an ID."
    ADDRESS "address" true (HOST_AND_PORT) "d.example:4162" ["d.example"]
    "The `host:port` at which the other members reach the member."
    FORCE "force" false (Boolean) "false" ["maybe"]
    "Set to `true` to remove the member even if the cluster could lose its quorum."
    HIDDEN "hidden" false (Boolean) "true" ["maybe"]
    "Set to `true` to also list the nsqds that lookups omit, such as those whose only member has been away for too long."
    TO "to" false (Text) "a" []
    "The name or ID of the new leader; `id=4` means only an ID. The default is the fastest voter that can accept writes."
    PORT "port" false (UpTo(65535)) "9117" ["0"]
    "The port to scrape. The default is each nsqd's HTTP port."
    SECONDS "seconds" false (UpTo(300)) "1" []
    "How many seconds to profile for, from 1 to 300. The default is 30."
}

pub(super) const NSQ_CONTENT_TYPE_HEADER: &str = "X-NSQ-Content-Type";
pub(super) const STALE_HEADERS: [&str; 3] = [
    "X-Raftlookupd-Consistency",
    "X-Raftlookupd-Staleness-Ms",
    "X-Raftlookupd-Stale-Reason",
];
pub(super) const INDEX_HEADER: &str = "X-Raftlookupd-Index";
pub(super) const NO_SNIFF_HEADER: &str = "X-Content-Type-Options";
pub(super) const GO_PPROF_HEADER: &str = "X-Go-Pprof";
const UI_HEADERS: [&str; 4] = [
    "Cache-Control",
    "Content-Security-Policy",
    "Referrer-Policy",
    NO_SNIFF_HEADER,
];

/// All headers.
pub(super) const HEADERS: [(&str, &str); 15] = [
    (
        NSQ_CONTENT_TYPE_HEADER,
        "Always `nsq; version=1.0`, as in nsqlookupd.",
    ),
    (
        STALE_HEADERS[0],
        "`stale` if the response may lack recent changes, or if it contains pending registrations.",
    ),
    (
        STALE_HEADERS[2],
        "Why the response is stale: `no-quorum`, `requested` (by the client), or `pending` (there is a quorum, but the response contains pending registrations).",
    ),
    (
        STALE_HEADERS[1],
        "How far behind the cluster the response may be, in milliseconds. Absent if the member has no registry yet.",
    ),
    (
        INDEX_HEADER,
        "Identifies the response's content. Pass it as `index` to wait for a change.",
    ),
    (NO_SNIFF_HEADER, "`nosniff`."),
    (
        GO_PPROF_HEADER,
        "`1`, so that `go tool pprof` prints the error.",
    ),
    ("Cache-Control", "`no-store` or `no-cache`."),
    ("Content-Disposition", "The suggested file name."),
    ("Content-Encoding", "`gzip` if the client accepts it."),
    (
        "Content-Security-Policy",
        "Restricts the web UI to loading its own files.",
    ),
    ("Referrer-Policy", "`no-referrer`."),
    ("Retry-After", "How many seconds to wait before retrying."),
    (
        "WWW-Authenticate",
        "Names the token scope that the route requires.",
    ),
    (
        "X-Accel-Buffering",
        "`no`, so that nginx forwards events without buffering them.",
    ),
];

const TEXT: Content = Content::Other("text/plain", &[]);
const HTML: Content = Content::Other("text/html", &[]);
const METRICS: Content = Content::Other("text/plain", &["Content-Encoding"]);
const EVENTS: Content = Content::Other(
    "text/event-stream",
    &[
        NSQ_CONTENT_TYPE_HEADER,
        "Cache-Control",
        "X-Accel-Buffering",
    ],
);
const BACKUP: Content = Content::Other(
    "application/octet-stream",
    &[NSQ_CONTENT_TYPE_HEADER, NO_SNIFF_HEADER],
);
const PROFILE: Content = Content::Other(
    "application/octet-stream",
    &[NO_SNIFF_HEADER, "Content-Disposition"],
);
const PAGE: Content = Content::Other("text/html", &UI_HEADERS);
const FILE: Content = Content::Other("*/*", &UI_HEADERS);

macro_rules! operations {
    ($($group:ident {$($route:literal ($($argument:expr),*) $content:expr => [$($error:expr),*] $summary:literal)*})*) => {
        vec![$($(Operation {
            group: stringify!($group),
            route: $route,
            summary: $summary,
            arguments: vec![$($argument),*],
            content: $content,
            errors: vec![$($error.clone()),*],
        }),*),*]
    };
}

/// Route, arguments, content, errors, and summary.
pub(super) fn operations() -> Vec<Operation> {
    use Content::Empty;
    use HttpError::{
        Busy, ChannelNotFound, DiskFull, InvalidValue, InvalidValueSize, NotFound,
        ResponseTooLarge, TooManyWatchers, TopicNotFound,
    };
    let unknown = &HttpError::UnknownMember(String::new());
    let refused = &HttpError::ChangeRefused(String::new());
    let [seconds, no_heap, in_use] = &[
        ProfileError::InvalidSeconds,
        ProfileError::HeapSamplingDisabled,
        ProfileError::HeapInUse,
    ]
    .map(HttpError::Profile);
    operations! {
        Lookups {
            "GET /lookup" (TOPIC, CONSISTENCY, WAIT, INDEX) json::<Lookup>() => [TopicNotFound, Busy, ResponseTooLarge]
            "Returns a topic's channels and the nsqds that its consumers should connect to."
            "GET /watch" (TOPIC, CONSISTENCY, INDEX) EVENTS => [TooManyWatchers]
            "Streams the response of `/lookup` as server-sent events: once immediately, then after every change."
            "GET /topics" (CONSISTENCY, WAIT, INDEX) json::<Topics>() => [Busy, ResponseTooLarge]
            "Lists all topics."
            "GET /channels" (TOPIC, CONSISTENCY, WAIT, INDEX) json::<Channels>() => [Busy, ResponseTooLarge]
            "Lists a topic's channels."
            "GET /names" (CONSISTENCY) json::<Names>() => [Busy, ResponseTooLarge]
            "Lists all topics with their channels."
            "GET /nodes" (CONSISTENCY) json::<Nodes>() => [Busy, ResponseTooLarge]
            "Lists the connected nsqds and their topics."
            "GET /debug" (CONSISTENCY) json::<Registrations>() => [Busy, ResponseTooLarge]
            "Lists the nsqds of each registration, including inactive nsqds, keyed by `CATEGORY:TOPIC:CHANNEL`."
            "GET /nsqds" (PRODUCER, HIDDEN, CONSISTENCY) json::<Nsqds>() => [Busy, ResponseTooLarge]
            "Lists the connected nsqds and the members that each nsqd is connected to."
            "GET /prometheus/targets" (PORT, CONSISTENCY) json::<ScrapeTargets>() => [Busy, ResponseTooLarge]
            "Lists the connected nsqds for Prometheus's HTTP service discovery (`http_sd_configs`)."
            "GET /explain" (TOPIC, PRODUCER, CONSISTENCY) json::<Explained>() => [TopicNotFound, Busy, ResponseTooLarge]
            "Explains why lookups of a topic list or hide an nsqd."
            "GET /events" (ONE_TOPIC, PRODUCER, SINCE, LIMIT, DISTINCT, CONSISTENCY) json::<History>() => []
            "Returns the event history: what changed, when, and who caused it."
            "GET /gaps" (GAP_TOPIC, GAP_CHANNEL, GAP_PRODUCER, CONSISTENCY) json::<ChannelGaps>() => [Busy, ResponseTooLarge]
            "Lists the declared channels that an nsqd lacks, although it has their topic."
            "GET /coverage" (GAP_TOPIC, COVERAGE_CHANNEL, CONSISTENCY) json::<Coverage>() => [Busy, ResponseTooLarge]
            "Counts, for each channel, the nsqds of its topic that have it and that lack it."
            "GET /idle" (DRY_RUN, CONSISTENCY) json::<IdleNames>() => []
            "Lists the topics and channels that have no nsqd, and when they expire."
            "GET /pinned" (SET, CONSISTENCY) json::<PinnedNames>() => [Busy, ResponseTooLarge]
            "Lists the topics and channels that are pinned or declared, and therefore do not expire."
        }
        Changes {
            "POST /topic/create" (TOPIC_NAME) Empty => []
            "Creates a topic."
            "POST /topic/delete" (TOPIC) Empty => []
            "Deletes a topic and its channels. Succeeds even if the topic does not exist."
            "POST /topic/pin" (TOPIC_NAME) Empty => [TopicNotFound]
            "Pins a topic, so that the topic and its channels do not expire when they have no nsqd."
            "POST /topic/unpin" (TOPIC_NAME) Empty => []
            "Unpins a topic, so that it can expire again if the members have a retention."
            "POST /topic/tombstone" (TOPIC, NODE) Empty => []
            "Hides an nsqd from lookups of a topic for the duration of `--tombstone-lifetime`."
            "POST /channel/create" (TOPIC_NAME, CHANNEL_NAME) Empty => []
            "Creates a channel, and its topic if necessary."
            "POST /channel/delete" (TOPIC_NAME, CHANNEL_NAME) Empty => [ChannelNotFound]
            "Deletes a channel."
            "POST /channel/pin" (TOPIC_NAME, CHANNEL_NAME) Empty => [TopicNotFound, ChannelNotFound]
            "Pins a channel, so that it does not expire when it has no nsqd."
            "POST /channel/unpin" (TOPIC_NAME, CHANNEL_NAME) Empty => []
            "Unpins a channel, so that it can expire again if the members have a retention."
            "POST /declare" (SET_NAME, TOPIC_NAME, ONE_CHANNEL) Empty => [refused]
            "Adds a topic or channel to a declared set, and creates it if necessary. Declared names do not expire."
            "POST /withdraw" (SET_NAME, TOPIC_NAME, ONE_CHANNEL) Empty => [refused]
            "Removes a topic or channel from a declared set. If the members have a retention, the name can then expire, unless it is pinned or in another set."
        }
        Cluster {
            "GET /cluster/health" () json::<ClusterHealth>() => []
            "Reports the cluster's health. The status is 503 if there is any problem."
            "GET /cluster/status" () json::<ClusterStatus>() => []
            "Returns the state of the responding member."
            "GET /cluster/members" () json::<Members>() => []
            "Lists the members and their addresses."
            "POST /cluster/add" (NEW_MEMBER, ADDRESS) json::<ChangedMember>() => [refused]
            "Adds a member, which joins the cluster when you start it."
            "POST /cluster/remove" (MEMBER, FORCE) json::<ChangedMember>() => [unknown, refused]
            "Removes a member from the cluster."
            "POST /cluster/move" (MEMBER, ADDRESS) json::<ChangedMember>() => [unknown, refused]
            "Changes a member's peer address."
            "POST /cluster/transfer-leader" (TO) json::<ChangedMember>() => [unknown, refused]
            "Transfers leadership to another member."
            "GET /cluster/backup" (CONSISTENCY) BACKUP => [Busy, DiskFull]
            "Downloads a backup of the registry, for use with `raftlookupd restore`."
        }
        Probes {
            "GET /ping" () TEXT => []
            "Returns `OK`, as nsqlookupd does."
            "GET /livez" (VERBOSE) TEXT => []
            "Liveness probe: returns `ok` if the process is working."
            "GET /readyz" (VERBOSE, SYNC) TEXT => []
            "Readiness probe: returns `ok` if the member can serve lookups, or status 503 with the reason."
        }
        Diagnosis {
            "GET /info" () json::<Info>() => []
            "Returns the nsqlookupd version that raftlookupd is compatible with."
            "GET /metrics" () METRICS => [Busy]
            "Returns metrics in the Prometheus text format."
            "GET /openapi.json" () json::<BTreeMap<String, Value>>() => []
            "Returns the OpenAPI 3.1 description of this API."
            "GET /ui" () PAGE => []
            "Serves the web UI."
            "GET /ui/{file}" () FILE => [NotFound]
            "Serves a static file of the web UI."
            "GET /config/log_level" () json::<u8>() => []
            "Returns the log level, from 1 (debug) to 5 (fatal)."
            "PUT /config/log_level" () json::<u8>() => [InvalidValue, InvalidValueSize]
            "Sets the member's log level until it restarts. The request body is the level's name, such as `debug`."
            "GET /debug/pprof" () HTML => []
            "Lists the profiles available to `go tool pprof`."
            "GET /debug/pprof/cmdline" () TEXT => []
            "Returns the member's command line, with NUL bytes between the arguments."
            "GET /debug/pprof/profile" (SECONDS) PROFILE => [seconds, no_heap, in_use]
            "Records and returns a CPU profile."
            "GET /debug/pprof/heap" () PROFILE => [no_heap, in_use]
            "Returns a heap profile."
        }
    }
}

/// What an error means, and what to do about it.
pub(super) fn error_meaning(error: &HttpError) -> &'static str {
    match error {
        HttpError::InvalidRequest => {
            "The request is incomplete, or its query contains an invalid percent escape, a `;` or invalid UTF-8."
        }
        HttpError::MissingArg(_) => {
            "A required argument is missing. The error code ends with the argument's name."
        }
        HttpError::InvalidArg(_) => {
            "An argument has an invalid value. The error code ends with the argument's name."
        }
        HttpError::TopicNotFound | HttpError::TopicDeleted(_) => "The topic does not exist.",
        HttpError::ChannelNotFound => "The channel does not exist.",
        HttpError::Auth(AuthError::Unauthorized(..)) => {
            "The route requires a token, and the request has no valid one."
        }
        HttpError::Auth(AuthError::Forbidden(..)) => {
            "The token lacks the scope that the route requires."
        }
        HttpError::CrossOrigin => {
            "A browser sent the request on behalf of a web page from another origin."
        }
        HttpError::NoLocalToken(_) | HttpError::WrongLocalToken => {
            "The member has no auth file. The scopes `cluster` and `debug` then need the token in its `local.token`."
        }
        HttpError::NotFound => "The path does not exist.",
        HttpError::MethodNotAllowed(_) => {
            "The path does not support this method. The `Allow` header lists the supported methods."
        }
        HttpError::InvalidValue => "The request body is not the name of a log level.",
        HttpError::InvalidValueSize => "The request body is empty or too long.",
        HttpError::Profile(_) => {
            "The profile could not be recorded. The plain-text body gives the reason."
        }
        HttpError::BodyTooLarge => "The request body exceeds 1 MiB.",
        HttpError::BodyTooSlow => "The request body did not arrive within 10 seconds.",
        HttpError::Loading(_) => "The member is still starting. Try another member.",
        HttpError::NoQuorum => "The member cannot reach a quorum. Nothing was changed.",
        HttpError::DiskFull => {
            "A member is almost out of disk space or memory. Nothing was changed."
        }
        HttpError::UnknownMember(_) => "The cluster has no member with this name or ID.",
        HttpError::ChangeRefused(_) => {
            "The change is unsafe or currently impossible. The `reason` field says what to do."
        }
        HttpError::OutcomeUnknown => {
            "The change was not confirmed in time. It may still take effect."
        }
        HttpError::Busy => "The member is busy with other large responses. Retry the request.",
        HttpError::TooManyWatchers => {
            "The member has reached its limit of watchers and long polls. Try another member."
        }
        HttpError::TooManyRequests => "The client has exceeded `--max-request-rate-per-client`.",
        HttpError::ResponseTooLarge => {
            "The response exceeds the memory reserved for large responses."
        }
        HttpError::Internal => "An internal error occurred. The member's log has the details.",
    }
}
