use super::*;

use http_body_util::BodyExt;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Much longer than anything in these tests takes.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

async fn with_timeout<T>(test: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, test).await.unwrap()
}

async fn wait_until(condition: impl Fn() -> bool) {
    with_timeout(async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// A client and both ends of its connection.
struct TestConnection {
    client: ClientSocket,
    _server: Arc<TcpStream>,
    peer: TcpStream,
}

impl TestConnection {
    async fn new() -> TestConnection {
        let (client, server, peer) = ClientSocket::connected_pair().await;
        TestConnection {
            client,
            _server: server,
            peer,
        }
    }

    fn close_sending_side(&self) {
        let peer = SockRef::from(&self.peer);
        peer.shutdown(std::net::Shutdown::Write).unwrap();
    }
}

impl Pool {
    async fn build<T: Send + 'static>(
        &self,
        client: &ClientSocket,
        build: impl FnOnce(&mut PooledWriter) -> Result<T, BuildError> + Send + 'static,
    ) -> Result<(T, BuiltBody), BuildError> {
        with_timeout(async { self.acquire(client).await?.build(build).await }).await
    }
}

fn pool(chunks: usize) -> Arc<Pool> {
    Arc::new(Pool::new(chunks, TEST_TIMEOUT))
}

/// Builds a response of this length.
async fn build_body(pool: &Pool, bytes: usize) -> Result<BuiltBody, BuildError> {
    let connection = TestConnection::new().await;
    let build = move |writer: &mut PooledWriter| {
        for piece in vec![b'x'; bytes].chunks(1000) {
            writer.write_raw(piece);
            writer.end_page()?;
        }
        Ok::<(), BuildError>(())
    };
    let built = pool.build(&connection.client, build).await;
    built.map(|((), body)| body)
}

/// A build that writes pages until it is cancelled.
struct EndlessBuild {
    task: JoinHandle<Result<(), BuildError>>,
    /// The result at the end of each page.
    results: mpsc::UnboundedReceiver<Result<(), BuildError>>,
}

impl EndlessBuild {
    /// Returns after the first page.
    async fn start(pool: &Arc<Pool>, connection: &TestConnection) -> EndlessBuild {
        let (sender, mut results) = mpsc::unbounded_channel();
        let (pool, client) = (pool.clone(), connection.client.clone());
        let build = move |writer: &mut PooledWriter| -> Result<(), BuildError> {
            loop {
                let result = writer.end_page();
                let _ = sender.send(result);
                result?;
                std::thread::yield_now();
            }
        };
        let task = tokio::spawn(async move { pool.build(&client, build).await.map(drop) });
        with_timeout(results.recv()).await.unwrap().unwrap();
        EndlessBuild { task, results }
    }

    /// Waits for the error that ends the build.
    async fn error(&mut self) -> BuildError {
        with_timeout(async {
            loop {
                if let Some(Err(reason)) = self.results.recv().await {
                    return reason;
                }
            }
        })
        .await
    }

    /// Drops the request, which must end the build.
    async fn cancel(mut self) {
        self.task.abort();
        assert_eq!(self.error().await, BuildError::Abandoned);
    }
}

#[tokio::test]
async fn memory_is_freed_chunk_by_chunk_as_it_is_sent() {
    let pool = pool(10);
    let mut body = build_body(&pool, 2 * CHUNK_BYTES + 5).await.unwrap();
    assert_eq!((pool.allocated_chunks(), pool.builds_in_progress()), (3, 0));
    assert_eq!(body.size_hint().exact(), Some(2 * CHUNK_BYTES as u64 + 5));
    let chunk = body.frame().await.unwrap().unwrap().into_data().unwrap();
    let half_sent = chunk.slice(CHUNK_BYTES / 2..);
    drop(chunk);
    assert_eq!(pool.allocated_chunks(), 3, "half a chunk is unsent");
    drop(half_sent);
    assert_eq!(pool.allocated_chunks(), 2);
    assert_eq!(body.size_hint().exact(), Some(CHUNK_BYTES as u64 + 5));
    drop(body);
    assert_eq!(pool.allocated_chunks(), 0);
}

#[tokio::test]
async fn bytes_arrive_as_they_were_written() {
    let connection = TestConnection::new().await;
    let pool = pool(10);
    let numbers: Vec<u32> = (0..50_000).collect();
    let expected = serde_json::to_vec(&numbers).unwrap();
    let build = move |writer: &mut PooledWriter| {
        writer.write_json(&numbers);
        Ok::<(), BuildError>(())
    };
    let ((), body) = pool.build(&connection.client, build).await.unwrap();
    assert_eq!(body.collect().await.unwrap().to_bytes(), expected);
    let empty = build_body(&pool, 0).await.unwrap();
    assert!(empty.is_end_stream());
}

#[tokio::test]
async fn a_build_without_memory_fails_and_frees_its_chunks() {
    let pool = Arc::new(Pool::new(3, Duration::from_millis(50)));
    let unread = build_body(&pool, 2 * CHUNK_BYTES).await.unwrap();
    let refused = build_body(&pool, 2 * CHUNK_BYTES).await.unwrap_err();
    assert_eq!(refused, BuildError::Busy, "one chunk is left");
    assert_eq!((pool.allocated_chunks(), pool.builds_in_progress()), (2, 0));
    drop(unread);
    build_body(&pool, 2 * CHUNK_BYTES).await.unwrap();
}

#[tokio::test]
async fn a_build_continues_when_another_response_frees_its_memory() {
    let pool = pool(3);
    let unread = build_body(&pool, 2 * CHUNK_BYTES).await.unwrap();
    let sent = async {
        wait_until(|| pool.allocated_chunks() == 3).await;
        drop(unread);
    };
    let (built, ()) = tokio::join!(build_body(&pool, 3 * CHUNK_BYTES), sent);
    assert_eq!(
        built.unwrap().size_hint().exact(),
        Some(3 * CHUNK_BYTES as u64)
    );
}

#[tokio::test]
async fn responses_that_each_need_most_of_the_memory_are_all_built() {
    let pool = pool(4);
    let tasks: Vec<_> = (0..20)
        .map(|_| {
            let pool = pool.clone();
            tokio::spawn(async move {
                let body = build_body(&pool, 3 * CHUNK_BYTES).await.unwrap();
                assert!(pool.builds_in_progress() <= 1);
                body.collect().await.unwrap().to_bytes().len()
            })
        })
        .collect();
    for task in tasks {
        assert_eq!(with_timeout(task).await.unwrap(), 3 * CHUNK_BYTES);
    }
    assert_eq!((pool.allocated_chunks(), pool.builds_in_progress()), (0, 0));
}

#[tokio::test]
async fn a_response_larger_than_the_pool_is_refused() {
    let pool = pool(3);
    build_body(&pool, 3 * CHUNK_BYTES).await.unwrap();
    let refused = build_body(&pool, 3 * CHUNK_BYTES + 1).await.unwrap_err();
    assert_eq!(refused, BuildError::TooLarge);
    assert_eq!((pool.allocated_chunks(), pool.builds_in_progress()), (0, 0));
}

#[tokio::test]
async fn a_full_cache_leaves_room_for_the_largest_response() {
    let pools = ResponsePools::default();
    for pool in [pools.registry, pools.topic] {
        let cached = build_body(&pool, MAX_CACHED_CHUNKS * CHUNK_BYTES).await;
        assert!(cached.is_ok());
        assert_eq!(
            pool.free_chunks.available_permits(),
            pool.max_response_chunks
        );
    }
}

#[tokio::test]
async fn waiting_for_the_build_permit_times_out() {
    let pool = Arc::new(Pool::new(3, Duration::from_millis(50)));
    let connection = TestConnection::new().await;
    let endless = EndlessBuild::start(&pool, &connection).await;
    assert_eq!(build_body(&pool, 1).await.unwrap_err(), BuildError::Busy);
    endless.cancel().await;
}

#[tokio::test]
async fn the_pools_do_not_wait_for_each_other() {
    let pools = ResponsePools {
        registry: Pool::new(1, TEST_TIMEOUT),
        topic: Pool::new(1, TEST_TIMEOUT),
    };
    let usage = || (pools.builds_in_progress(), pools.allocated_bytes());
    let connection = TestConnection::new().await;
    let (started, has_started) = tokio::sync::oneshot::channel();
    let (finish, may_finish) = std::sync::mpsc::channel::<()>();
    let registry = pools.registry.build(&connection.client, move |writer| {
        writer.write_raw(b"registry");
        started.send(()).unwrap();
        may_finish.recv().unwrap();
        Ok::<(), BuildError>(())
    });
    let topic = async {
        has_started.await.unwrap();
        let build = |writer: &mut PooledWriter| {
            writer.write_raw(b"topic");
            Ok::<(), BuildError>(())
        };
        let turn = pools.acquire(PoolKind::Topic, &connection.client).await;
        let topic = turn.unwrap().build(build).await;
        assert_eq!(usage(), (1, 2 * CHUNK_BYTES));
        finish.send(()).unwrap();
        topic
    };
    let (registry, topic) = with_timeout(async { tokio::join!(registry, topic) }).await;
    drop((registry.unwrap(), topic.unwrap()));
    assert_eq!(usage(), (0, 0));
}

#[tokio::test]
async fn a_dropped_request_does_not_wait_for_memory() {
    let pool = pool(3);
    let unread = build_body(&pool, 2 * CHUNK_BYTES).await.unwrap();
    let dropped = tokio::spawn({
        let pool = pool.clone();
        async move { build_body(&pool, 2 * CHUNK_BYTES).await }
    });
    wait_until(|| pool.allocated_chunks() == 3).await;
    dropped.abort();
    wait_until(|| pool.builds_in_progress() == 0).await;
    assert_eq!(pool.allocated_chunks(), 2);
    drop(unread);
}

#[tokio::test]
async fn a_connection_reset_cancels_the_build() {
    let pool = pool(3);
    let connection = TestConnection::new().await;
    let mut endless = EndlessBuild::start(&pool, &connection).await;
    // Closing resets the connection.
    SockRef::from(&connection.peer)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
    drop(connection.peer);
    assert_eq!(endless.error().await, BuildError::Abandoned);
    let result = with_timeout(endless.task).await.unwrap();
    assert_eq!(result, Err(BuildError::Abandoned));
}

#[tokio::test]
async fn a_half_closed_client_is_served_unless_others_wait() {
    let pool = pool(3);
    let connection = TestConnection::new().await;
    connection.close_sending_side();
    with_timeout(connection.client.read_closed()).await;
    let build = |writer: &mut PooledWriter| {
        writer.write_raw(b"all of it");
        writer.end_page()
    };
    let ((), body) = pool.build(&connection.client, build).await.unwrap();
    let sent = body.collect().await.unwrap().to_bytes();
    assert_eq!(sent.as_ref(), b"all of it");

    let mut endless = EndlessBuild::start(&pool, &connection).await;
    build_body(&pool, 1).await.unwrap();
    assert_eq!(endless.error().await, BuildError::Busy);
}

#[tokio::test]
async fn a_half_closed_client_does_not_queue() {
    let pool = pool(3);
    let first = TestConnection::new().await;
    let endless = EndlessBuild::start(&pool, &first).await;
    let connection = TestConnection::new().await;
    connection.close_sending_side();
    let build = |writer: &mut PooledWriter| writer.end_page();
    let refused = pool.build(&connection.client, build).await;
    assert_eq!(refused.unwrap_err(), BuildError::Busy);
    endless.cancel().await;
    // The dropped request has released the build permit.
    build_body(&pool, 1).await.unwrap();
}

#[tokio::test]
async fn a_build_that_needs_memory_evicts_only_clients_that_have_stopped_reading() {
    use tokio::io::AsyncReadExt;

    let pool = pool(2);
    let (mut stalled, reading) = (TestConnection::new().await, TestConnection::new().await);
    let unread = build_body(&pool, 2 * CHUNK_BYTES).await.unwrap();
    *stalled.client.stall().since.lock() = Some(Instant::now() - readers::MIN_STALL_TIME);
    pool.readers.insert(&stalled.client);
    pool.readers.insert(&reading.client);
    let connection_task = async {
        assert_eq!(with_timeout(stalled.peer.read(&mut [0])).await.unwrap(), 0);
        drop(unread);
    };
    let (built, ()) = tokio::join!(build_body(&pool, CHUNK_BYTES), connection_task);
    assert!(built.is_ok());
    let still_open = reading.peer.try_read(&mut [0]).unwrap_err();
    assert_eq!(still_open.kind(), io::ErrorKind::WouldBlock);
}

#[test]
fn small_and_large_bodies_are_rearranged_alike() {
    for length in [MAX_COPIED_BYTES as usize, MAX_COPIED_BYTES as usize + 1] {
        let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        let chunks = bytes.chunks(1000).map(Bytes::copy_from_slice);
        let body = BuiltBody::from(chunks.collect::<Vec<_>>());
        let rearranged = body.rearranged([0..10, 2500..length, 10..2500]);
        let sent: Vec<&[u8]> = rearranged.slices(0..length).collect();
        let expected = [&bytes[..10], &bytes[2500..], &bytes[10..2500]];
        assert_eq!(rearranged.length(), length as u64);
        assert!(sent.concat() == expected.concat(), "{length}");
    }
}
