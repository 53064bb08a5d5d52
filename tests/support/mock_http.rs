//! Runs an HTTP server with responses defined by the test.

use std::io::{BufRead, BufReader, Write};
use std::mem::ManuallyDrop;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Maps a method, a target and the header lines to a status and a body. With status 0, the connection closes instead.
pub type Handler = dyn Fn(&str, &str, &[String]) -> (u16, String) + Send + Sync;

/// Starts a server that runs until the process ends, and returns its port.
pub fn serve(handler: impl Fn(&str, &str) -> (u16, String) + Send + Sync + 'static) -> u16 {
    serve_with_headers(move |method, target, _| handler(method, target))
}

/// Like [`serve`], for a handler that needs the headers.
pub fn serve_with_headers(
    handler: impl Fn(&str, &str, &[String]) -> (u16, String) + Send + Sync + 'static,
) -> u16 {
    ManuallyDrop::new(Server::start(handler)).port
}

/// A server that stops when it is dropped. Tests that start many need this, or the process runs out of files.
pub struct Server {
    pub port: u16,
    is_stopped: Arc<AtomicBool>,
}

impl Server {
    pub fn start(
        handler: impl Fn(&str, &str, &[String]) -> (u16, String) + Send + Sync + 'static,
    ) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Server {
            port: listener.local_addr().unwrap().port(),
            is_stopped: Arc::default(),
        };
        let (handler, is_stopped): (Arc<Handler>, _) =
            (Arc::new(handler), server.is_stopped.clone());
        std::thread::spawn(move || {
            for stream in listener
                .incoming()
                .take_while(|_| !is_stopped.load(Ordering::SeqCst))
            {
                let handler = Arc::clone(&handler);
                // Clients may disconnect at any time.
                std::thread::spawn(move || handle_connection(&stream.ok()?, &*handler).ok());
            }
        });
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // This wakes the thread, which waits for a connection.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

fn handle_connection(stream: &TcpStream, handler: &Handler) -> std::io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    let first = lines.next().unwrap_or(Ok(String::new()))?;
    let mut parts = first.split(' ');
    let (method, target) = (parts.next().unwrap_or(""), parts.next().unwrap_or(""));
    let headers = Vec::from_iter(
        lines
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty()),
    );
    let (status, body) = handler(method, target, &headers);
    if status == 0 {
        return Ok(());
    }
    let mut stream = stream;
    write!(
        stream,
        "HTTP/1.1 {status} X\r\nLocation: /elsewhere\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n{body}",
        body.len()
    )
}
