//! Tests that malformed input on any port does not harm a member.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::support::cluster::Cluster;

#[test]
fn garbage_on_any_port_does_no_harm() {
    let mut cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let noise: Vec<u8> = (0..1_000_000u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    let endless_line = [b"  V1".as_slice(), &vec![b'a'; 4_000_000]].concat();
    let endless_header = [b"GET /".as_slice(), &vec![b'a'; 4_000_000]].concat();
    let forged_length = [b"  V1IDENTIFY\n".as_slice(), &u32::MAX.to_be_bytes()].concat();
    let huge_length = [b"  V1IDENTIFY\n".as_slice(), &i32::MAX.to_be_bytes()].concat();
    let binary_post = [
        b"POST /raft/vote HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n".as_slice(),
        &noise,
    ]
    .concat();
    for port in [member.tcp_port, member.http_port, member.peer_port] {
        for bytes in [
            &noise,
            &endless_line,
            &endless_header,
            &forged_length,
            &huge_length,
            &binary_post,
        ] {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
            stream
                .set_read_timeout(Some(std::time::Duration::from_secs(10)))
                .unwrap();
            // The member may close at any time.
            let _ = stream.write_all(bytes);
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let mut response = Vec::new();
            let read = stream.read_to_end(&mut response);
            let timed_out = read.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
            assert!(!timed_out, "neither an answer nor a close");
        }
    }
    let log = member.log();
    assert!(!log.contains("panicked"), "{log}");
    let _nsqd = member.register_nsqd("h1", "orders", "");
    assert!(cluster.members[0].is_running());
}
