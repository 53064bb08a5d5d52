//! Lists the operations of the HTTP interface, with what neither the router nor the types say.

use std::collections::BTreeMap;

use schemars::generate::SchemaGenerator;
use schemars::{JsonSchema, Schema};
use serde_json::{Value, json};

use crate::access::Denied;
use crate::api::{
    ChangedMember, Channels, ClusterHealth, ClusterStatus, Explained, History, IdleNames, Info,
    Lookup, Members, Nodes, Nsqds, PinnedNames, Registrations, ScrapeTargets, Topics,
};
use crate::http::error::{HttpError, ProfileError};
use Kind::{Boolean, Name, OneOf, Pattern, Text, UpTo};

/// What a client can do, and what it gets.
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
    pub(super) kind: Kind,
    pub(super) example: &'static str,
    /// A value that is rejected, if there is one.
    pub(super) invalid: &'static [&'static str],
}

/// The values that an argument accepts.
#[derive(Clone, Copy)]
pub(super) enum Kind {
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

impl Kind {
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

const DURATION: Kind = Pattern(r"^(0|(([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|ms|s|m|h))+)$");
const LONG_DURATION: Kind = Pattern(r"^(0|(([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|ms|s|m|h|d|w))+)$");
const ID_OR_DURATION: Kind =
    Pattern(r"^([0-9]+|(([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|ms|s|m|h|d|w))+)$");
const HOST_AND_PORT: Kind = Pattern("^.+:[0-9]{1,5}$");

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
    ("Lookups", "What nsqds have registered."),
    ("Changes", "Topics, channels and tombstones."),
    ("Cluster", "The members."),
    ("Probes", "Whether a member works."),
    ("Diagnosis", "How a member works."),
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
    "A topic."
    TOPIC_NAME "topic" true (Name) "orders" ["bad!"]
    "A topic."
    ONE_TOPIC "topic" false (Text) "orders" []
    "A topic."
    CHANNEL_NAME "channel" true (Name) "billing" ["bad!"]
    "A channel."
    SET "set" false (Name) "shop" ["bad!"]
    "A set of declared names."
    SET_NAME "set" true (Name) "shop" ["bad!"]
    "A set of declared names."
    ONE_CHANNEL "channel" false (Name) "billing" ["bad!"]
    "A channel. Without it, the topic alone is meant."
    CONSISTENCY "consistency" false (OneOf(&["linearizable", "stale"])) "linearizable" ["soon"]
    "`linearizable` for an error instead of a stale answer, `stale` for the state of one member."
    WAIT "wait" false (DURATION) "10ms" ["long"]
    "How long to wait for another answer than `index`, up to 10 minutes."
    INDEX "index" false (Text) "398243393bc4ef61" []
    "The index of the answer that the client has."
    PRODUCER "producer" false (HOST_AND_PORT) "h1:4150" ["h1"]
    "An nsqd, by its address and either port."
    NODE "node" true (Text) "h1:4151" []
    "An nsqd, by its address and HTTP port."
    SINCE "since" false (ID_OR_DURATION) "1h" ["noon"]
    "How far to go back, or the id of the event before the first one."
    LIMIT "limit" false (UpTo(1000)) "10" ["0"]
    "The most events, from 1 to 1000. The default is 100."
    DRY_RUN "dry_run" false (LONG_DURATION) "168h" ["soon"]
    "Returns only what a retention of this length would remove."
    VERBOSE "verbose" false (Boolean) "true" []
    "Lists all checks."
    SYNC "sync" false (Boolean) "true" []
    "Also checks that the member follows a leader, is up to date, and can write."
    NEW_MEMBER "name" true (Pattern(r"^[^\s,=]+$")) "d" ["d,e"]
    "A member, by name. Those of the cluster also by id."
    MEMBER "name" true (Text) "d" []
    "A member, by name. Those of the cluster also by id."
    ADDRESS "address" true (HOST_AND_PORT) "d.example:4162" ["d.example"]
    "The member's address for the others."
    FORCE "force" false (Boolean) "false" ["maybe"]
    "`true` for a removal that can cost the quorum."
    TO "to" false (Text) "a" []
    "The next leader, by name or id. The default is the fastest voter that can take writes."
    PORT "port" false (UpTo(65535)) "9117" ["0"]
    "The port to scrape. The default is the HTTP port of each nsqd."
    SECONDS "seconds" false (UpTo(300)) "1" []
    "How long to measure, from 1 to 300. The default is 30."
}

pub(super) const NSQ: &str = "X-NSQ-Content-Type";
pub(super) const STALE: [&str; 3] = [
    "X-Raftlookupd-Consistency",
    "X-Raftlookupd-Staleness-Ms",
    "X-Raftlookupd-Stale-Reason",
];
pub(super) const ANSWER_INDEX: &str = "X-Raftlookupd-Index";
pub(super) const NO_SNIFF: &str = "X-Content-Type-Options";
pub(super) const GO_PPROF: &str = "X-Go-Pprof";
const BROWSER: [&str; 4] = [
    "Cache-Control",
    "Content-Security-Policy",
    "Referrer-Policy",
    NO_SNIFF,
];

/// All headers.
pub(super) const HEADERS: [(&str, &str); 15] = [
    (NSQ, "`nsq; version=1.0`, as nsqlookupd says."),
    (
        STALE[0],
        "`stale` if the newest changes may be missing, or the response contains pending registrations.",
    ),
    (
        STALE[2],
        "`no-quorum`, `requested`, or `pending` if a quorum exists but the response contains pending registrations.",
    ),
    (
        STALE[1],
        "The changes of this many milliseconds may be missing.",
    ),
    (
        ANSWER_INDEX,
        "Identifies the answer, for the argument `index`.",
    ),
    (NO_SNIFF, "`nosniff`."),
    (GO_PPROF, "`1`, so that `go tool pprof` prints the error."),
    ("Cache-Control", "`no-store` or `no-cache`."),
    ("Content-Disposition", "A name for the file."),
    ("Content-Encoding", "`gzip` if the client accepts it."),
    (
        "Content-Security-Policy",
        "Only the page's own files are loaded.",
    ),
    ("Referrer-Policy", "`no-referrer`."),
    ("Retry-After", "Seconds to wait."),
    ("WWW-Authenticate", "The scope that a token needs."),
    (
        "X-Accel-Buffering",
        "`no`, so that nginx passes events on at once.",
    ),
];

const TEXT: Content = Content::Other("text/plain", &[]);
const HTML: Content = Content::Other("text/html", &[]);
const METRICS: Content = Content::Other("text/plain", &["Content-Encoding"]);
const EVENTS: Content = Content::Other(
    "text/event-stream",
    &[NSQ, "Cache-Control", "X-Accel-Buffering"],
);
const BACKUP: Content = Content::Other("application/octet-stream", &[NSQ, NO_SNIFF]);
const PROFILE: Content = Content::Other(
    "application/octet-stream",
    &[NO_SNIFF, "Content-Disposition"],
);
const PAGE: Content = Content::Other("text/html", &BROWSER);
const FILE: Content = Content::Other("*/*", &BROWSER);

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
        AnswerTooLarge, Busy, ChannelNotFound, DiskFull, InvalidValue, NotFound, TooManyWatchers,
        TopicNotFound, ValueSize,
    };
    let unknown = &HttpError::UnknownMember(String::new());
    let refused = &HttpError::ChangeRefused(String::new());
    let [seconds, no_heap, in_use] = &[
        ProfileError::Seconds,
        ProfileError::NoHeap,
        ProfileError::HeapInUse,
    ]
    .map(HttpError::Profile);
    operations! {
        Lookups {
            "GET /lookup" (TOPIC, CONSISTENCY, WAIT, INDEX) json::<Lookup>() => [TopicNotFound, Busy, AnswerTooLarge]
            "Returns the nsqds that consumers of a topic connect to, and its channels."
            "GET /watch" (TOPIC, CONSISTENCY, INDEX) EVENTS => [TooManyWatchers]
            "Sends the answer of `/lookup` now, and again whenever it changes, as server-sent events."
            "GET /topics" (CONSISTENCY, WAIT, INDEX) json::<Topics>() => [Busy, AnswerTooLarge]
            "Lists the topics."
            "GET /channels" (TOPIC, CONSISTENCY, WAIT, INDEX) json::<Channels>() => [Busy, AnswerTooLarge]
            "Lists the channels of a topic."
            "GET /nodes" (CONSISTENCY) json::<Nodes>() => [Busy, AnswerTooLarge]
            "Lists the connected nsqds with their topics."
            "GET /debug" (CONSISTENCY) json::<Registrations>() => [Busy, AnswerTooLarge]
            "Lists the nsqds of each `CATEGORY:TOPIC:CHANNEL`, inactive ones included."
            "GET /nsqds" (CONSISTENCY) json::<Nsqds>() => [Busy, AnswerTooLarge]
            "Lists the connected nsqds, and the members that each is connected to."
            "GET /prometheus/targets" (PORT, CONSISTENCY) json::<ScrapeTargets>() => [Busy, AnswerTooLarge]
            "Lists the connected nsqds for `http_sd_configs` of Prometheus."
            "GET /explain" (TOPIC, PRODUCER, CONSISTENCY) json::<Explained>() => [TopicNotFound, Busy, AnswerTooLarge]
            "Says why a topic lists an nsqd, or hides it."
            "GET /events" (ONE_TOPIC, PRODUCER, SINCE, LIMIT, CONSISTENCY) json::<History>() => []
            "Says what changed, when, and who caused it."
            "GET /idle" (DRY_RUN, CONSISTENCY) json::<IdleNames>() => []
            "Lists the topics and channels without nsqds, and when they are removed."
            "GET /pinned" (SET, CONSISTENCY) json::<PinnedNames>() => [Busy, AnswerTooLarge]
            "Lists the topics and channels that are kept without nsqds, and the set that declares each."
        }
        Changes {
            "POST /topic/create" (TOPIC_NAME) Empty => []
            "Creates a topic."
            "POST /topic/delete" (TOPIC) Empty => []
            "Deletes a topic with its channels, if there is one."
            "POST /topic/pin" (TOPIC_NAME) Empty => [TopicNotFound]
            "Keeps a topic with its channels even without nsqds, whatever the retention."
            "POST /topic/unpin" (TOPIC_NAME) Empty => []
            "Lets the retention apply to a topic again."
            "POST /topic/tombstone" (TOPIC, NODE) Empty => []
            "Hides an nsqd from lookups of a topic for a while."
            "POST /channel/create" (TOPIC_NAME, CHANNEL_NAME) Empty => []
            "Creates a channel, and its topic."
            "POST /channel/delete" (TOPIC_NAME, CHANNEL_NAME) Empty => [ChannelNotFound]
            "Deletes a channel."
            "POST /channel/pin" (TOPIC_NAME, CHANNEL_NAME) Empty => [TopicNotFound, ChannelNotFound]
            "Keeps a channel without nsqds, whatever the retention."
            "POST /channel/unpin" (TOPIC_NAME, CHANNEL_NAME) Empty => []
            "Lets the retention apply to a channel again."
            "POST /declare" (SET_NAME, TOPIC_NAME, ONE_CHANNEL) Empty => [refused]
            "Creates a topic or channel if it is missing, and keeps it while the set declares it."
            "POST /withdraw" (SET_NAME, TOPIC_NAME, ONE_CHANNEL) Empty => [refused]
            "Ends that. Other sets and pins still keep the name."
        }
        Cluster {
            "GET /cluster/health" () json::<ClusterHealth>() => []
            "Says what is wrong with the cluster. If anything is, the status is 503."
            "GET /cluster/status" () json::<ClusterStatus>() => []
            "Describes the member that answers."
            "GET /cluster/members" () json::<Members>() => []
            "Lists the members."
            "POST /cluster/add" (NEW_MEMBER, ADDRESS) json::<ChangedMember>() => [refused]
            "Lets a new member join."
            "POST /cluster/remove" (MEMBER, FORCE) json::<ChangedMember>() => [unknown, refused]
            "Removes a member."
            "POST /cluster/move" (MEMBER, ADDRESS) json::<ChangedMember>() => [unknown, refused]
            "Records a member's new address."
            "POST /cluster/transfer-leader" (TO) json::<ChangedMember>() => [unknown, refused]
            "Makes another member the leader."
            "GET /cluster/backup" (CONSISTENCY) BACKUP => [Busy, DiskFull]
            "Returns the whole registry as a file for `raftlookupd restore`."
        }
        Probes {
            "GET /ping" () TEXT => []
            "Answers `OK`, like nsqlookupd."
            "GET /livez" (VERBOSE) TEXT => []
            "Answers `ok` if the process works."
            "GET /readyz" (VERBOSE, SYNC) TEXT => []
            "Answers `ok` if the member answers lookups. Otherwise the status is 503, and the text says why."
        }
        Diagnosis {
            "GET /info" () json::<Info>() => []
            "Returns the version of nsqlookupd that is implemented."
            "GET /metrics" () METRICS => [Busy]
            "Returns the metrics for Prometheus."
            "GET /openapi.json" () json::<BTreeMap<String, Value>>() => []
            "Describes this interface for programs, in OpenAPI 3.1."
            "GET /ui" () PAGE => []
            "Returns the page for operators."
            "GET /ui/{file}" () FILE => [NotFound]
            "Returns a file of that page."
            "GET /config/log_level" () json::<u8>() => []
            "Returns the log level, from 1 (debug) to 5 (fatal)."
            "PUT /config/log_level" () json::<u8>() => [InvalidValue, ValueSize]
            "Changes the log level to the name in the body, until the member restarts."
            "GET /debug/pprof" () HTML => []
            "Lists the profiles for `go tool pprof`."
            "GET /debug/pprof/cmdline" () TEXT => []
            "Returns the command line, its words separated by NUL."
            "GET /debug/pprof/profile" (SECONDS) PROFILE => [seconds, no_heap, in_use]
            "Measures where the member spends CPU time."
            "GET /debug/pprof/heap" () PROFILE => [no_heap, in_use]
            "Says where the member's memory was allocated."
        }
    }
}

/// What an error means, and what to do about it.
pub(super) fn meaning(error: &HttpError) -> &'static str {
    match error {
        HttpError::InvalidRequest => {
            "The request has a bad percent escape, a `;` or an argument that is not UTF-8, or is incomplete."
        }
        HttpError::MissingArg(_) => "The argument is missing.",
        HttpError::InvalidArg(_) => "The value of the argument is not valid.",
        HttpError::TopicNotFound | HttpError::TopicDeleted(_) => "There is no such topic.",
        HttpError::ChannelNotFound => "The topic has no such channel.",
        HttpError::Denied(Denied::Unauthorized(..)) => "The request needs a valid token.",
        HttpError::Denied(Denied::Forbidden(..)) => "The token does not have the scope.",
        HttpError::CrossOrigin => "A web page of another origin has requested the change.",
        HttpError::NotFound => "There is no such path.",
        HttpError::MethodNotAllowed(_) => "The path has other methods; `Allow` lists them.",
        HttpError::InvalidValue => "The body is not a log level.",
        HttpError::ValueSize => "The body is empty or too long.",
        HttpError::Profile(_) => "The text says why there is no profile.",
        HttpError::BodyTooLarge => "The body is longer than 1 MiB.",
        HttpError::BodyTooSlow => "The body did not arrive within 10 seconds.",
        HttpError::Loading(_) => "The member is starting. Try another one.",
        HttpError::NoQuorum => "The member has no quorum. Nothing was changed.",
        HttpError::DiskFull => "A disk or memory is almost full. Nothing was changed.",
        HttpError::UnknownMember(_) => "There is no such member.",
        HttpError::ChangeRefused(_) => {
            "The change is not safe, or not possible now. `reason` says what to do."
        }
        HttpError::OutcomeUnknown => "The change was not confirmed in time. It may still happen.",
        HttpError::Busy => "The member is busy with other long answers. Try again.",
        HttpError::TooManyWatchers => "Too many clients wait for changes here. Try another member.",
        HttpError::TooManyRequests => "The client has sent too many requests within a second.",
        HttpError::AnswerTooLarge => "The answer does not fit into the memory for long answers.",
        HttpError::Internal => "The member has failed. Its log says why.",
    }
}
