//! Runs a member process: starts, kills, restarts and wipes it.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::{Duration, Instant};

use raftlookupd::server::system_limits::raise_open_file_limit;
use raftlookupd_test_kit::copy::copy_dir;
use rustix::process::{Pid, WaitOptions, waitpid};
use tempfile::TempDir;

use super::cli::{CommandOutput, run_cli};
use super::http::{self, Response};
use super::nsqd::FakeNsqd;
use super::timing::{LONG_ELECTION_TIMEOUT_FLAG, is_timed_run};
use super::{assert_contains, free_port, list_files, wait_for, wait_until};

/// For a test of what happens while no member creates channels on an nsqd.
pub const WITHOUT_REPAIRS: &str = "--repair-channels=off";

/// The flags for a test that takes `OK` for a commit. Repairs are off, because a withheld REGISTER would get an error.
pub const OK_MEANS_COMMIT: [&str; 2] = ["--nsqd-ack=commit", WITHOUT_REPAIRS];

/// Returns these flags together with [`OK_MEANS_COMMIT`].
pub fn with_commit<'a>(flags: &[&'a str]) -> Vec<&'a str> {
    [&OK_MEANS_COMMIT, flags].concat()
}

/// By how many the POSTs that needed a retry may outnumber those that did not. A fault or a starved machine costs one
/// POST its first attempt, however long the interruption lasts.
const MAX_RETRY_SURPLUS: isize = 5;

/// The workers of a machine with two cores, on which Raft gets one, and of a large machine, on which Raft gets two.
const WORKER_COUNTS: [usize; 2] = [2, 8];

/// Alternates between the members a, b, c, ..., so that every cluster has both counts. The test's name decides which
/// comes first, so that some first leaders and single members have each.
fn choose_workers(member: &str) -> usize {
    let test = std::thread::current().name().map_or(0, str::len);
    let position = member.bytes().next().map_or(0, usize::from);
    WORKER_COUNTS[(test + position) % WORKER_COUNTS.len()]
}

/// A member process. Its ports and flags stay the same across restarts.
pub struct Member {
    pub name: String,
    pub tcp_port: u16,
    pub http_port: u16,
    /// 0 to start it without `--peer-address`.
    pub peer_port: u16,
    /// Empty to start it without `--data-path`.
    pub data_path: PathBuf,
    pub args: Vec<String>,
    /// The program to run; [`current_binary`](Self::current_binary) by default.
    pub program: PathBuf,
    /// Shell commands to run before the member, such as `ulimit -n 64`.
    pub shell_prelude: String,
    workers: usize,
    log_path: PathBuf,
    process: Option<Child>,
    /// The POSTs that needed a retry, minus those that did not.
    retry_surplus: AtomicIsize,
    /// The directory of a member that does not share one.
    own_dir: Option<TempDir>,
}

impl Member {
    /// Prepares a member with its data and log in this directory.
    pub fn new(name: &str, dir: &Path) -> Member {
        // Concurrent tests share the file descriptors of one process, and some hold hundreds of connections.
        raise_open_file_limit(false);
        Member {
            name: name.to_string(),
            tcp_port: free_port(),
            http_port: free_port(),
            peer_port: free_port(),
            data_path: dir.join(format!("{name}.data")),
            args: Vec::new(),
            program: Member::current_binary(),
            shell_prelude: String::from(":"),
            workers: choose_workers(name),
            log_path: dir.join(format!("{name}.log")),
            process: None,
            retry_surplus: AtomicIsize::new(0),
            own_dir: None,
        }
    }

    /// Prepares the member `a` with these additional flags, in a directory of its own and without `--initial-cluster`.
    pub fn single(args: &[&str]) -> Member {
        let dir = tempfile::tempdir().unwrap();
        let mut member = Member::new("a", dir.path());
        member.args = args.iter().map(ToString::to_string).collect();
        member.own_dir = Some(dir);
        member
    }

    /// Starts a [single](Self::single) member, and waits until it is ready.
    pub fn start_single(args: &[&str]) -> Member {
        let mut member = Member::single(args);
        member.start_and_wait();
        member
    }

    pub fn add_flag(&mut self, flag: &str) {
        self.args.push(flag.into());
    }

    pub fn peer_address(&self) -> String {
        format!("127.0.0.1:{}", self.peer_port)
    }

    /// The program under test.
    pub fn current_binary() -> PathBuf {
        env!("CARGO_BIN_EXE_raftlookupd").into()
    }

    /// Returns the member's entry in `--initial-cluster`.
    pub fn initial_cluster_entry(&self) -> String {
        format!("{}={}", self.name, self.peer_address())
    }

    /// Returns the flags of the member.
    pub fn flags(&self) -> Vec<String> {
        let mut flags = vec![
            format!("--name={}", self.name),
            format!("--tcp-address=127.0.0.1:{}", self.tcp_port),
            format!("--http-address=127.0.0.1:{}", self.http_port),
            "--broadcast-address=127.0.0.1".to_string(),
        ];
        if self.data_path != Path::new("") {
            flags.push(format!("--data-path={}", self.data_path.display()));
        }
        if self.peer_port != 0 {
            let address = self.peer_address();
            flags.push(format!("--peer-address={address}"));
            flags.push(format!("--peer-broadcast-address={address}"));
        }
        if !is_timed_run() {
            flags.push(LONG_ELECTION_TIMEOUT_FLAG.into());
        }
        // A later flag overrides an earlier one.
        flags.extend(self.args.clone());
        flags
    }

    pub fn start(&mut self) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log_path);
        self.spawn(log.unwrap());
    }

    pub fn start_and_wait(&mut self) {
        self.start();
        self.wait_ready();
    }

    /// Kills the member, starts it again, and waits until it is ready.
    pub fn restart_and_wait(&mut self) {
        self.kill();
        self.start_and_wait();
    }

    fn spawn(&mut self, log: File) {
        assert!(self.process.is_none(), "{} runs already", self.name);
        let mut process = Command::new("sh");
        // Remove the variables that Cargo sets for the build.
        for (variable, _) in std::env::vars_os() {
            if variable.to_string_lossy().starts_with("RAFTLOOKUPD_") {
                process.env_remove(variable);
            }
        }
        let process = process
            .args(["-c", &format!("{}; exec \"$0\" \"$@\"", self.shell_prelude)])
            .arg(&self.program)
            .args(self.flags())
            .env("TOKIO_WORKER_THREADS", self.workers.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        self.process = Some(process.unwrap());
    }

    /// Runs a process that is expected to exit. Returns its exit status and output.
    pub fn run_until_exit(&mut self) -> (Option<i32>, String) {
        self.spawn(File::create(&self.log_path).unwrap());
        let code = self.wait_for_exit();
        (code, self.log())
    }

    /// Runs a process that must exit with this status and log this text. Returns its log.
    #[track_caller]
    pub fn expect_failed_start(&mut self, code: i32, text: &str) -> String {
        let (exit_code, log) = self.run_until_exit();
        assert_eq!(exit_code, Some(code), "{log}");
        assert_contains(&log, text);
        log
    }

    /// kill -9.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Sends SIGTERM, and returns the exit status.
    pub fn terminate(&mut self) -> Option<i32> {
        self.pid()?;
        self.signal("TERM");
        self.wait_for_exit()
    }

    /// Sends SIGSTOP, and waits until every thread has stopped, which takes time on a busy machine.
    pub fn pause(&self) {
        self.signal("STOP");
        let pid = Pid::from_child(self.process.as_ref().unwrap());
        let (_, status) = waitpid(Some(pid), WaitOptions::UNTRACED).unwrap().unwrap();
        assert!(status.stopped(), "{} has ended: {status:?}", self.name);
    }

    /// SIGCONT.
    pub fn resume(&self) {
        self.signal("CONT");
    }

    /// Sends a signal by its name, such as `HUP`.
    pub fn signal(&self, name: &str) {
        super::signal(name, self.pid().unwrap());
    }

    /// Waits for the process to exit.
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        let process = self.process.as_mut()?;
        let status = wait_for("the process ends", || process.try_wait().unwrap());
        self.process = None;
        status.code()
    }

    /// Waits for the exit of a removed member, whose status tells supervisors not to restart it.
    #[track_caller]
    pub fn expect_exit_as_removed(&mut self) {
        assert_eq!(self.wait_for_exit(), Some(77), "{}", self.log());
    }

    pub fn is_running(&mut self) -> bool {
        let process = self.process.as_mut();
        process.is_some_and(|process| process.try_wait().unwrap().is_none())
    }

    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    pub fn snapshot_files(&self) -> Vec<PathBuf> {
        list_files(&self.data_path.join("snapshots"), "snapshot")
    }

    pub fn wal_files(&self) -> Vec<PathBuf> {
        list_files(&self.data_path.join("log"), "log")
    }

    /// Removes the member's data.
    pub fn wipe(&mut self) {
        self.kill();
        std::fs::remove_dir_all(&self.data_path).unwrap();
    }

    /// Copies the member's data to a sibling directory with this name, like a snapshot of its disk.
    pub fn copy_data(&self, name: &str) -> PathBuf {
        let copy = self.data_path.with_file_name(name);
        if self.pid().is_some() {
            // Otherwise the copy's hard state could be newer than its log, which counts as damage.
            self.pause();
            copy_dir(&self.data_path, &copy);
            self.resume();
        } else {
            copy_dir(&self.data_path, &copy);
        }
        copy
    }

    /// Restores the data path from a copy.
    pub fn restore(&mut self, copy: &Path) {
        self.wipe();
        copy_dir(copy, &self.data_path);
    }

    /// Starts the stopped member once for each topic, which it creates, and then restores the data that it had before.
    pub fn roll_back_after_creating(&mut self, topics: &[&str]) {
        let copy = self.copy_data("older");
        for topic in topics {
            self.start_and_wait();
            self.create_topic(topic);
            self.kill();
        }
        self.restore(&copy);
    }

    /// Prepares a member with the same flags but other ports on this data path, like a clone on
    /// another machine.
    pub fn clone_with_data_path(&self, data_path: &Path) -> Member {
        let dir = self.data_path.parent().unwrap();
        let mut clone = Member::new(&self.name, dir);
        clone.data_path = data_path.to_path_buf();
        clone.log_path = data_path.with_extension("log");
        clone.args.clone_from(&self.args);
        clone
    }

    /// Returns the log so far. A separate thread writes it, so a line can appear after the effect that it reports, and
    /// kill -9 loses the latest lines. Unless the process has exited by itself, wait for a line that you expect.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log_path).unwrap_or_default()
    }

    /// Waits until the log contains `text`, and returns the log.
    pub fn wait_for_log(&self, text: &str) -> String {
        self.wait_for_log_count(text, 1)
    }

    /// Waits until the log contains `text` at least `count` times, and returns the log.
    pub fn wait_for_log_count(&self, text: &str, count: usize) -> String {
        wait_for(&format!("{} logs {count} x {text:?}", self.name), || {
            Some(self.log()).filter(|log| log.matches(text).count() >= count)
        })
    }

    /// Waits until the log contains `text` `count` times, and checks that it does not contain it more often.
    #[track_caller]
    pub fn expect_log_count(&self, text: &str, count: usize) {
        let log = self.wait_for_log_count(text, count);
        assert_eq!(log.matches(text).count(), count, "{text:?} in\n{log}");
    }

    /// Repeats a POST until it gets 200. Fails if most POSTs to this member have to be repeated.
    pub fn post_with_retry(&self, target: &str) {
        let mut attempts = 0;
        wait_until(target, || {
            attempts += 1;
            self.try_post(target)
        });
        let change = if attempts > 1 { 1 } else { -1 };
        let surplus = self.retry_surplus.fetch_add(change, Ordering::Relaxed) + change;
        assert!(surplus <= MAX_RETRY_SURPLUS, "most POSTs are refused");
    }

    pub fn get(&self, target: &str) -> Option<Response> {
        http::request(self.http_port, "GET", target)
    }

    pub fn post(&self, target: &str) -> Option<Response> {
        http::request(self.http_port, "POST", target)
    }

    /// Repeats a GET until it gets 200.
    pub fn get_with_retry(&self, target: &str) -> Response {
        wait_for(target, || self.get(target).filter(|it| it.status == 200))
    }

    /// Sends a POST, which must get 200 at the first attempt.
    #[track_caller]
    pub fn post_ok(&self, target: &str) {
        let response = self.post(target).unwrap();
        assert_eq!(response.status, 200, "{target}: {}", response.body);
    }

    /// Sends a POST, and returns whether it got 200.
    pub fn try_post(&self, target: &str) -> bool {
        self.post(target).is_some_and(|it| it.status == 200)
    }

    pub fn create_topic(&self, topic: &str) {
        self.post_with_retry(&format!("/topic/create?topic={topic}"));
    }

    /// Creates the topics `t0`, `t1`, ... with these numbers.
    pub fn create_topics(&self, numbers: std::ops::Range<usize>) {
        numbers.for_each(|number| self.create_topic(&format!("t{number}")));
    }

    /// Returns a field of /cluster/status.
    #[track_caller]
    pub fn status_field(&self, name: &str) -> serde_json::Value {
        self.status().unwrap()[name].clone()
    }

    /// Runs a command, given as words with spaces between them, with this member as its endpoint.
    pub fn cli(&self, line: &str) -> CommandOutput {
        run_cli(&[self.http_port], &Vec::from_iter(line.split(' ')))
    }

    pub fn cluster_id(&self) -> String {
        self.status_field("cluster_id").as_str().unwrap().into()
    }

    /// Returns /cluster/status; `None` until the member has loaded.
    pub fn status(&self) -> Option<serde_json::Value> {
        let response = self.get("/cluster/status")?;
        (response.status == 200).then(|| response.json())
    }

    /// Returns the value of an integer metric, given its name and labels.
    pub fn metric(&self, name: &str) -> u64 {
        let page = self.get("/metrics").unwrap();
        let value = page.metric(name);
        value.unwrap_or_else(|| panic!("no {name} in\n{}", page.body))
    }

    /// Returns the topics, if the member serves a linearizable read.
    pub fn linearizable_topics(&self) -> Option<Vec<String>> {
        let response = self.get("/topics?consistency=linearizable")?;
        (response.status == 200)
            .then(|| serde_json::from_value(response.json()["topics"].clone()).unwrap())
    }

    /// Returns the topics, as soon as the member serves a linearizable read.
    pub fn wait_for_topics(&self) -> Vec<String> {
        wait_for(&format!("{} answers", self.name), || {
            self.linearizable_topics()
        })
    }

    /// Waits until the member serves a linearizable read, and so has applied everything that was committed before.
    pub fn wait_ready(&self) {
        self.wait_for_topics();
    }

    /// Waits until the member has committed all changes of its nsqds, including those that got no `OK`.
    pub fn wait_until_nothing_is_pending(&self) {
        wait_until(&format!("nothing is pending at {}", self.name), || {
            self.status()
                .is_some_and(|status| status["pending_events"] == 0)
        });
    }

    /// Waits until every command that this member has responded to is committed, so that all members see it and it
    /// survives a kill. By default, `OK` does not mean that. This needs a quorum, and permission to read.
    pub fn wait_until_committed(&self) {
        let has_none = |counts: &[&str]| {
            // A member without repairs has no count of withheld registrations.
            self.status().is_some_and(|status| {
                counts
                    .iter()
                    .filter_map(|count| status.pointer(count))
                    .all(|count| *count == 0)
            })
        };
        // A read waits until the commands that are not withheld are either committed or pending.
        wait_until(&format!("{} has committed all commands", self.name), || {
            has_none(&["/repairs/withheld_registrations"])
                && self.linearizable_topics().is_some()
                && has_none(&["/pending_registrations", "/pending_events"])
        });
    }

    /// Waits until the cluster records changes, which begins once the leader knows that all members support that. The
    /// history then has events about the topic `marker`.
    pub fn wait_for_history(&self) {
        wait_until("the history has begun", || {
            self.post_with_retry("/topic/create?topic=marker");
            self.post_with_retry("/topic/delete?topic=marker");
            self.get("/events")
                .is_some_and(|response| response.body.contains("deleted"))
        });
    }

    pub fn connect_nsqd(&self, host: &str) -> FakeNsqd {
        FakeNsqd::connect_and_identify(self.tcp_port, host).unwrap()
    }

    /// Connects an nsqd, registers a topic, and waits for the commit. The nsqd is listed until the session is dropped.
    pub fn register_nsqd(&self, host: &str, topic: &str, channel: &str) -> FakeNsqd {
        let mut nsqd = self.connect_nsqd(host);
        nsqd.register_with_retry(topic, channel);
        self.wait_until_committed();
        nsqd
    }

    /// Ends a session, and returns once its claims are released.
    pub fn disconnect_nsqd(&self, nsqd: FakeNsqd) {
        let started = Instant::now();
        nsqd.disconnect();
        // The member must commit the release before it closes the connection, unless that takes a second.
        if started.elapsed() >= Duration::from_secs(1) {
            // The release may be in the next batch, and between two batches nothing is pending for a moment.
            self.wait_until_nothing_is_pending();
            self.wait_ready();
            self.wait_until_nothing_is_pending();
        }
    }

    /// Whether the topic exists, and has exactly these producers.
    pub fn lists(&self, topic: &str, hosts: &[&str]) -> bool {
        self.lookup(topic).is_some_and(|listed| listed == hosts)
    }

    pub fn wait_until_lists(&self, topic: &str, hosts: &[&str]) {
        let what = format!("{} lists {hosts:?} for {topic}", self.name);
        wait_until(&what, || self.lists(topic, hosts));
    }

    /// Returns the sorted broadcast addresses listed for a topic; `None` unless the status is 200.
    pub fn lookup(&self, topic: &str) -> Option<Vec<String>> {
        let response = self.get(&format!("/lookup?topic={topic}"))?;
        (response.status == 200).then(|| producer_hosts(&response))
    }

    /// Like [`lookup`](Self::lookup), but never stale, as that can be on a busy machine. The topic must exist.
    #[track_caller]
    pub fn linearizable_lookup(&self, topic: &str) -> Vec<String> {
        let target = format!("/lookup?topic={topic}&consistency=linearizable");
        let response = wait_for(&target, || self.get(&target).filter(|it| it.status != 503));
        assert_eq!(response.status, 200, "{target}: {}", response.body);
        producer_hosts(&response)
    }
}

fn producer_hosts(response: &Response) -> Vec<String> {
    let json = response.json();
    let producers = json["producers"].as_array().unwrap();
    let mut hosts: Vec<String> = producers
        .iter()
        .map(|producer| producer["broadcast_address"].as_str().unwrap().into())
        .collect();
    hosts.sort();
    hosts
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!(
                "--- log of {}, with {} workers\n{}",
                self.name,
                self.workers,
                self.log()
            );
        }
    }
}
