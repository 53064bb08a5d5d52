//! Escapes what Go accepts in a request target and hyper does not, such as `#`.
//!
//! hyper drops a `#` and everything after it, so `POST /topic/delete?topic=orders#ephemeral` would delete `orders`.
//! nsqlookupd treats `#` as data, and many HTTP clients send it unescaped.
//!
//! Only hyper knows where a body ends and the next request begins. So hyper receives at most one head at a time, and
//! [`RequestLengths`] holds the length of that head, and what hyper found in it: the length of the body that follows.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use axum::body::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Stands for the length of a chunked body, which is known only at its end.
const UNKNOWN_LENGTH: u64 = u64::MAX;

/// What hyper requires after a target. It rejects any other request.
const HTTP_VERSION_PREFIX: &[u8] = b"HTTP/1.";

/// The lengths of the current request, which the stream and the service share.
#[derive(Debug, Clone, Default)]
pub(super) struct RequestLengths(Arc<Lengths>);

#[derive(Debug, Default)]
struct Lengths {
    head: AtomicUsize,
    is_head_incomplete: AtomicBool,
    unread_body: AtomicU64,
}

impl RequestLengths {
    /// Records the length of a request's body as soon as hyper has parsed the head.
    pub(super) fn track(&self, body: Incoming) -> LengthTrackingBody {
        let length = if body.is_end_stream() {
            0
        } else {
            body.size_hint().exact().unwrap_or(UNKNOWN_LENGTH)
        };
        self.set_unread_body(length);
        let lengths = self.clone();
        LengthTrackingBody { body, lengths }
    }

    /// Whether the body has been read to its end.
    pub(super) fn is_body_read(&self) -> bool {
        self.unread_body() == 0
    }

    /// The bytes of the head that hyper has received, including the white space that it drops.
    pub(super) fn head(&self) -> usize {
        self.0.head.load(Ordering::Relaxed)
    }

    /// Whether hyper has received a part of a head, and waits for the rest.
    pub(super) fn is_head_incomplete(&self) -> bool {
        self.0.is_head_incomplete.load(Ordering::Relaxed)
    }

    fn set_head(&self, length: usize, is_complete: bool) {
        self.0.head.store(length, Ordering::Relaxed);
        self.0
            .is_head_incomplete
            .store(length > 0 && !is_complete, Ordering::Relaxed);
    }

    fn unread_body(&self) -> u64 {
        self.0.unread_body.load(Ordering::Relaxed)
    }

    fn set_unread_body(&self, length: u64) {
        self.0.unread_body.store(length, Ordering::Relaxed);
    }
}

/// A request's body, which reports its end.
pub(super) struct LengthTrackingBody {
    body: Incoming,
    lengths: RequestLengths,
}

impl Body for LengthTrackingBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if frame.is_none() {
            self.lengths.set_unread_body(0);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The position within a request.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
enum ParseState {
    /// In the method, or in empty lines before it.
    #[default]
    Method,
    Target,
    /// After this many bytes of the version.
    Version(usize),
    /// In a line after the version.
    Line,
    /// At the beginning of a header line. An empty one ends the head.
    LineStart,
    /// After the head.
    Body,
    /// In a request that hyper rejects.
    Invalid,
}

impl ParseState {
    fn advance(self, byte: u8) -> ParseState {
        match (self, byte) {
            (ParseState::Method, b' ') => ParseState::Target,
            (ParseState::Target, b' ') => ParseState::Version(0),
            (ParseState::Version(count), byte) => match HTTP_VERSION_PREFIX.get(count) {
                Some(expected) if *expected == byte => ParseState::Version(count + 1),
                Some(_) => ParseState::Invalid,
                None => ParseState::Line.advance(byte),
            },
            (ParseState::Line, b'\n') => ParseState::LineStart,
            (ParseState::LineStart, b'\r') => ParseState::LineStart,
            (ParseState::LineStart, b'\n') => ParseState::Body,
            (ParseState::LineStart, _) => ParseState::Line,
            (same, _) => same,
        }
    }
}

/// Whether hyper rejects or drops this byte in a target.
fn needs_escape(byte: u8) -> bool {
    matches!(byte, b'#' | b'"' | b'<' | b'>' | b'`' | 0x80..)
}

/// Whether this is exactly one ordinary head, whose target needs no escape. That is true of most requests, and this
/// check takes a fraction of the time of calling [`ParseState::advance`] for each byte.
fn is_plain_head(received: &[u8]) -> bool {
    let mut line_ends = memchr::memchr_iter(b'\n', received).peekable();
    let request_line = line_ends.peek().map(|end| &received[..*end]);
    request_line.is_some_and(is_plain_request_line)
        && line_ends
            .map(|end| &received[end + 1..])
            // An empty line ends the head, with or without a carriage return.
            .find(|rest| matches!(rest, [b'\r' | b'\n', ..]))
            .is_some_and(|rest| rest == b"\r\n")
}

/// Whether a line, without its LF, has a method, a target that needs no escape, and a version.
fn is_plain_request_line(line: &[u8]) -> bool {
    let mut parts = line.splitn(2, |byte| *byte == b' ');
    let [target_and_prefix @ .., b'0' | b'1', b'\r'] = parts.nth(1).unwrap_or_default() else {
        return false;
    };
    let Some([target @ .., b' ']) = target_and_prefix.strip_suffix(HTTP_VERSION_PREFIX) else {
        return false;
    };
    !target
        .iter()
        .any(|byte| *byte == b' ' || needs_escape(*byte))
}

/// Passes on what a client sends, with escaped targets. With TLS, it wraps the decrypted stream.
#[derive(Debug)]
pub(super) struct EscapingStream<S> {
    stream: S,
    state: ParseState,
    lengths: RequestLengths,
    /// Escaped bytes that hyper has not read yet.
    ready: Bytes,
    /// Bytes that were received after those, and are not examined yet.
    unparsed: Bytes,
}

/// The prefix of the received bytes that may be passed to hyper now.
struct Chunk {
    length: usize,
    /// The prefix with an escaped target, if that makes a difference.
    escaped: Option<Vec<u8>>,
}

impl<S> EscapingStream<S> {
    pub(super) fn new(stream: S, lengths: RequestLengths) -> Self {
        EscapingStream {
            stream,
            state: ParseState::default(),
            lengths,
            ready: Bytes::new(),
            unparsed: Bytes::new(),
        }
    }

    /// Returns the next chunk, which ends wherever the next head may begin.
    fn next_chunk(&mut self, received: &[u8]) -> Chunk {
        let remaining = self.lengths.unread_body();
        if self.state != ParseState::Body || remaining == 0 {
            let earlier = if self.state == ParseState::Body {
                0
            } else {
                self.lengths.head()
            };
            let chunk = self.next_head_chunk(received);
            let length = chunk.escaped.as_ref().map_or(chunk.length, Vec::len);
            self.lengths
                .set_head(earlier + length, self.state == ParseState::Body);
            return chunk;
        }
        let length = if remaining == UNKNOWN_LENGTH {
            // A chunked body can end only at the end of a line.
            let line = received.iter().position(|byte| *byte == b'\n');
            line.map_or(received.len(), |end| end + 1)
        } else {
            let length = (received.len() as u64).min(remaining);
            self.lengths.set_unread_body(remaining - length);
            length as usize
        };
        Chunk {
            length,
            escaped: None,
        }
    }

    fn next_head_chunk(&mut self, received: &[u8]) -> Chunk {
        if self.state == ParseState::Body {
            self.state = ParseState::Method;
        }
        if self.state == ParseState::Method && is_plain_head(received) {
            self.state = ParseState::Body;
            return Chunk {
                length: received.len(),
                escaped: None,
            };
        }
        let mut escaped: Option<Vec<u8>> = None;
        let mut length = 0;
        for byte in received {
            if self.state == ParseState::Body {
                break;
            }
            if self.state == ParseState::Target && needs_escape(*byte) {
                let escaped = escaped.get_or_insert_with(|| received[..length].to_vec());
                escaped.extend_from_slice(format!("%{byte:02X}").as_bytes());
            } else if let Some(escaped) = &mut escaped {
                escaped.push(*byte);
            }
            self.state = self.state.advance(*byte);
            length += 1;
        }
        Chunk { length, escaped }
    }

    /// Keeps received bytes until hyper asks for them.
    fn buffer_chunk(&mut self, mut received: Bytes, chunk: Chunk) {
        let next = received.split_to(chunk.length);
        self.ready = chunk.escaped.map_or(next, Bytes::from);
        self.unparsed = received;
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for EscapingStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.ready.is_empty() && this.unparsed.is_empty() {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
            let received = &buffer.filled()[before..];
            let chunk = this.next_chunk(received);
            if chunk.length == received.len() && chunk.escaped.is_none() {
                return Poll::Ready(Ok(()));
            }
            this.buffer_chunk(Bytes::copy_from_slice(received), chunk);
            buffer.set_filled(before);
        } else if this.ready.is_empty() {
            let received = std::mem::take(&mut this.unparsed);
            let chunk = this.next_chunk(&received);
            this.buffer_chunk(received, chunk);
        }
        let length = this.ready.len().min(buffer.remaining());
        buffer.put_slice(&this.ready.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EscapingStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Mutex;

    use axum::http::{Request, Response};
    use http_body_util::{BodyExt, Empty};
    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// Returns each target and body that a service receives if the client sends chunks of this length.
    async fn requests(sent: &[u8], length: usize) -> Vec<String> {
        let (mut client, server) = duplex(length);
        let received = Arc::new(Mutex::new(Vec::new()));
        let lengths = RequestLengths::default();
        let stream = EscapingStream::new(server, lengths.clone());
        let service = service_fn(|request: Request<Incoming>| {
            let (head, body) = request.into_parts();
            let (body, received) = (lengths.track(body), received.clone());
            async move {
                let body = body.collect().await.unwrap().to_bytes();
                let request = format!("{} {}", head.uri, body.escape_ascii());
                received.lock().unwrap().push(request);
                Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
            }
        });
        let served = http1::Builder::new()
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        let run_client = async {
            let (mut read, mut write) = tokio::io::split(&mut client);
            let write = async {
                write.write_all(sent).await.unwrap();
                write.shutdown().await.unwrap();
            };
            let mut responses = Vec::new();
            let ((), read) = tokio::join!(write, read.read_to_end(&mut responses));
            read.unwrap();
        };
        // Errors are ignored: a test notices a rejected request by its absence.
        let _ = tokio::join!(served, run_client);
        std::mem::take(&mut *received.lock().unwrap())
    }

    #[tokio::test]
    async fn targets_are_escaped_wherever_they_are_in_the_stream() {
        let sent = [
            b"GET /a?x=1#b HTTP/1.1\r\nReferer: http://c/#d\r\n\r\n".as_slice(),
            b"PUT /b HTTP/1.1\r\nContent-Length: 19\r\n\r\nGET /#\"<\r\n\r\nPOST /#",
            b"POST /c#? HTTP/1.1\r\nHost: x\r\n\r\n\r\n",
            b"PUT /d#e HTTP/1.1\nTransfer-Encoding: chunked\n\n",
            b"5;x=#\r\n\n\r\n/#\r\n1\r\n#\r\n0\r\nTrailer: /#\r\n\r\n",
            b"GET http://h/e?<`\">\xe9\xff#f#g HTTP/1.1\r\n\r\n",
            b"PUT /f HTTP/1.1\r\nContent-Length: 1\r\nExpect: 100-continue\r\n\r\n#",
            b"GET /g# HTTP/1.1\r\n\r\n",
        ]
        .concat();
        for length in (1..60).chain([200, sent.len()]) {
            let expected = [
                "/a?x=1%23b ",
                r#"/b GET /#\"<\r\n\r\nPOST /#"#,
                "/c%23? ",
                r"/d%23e \n\r\n/##",
                "http://h/e?%3C%60%22%3E%E9%FF%23f%23g ",
                "/f #",
                "/g%23 ",
            ];
            assert_eq!(requests(&sent, length).await, expected, "{length}");
        }
    }

    #[tokio::test]
    async fn body_is_not_parsed_as_a_head() {
        // What arrives first looks like a head that is complete.
        let first = b"PUT /a HTTP/1.1\nContent-Length: 6\n\nab\r\n\r\n";
        let sent = [first.as_slice(), b"GET /b#c HTTP/1.1\r\n\r\n"].concat();
        let expected = [r"/a ab\r\n\r\n", "/b%23c "];
        assert_eq!(requests(&sent, first.len()).await, expected);
    }

    #[tokio::test]
    async fn invalid_request_stays_invalid() {
        for sent in ["GET # HTTP/1.1\r\n\r\n", "GET /a\x01# HTTP/1.1\r\n\r\n"] {
            assert!(
                requests(sent.as_bytes(), sent.len()).await.is_empty(),
                "{sent}"
            );
        }
    }

    /// Whether the parser that reads each byte finds one head that ends with the last byte, and escapes nothing.
    fn is_plain_byte_by_byte(received: &[u8]) -> bool {
        let end = received.iter().try_fold(ParseState::Method, |state, byte| {
            let is_escaped = state == ParseState::Target && needs_escape(*byte);
            (state != ParseState::Body && !is_escaped).then(|| state.advance(*byte))
        });
        end == Some(ParseState::Body)
    }

    #[test]
    fn the_quick_check_accepts_only_what_the_parser_leaves_unchanged() {
        use rand::prelude::*;

        let heads = [
            "GET / HTTP/1.0\r\n\r\n",
            "GET /lookup?topic=a HTTP/1.1\r\nHost: h\r\nIf-Match: \"#\"\r\n\r\n",
        ];
        assert!(heads.iter().all(|head| is_plain_head(head.as_bytes())));
        let pieces = [
            "",
            "\r",
            "\n",
            "\r\n",
            " ",
            "#",
            "\u{e9}",
            "a",
            " HTTP/1.1",
            heads[0],
        ];
        let mut accepted = 0;
        for seed in 0..20_000 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut head = heads.choose(&mut random).unwrap().as_bytes().to_vec();
            for _ in 0..random.random_range(1..=3) {
                let start = random.random_range(0..=head.len());
                let end = head.len().min(start + random.random_range(0..3));
                head.splice(start..end, pieces.choose(&mut random).unwrap().bytes());
            }
            if is_plain_head(&head) {
                accepted += 1;
                assert!(
                    is_plain_byte_by_byte(&head),
                    "seed {seed}: {}",
                    head.escape_ascii()
                );
            }
        }
        assert!(accepted > 1_000, "{accepted}");
    }

    #[test]
    fn every_byte_of_a_head_counts_towards_its_length() {
        let lengths = RequestLengths::default();
        let mut stream = EscapingStream::new((), lengths.clone());
        let padded = format!("GET /# HTTP/1.1\r\na:{}b\r\n\r\n", " ".repeat(1000));
        for piece in padded.as_bytes().chunks(100) {
            stream.next_chunk(piece);
        }
        assert_eq!(lengths.head(), padded.replace('#', "%23").len());
        let next = b"GET / HTTP/1.1\r\n\r\n";
        stream.next_chunk(next);
        assert_eq!(lengths.head(), next.len());
    }
}
