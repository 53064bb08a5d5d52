//! Does the least that a lookupd on this machine must do: responds to each HTTP request with the same bytes, and syncs
//! one small write for each V1 command. Any time that raftlookupd needs beyond this baseline is its own work.

use std::convert::Infallible;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::thread;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, Uri};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::runtime::Runtime;

use crate::error::{Error, Result};

/// The length of raftlookupd's response to /lookup in a small registry.
const LOOKUP_RESPONSE_BYTES: usize = 2062;

/// The length of one nsqd in the response for a fleet, which is requested with `?nsqds=N`.
const BYTES_PER_NSQD: usize = 208;

/// The length of the response for a fleet of 100,000 nsqds.
const MAX_RESPONSE_BYTES: usize = 100_000 * BYTES_PER_NSQD;

/// The length of a log entry with one registration.
const ENTRY_BYTES: usize = 100;

/// The file is overwritten from the beginning after this many entries, which keeps its blocks allocated, as
/// raftlookupd's WAL does.
const MAX_ENTRIES: u64 = 10_000;

/// Serves until the process is killed.
pub(crate) fn serve(tcp: SocketAddr, http: SocketAddr, dir: &Path) -> Result<()> {
    let listener = TcpListener::bind(tcp).map_err(Error::io(format!("listen on {tcp}")))?;
    let file = dir.join("entries");
    let written = File::create(&file).and_then(|mut file| {
        file.write_all(&vec![0; ENTRY_BYTES * MAX_ENTRIES as usize])?;
        file.sync_all()?;
        Ok(file)
    });
    let file = written.map_err(Error::io(format!("write to {}", file.display())))?;
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            if let Ok(file) = file.try_clone() {
                // The thread exits when its client disconnects.
                thread::spawn(|| serve_nsqd(client, file));
            }
        }
    });
    let runtime = Runtime::new().map_err(Error::io("start threads"))?;
    runtime.block_on(serve_http(http))
}

async fn serve_http(address: SocketAddr) -> Result<()> {
    let listener = tokio::net::TcpListener::bind(address)
        .await
        .map_err(Error::io(format!("listen on {address}")))?;
    let body = Bytes::from(vec![b'x'; MAX_RESPONSE_BYTES]);
    loop {
        let (stream, _) = listener.accept().await.map_err(Error::io("accept"))?;
        stream.set_nodelay(true).map_err(Error::io("accept"))?;
        let body = body.clone();
        let service = service_fn(move |request: Request<_>| {
            let length = response_len(request.uri());
            let mut response = Response::new(Full::new(body.slice(..length)));
            let json = HeaderValue::from_static("application/json; charset=utf-8");
            response.headers_mut().insert("content-type", json);
            async { Ok::<_, Infallible>(response) }
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

fn response_len(uri: &Uri) -> usize {
    uri.query()
        .and_then(|query| query.strip_prefix("nsqds=")?.parse().ok())
        .map_or(LOOKUP_RESPONSE_BYTES, |nsqds: usize| {
            nsqds.saturating_mul(BYTES_PER_NSQD).min(MAX_RESPONSE_BYTES)
        })
}

/// Serves one V1 connection, until either side closes it.
fn serve_nsqd(stream: TcpStream, mut file: File) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let mut writer = stream.try_clone()?;
    let mut reader = BufReader::new(stream);
    let mut line = Vec::new();
    for number in 0.. {
        line.clear();
        if reader.read_until(b'\n', &mut line)? == 0 {
            break;
        }
        if line.ends_with(b"IDENTIFY\n") {
            let mut length = [0; 4];
            reader.read_exact(&mut length)?;
            let mut body = reader.by_ref().take(u32::from_be_bytes(length).into());
            std::io::copy(&mut body, &mut std::io::sink())?;
            writer.write_all(b"\0\0\0\x02{}")?;
            continue;
        }
        file.seek(SeekFrom::Start(number % MAX_ENTRIES * ENTRY_BYTES as u64))?;
        file.write_all(&[1; ENTRY_BYTES])?;
        file.sync_data()?;
        writer.write_all(b"\0\0\0\x02OK")?;
    }
    Ok(())
}
