//! Counts messages at real nsqds, on the cluster that `init` makes.
//!
//! In a seeded history, nsqds come, go and restart, members fail, and channels are declared and deleted, while a
//! publisher writes to every nsqd from before its start. No command creates a channel on an nsqd, so the members have
//! to. `MESSAGE_SEEDS=20` plays more histories.
//!
//! - A channel that is declared before an nsqd first starts delivers each message that the nsqd accepts, even if
//!   members are down at the start, and a consumer of another channel subscribes as soon as the nsqd is listed.
//! - That also holds for an nsqd that replaces another at its address, while a member is down or has just restarted.
//! - A channel that is declared later reaches every nsqd, and delivers each message from then on.
//! - A deleted channel returns neither to the registry nor to an nsqd.
//! - No topic stays paused.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlookupd_test_kit::random::Random;
use tempfile::TempDir;

use crate::support::certificates::CertificateAuthority;
use crate::support::cli::{CommandOutput, run_command, run_program};
use crate::support::cluster::Cluster;
use crate::support::consumer::Consumer;
use crate::support::member::Member;
use crate::support::nsq_programs::{NsqProcess, find_program};
use crate::support::{WAIT_TIMEOUT, free_port, http, wait_until, with_load};

#[derive(Debug, Clone, Copy)]
enum Step {
    Declare,
    Delete,
    AddNsqd,
    AddNsqdDuring(Outage),
    RemoveNsqd,
    /// The nsqd is down while a channel is declared.
    RestartNsqd,
    /// The nsqd returns at its address, while one member is absent.
    ReplaceNsqd {
        absence: Absence,
        keeps_disk: bool,
    },
    /// Kills a member, after it has restarted the one that was killed before.
    KillMember,
}

#[derive(Debug, Clone, Copy)]
enum Outage {
    /// One member is paused. The nsqd waits a second for it, and creates topics without channels meanwhile.
    Hanging,
    /// This many members are killed.
    Killed(usize),
}

/// Why a member has not seen an nsqd stop.
#[derive(Debug, Clone, Copy)]
enum Absence {
    Killed,
    Restarted,
}

const MEMBERS: usize = 3;

/// Shorter than the 45 seconds that an nsqd has to reconnect if no member has seen it stop.
const UNLIST_TIMEOUT: Duration = Duration::from_secs(35);

/// For the HTTP port of each nsqd that runs or is about to start, the messages that each channel must deliver.
type Owed = Mutex<BTreeMap<u16, BTreeMap<String, Vec<String>>>>;

struct Nsqd {
    process: NsqProcess,
    directory: TempDir,
}

impl Nsqd {
    /// Whether the topic has copied a message to the channel. A new channel appears in the statistics a moment before
    /// the topic starts to copy messages to it.
    fn has_fed(&self, channel: &str) -> bool {
        let stats = self.process.topic_stats("orders");
        let mut channels = stats["channels"].as_array().into_iter().flatten();
        channels.any(|found| found["channel_name"] == channel && found["message_count"] != 0)
    }

    /// Makes the nsqd dial its lookupds again, instead of at its next PING. The first change makes it notice a broken
    /// connection, and the second makes it dial.
    fn redial(&self) {
        self.process.post("/topic/create?topic=probe");
        self.process.post("/topic/delete?topic=probe");
    }

    /// Subscribes, and leaves without taking a message. If the channel is missing, this creates it, and the channel
    /// gets all messages that wait in the topic.
    fn subscribe(&self, channel: &str) {
        let mut stream = TcpStream::connect(("127.0.0.1", self.process.tcp_port)).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        writeln!(stream, "  V2SUB orders {channel}").unwrap();
        let mut response = [0; 10];
        stream.read_exact(&mut response).unwrap();
        assert!(response.ends_with(b"OK"), "{response:?}");
    }
}

fn lists(member: &Member, tcp_port: u16) -> bool {
    let response = member.get("/lookup?topic=orders");
    response.is_some_and(|response| {
        let listing = response.json();
        let mut producers = listing["producers"].as_array().into_iter().flatten();
        producers.any(|producer| producer["tcp_port"] == tcp_port)
    })
}

struct Site<'a> {
    nsqds: Vec<Nsqd>,
    cluster: Cluster,
    directory: TempDir,
    nsqd_program: &'a Path,
    tail_program: &'a Path,
    owed: &'a Owed,
    declared: BTreeSet<String>,
    deleted: BTreeSet<String>,
    delivered: usize,
}

/// Runs `init`, and starts the members from its files, with other paths and ports.
fn start_cluster(directory: &Path) -> Cluster {
    let mut cluster = Cluster::prepare(MEMBERS, &[]);
    let root = directory.join("cluster");
    let mut args = vec!["init".to_string(), root.display().to_string()];
    // Each member needs a host of its own.
    let hosts = ["127.0.0.1", "127.0.0.2", "127.0.0.3"];
    args.extend(
        cluster
            .members
            .iter()
            .zip(hosts)
            .map(|(member, host)| format!("{}={host}:{}", member.name, member.peer_port)),
    );
    run_program(&Vec::from_iter(args.iter().map(String::as_str))).expect_code(0);
    let mut environment = fs::read_to_string(root.join("admin.env")).unwrap();
    for (member, host) in cluster.members.iter_mut().zip(hosts) {
        let (own, port) = (root.join(&member.name).display().to_string(), free_port());
        let file = PathBuf::from(&own).join("raftlookupd.toml");
        let config = fs::read_to_string(&file)
            .unwrap()
            .replace("/etc/raftlookupd/", &format!("{own}/"))
            .replace("/var/backups/raftlookupd", &own);
        fs::write(&file, config).unwrap();
        member.args = vec![
            format!("--config={}", file.display()),
            format!("--https-address={host}:{port}"),
            format!("--peer-address={host}:{}", member.peer_port),
            format!("--peer-broadcast-address={host}:{}", member.peer_port),
        ];
        environment = environment.replacen(":4163", &format!(":{port}"), 1);
    }
    fs::write(root.join("admin.env"), environment).unwrap();
    cluster.start_and_wait();
    cluster
}

impl Site<'_> {
    /// Runs a command as the operator, who repeats it until it succeeds.
    fn command(&self, line: &str) -> CommandOutput {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let mut shell = Command::new("sh");
            shell
                .arg("-c")
                .arg(format!(". ./cluster/admin.env; exec \"$0\" {line}"))
                .arg(Member::current_binary());
            shell.stdout(Stdio::piped()).stderr(Stdio::piped());
            let output = run_command(shell.current_dir(&self.directory));
            println!("{line}: {output:?}");
            if output.code == Some(0) {
                return output;
            }
            assert!(Instant::now() < deadline, "{line} never succeeded");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn apply(&self) {
        let channels: Vec<_> = self.declared.iter().collect();
        let file = format!("set = 'shop'\n[topics]\norders = {channels:?}\n");
        fs::write(self.directory.path().join("topics.toml"), file).unwrap();
        self.command("apply topics.toml --prune");
    }

    fn declare(&mut self) {
        // The names sort from the oldest to the newest.
        let number = self.declared.len() + self.deleted.len();
        self.declared.insert(format!("c{number:02}"));
        self.apply();
    }

    /// Replaces the oldest channel by a new one.
    fn delete(&mut self) {
        let channel = self.declared.first().unwrap().clone();
        self.declare();
        self.declared.remove(&channel);
        self.apply();
        for channels in self.owed.lock().values_mut() {
            channels.remove(&channel);
        }
        // The members never delete anything on an nsqd.
        self.command(&format!(
            "channel delete orders {channel} --on-nsqds --force"
        ));
        self.deleted.insert(channel);
    }

    /// Starts an nsqd that owes all its messages to these channels, and waits until it has accepted one. The publisher
    /// is already trying, so the topic may be created before the nsqd has reached any member.
    fn start_nsqd(&mut self, directory: TempDir, channels: BTreeSet<String>) {
        self.start_nsqd_at(free_port(), free_port(), directory, channels);
    }

    fn start_nsqd_at(
        &mut self,
        tcp_port: u16,
        http_port: u16,
        directory: TempDir,
        channels: BTreeSet<String>,
    ) {
        let messages = channels.into_iter().map(|channel| (channel, Vec::new()));
        self.owed.lock().insert(http_port, messages.collect());
        let mut flags = vec![format!("--data-path={}", directory.path().display())];
        for port in self.cluster.tcp_ports() {
            flags.push(format!("--lookupd-tcp-address=127.0.0.1:{port}"));
        }
        let process = NsqProcess::start_at(self.nsqd_program, (tcp_port, http_port), flags);
        self.nsqds.push(Nsqd { process, directory });
        wait_until("the nsqd accepts a message", || {
            self.owed.lock()[&http_port]
                .values()
                .any(|messages| !messages.is_empty())
        });
    }

    fn start_new_nsqd(&mut self) {
        self.start_nsqd(tempfile::tempdir().unwrap(), self.declared.clone());
    }

    /// Subscribes at the newest nsqd as soon as any member lists it, without asking the member that hangs.
    fn subscribe_when_listed(&self, hanging: Option<usize>) {
        let nsqd = self.nsqds.last().unwrap();
        wait_until("a member lists the new nsqd", || {
            (0..MEMBERS)
                .filter(|index| Some(*index) != hanging)
                .any(|index| lists(&self.cluster.members[index], nsqd.process.tcp_port))
        });
        nsqd.subscribe(self.declared.first().unwrap());
    }

    fn add_nsqd_during(&mut self, outage: Outage, first: usize) {
        // This also brings each member's copy of the registry up to date, from which it repairs without a quorum.
        self.restart_members();
        match outage {
            Outage::Hanging => {
                self.cluster.members[first].pause();
                self.start_new_nsqd();
                self.subscribe_when_listed(Some(first));
                self.wait_for_channels();
                self.cluster.members[first].resume();
            }
            Outage::Killed(count) => {
                for index in first..first + count {
                    self.cluster.members[index % MEMBERS].kill();
                }
                self.start_new_nsqd();
                if count == MEMBERS {
                    self.cluster.start_and_wait();
                    self.nsqds.last().unwrap().redial();
                }
                self.subscribe_when_listed(None);
                self.wait_for_channels();
            }
        }
        self.restart_members();
    }

    fn replace_nsqd(&mut self, index: usize, member: usize, absence: Absence, keeps_disk: bool) {
        self.restart_members();
        let NsqProcess {
            tcp_port,
            http_port,
            ..
        } = self.nsqds[index].process;
        self.cluster.members[member].kill();
        if let Absence::Restarted = absence {
            self.cluster.members[member].start();
            self.cluster.wait_ready();
        }
        let mut directory = self.stop_nsqd(index);
        let stopped_at = Instant::now();
        wait_until("no member lists the stopped nsqd", || {
            !self
                .cluster
                .members
                .iter()
                .any(|member| lists(member, tcp_port))
        });
        assert!(
            stopped_at.elapsed() < UNLIST_TIMEOUT,
            "the nsqd was given time to reconnect"
        );
        if !keeps_disk {
            directory = tempfile::tempdir().unwrap();
        }
        self.start_nsqd_at(tcp_port, http_port, directory, self.declared.clone());
        self.subscribe_when_listed(None);
    }

    /// Waits until every nsqd has all declared channels, and owes its further messages to them.
    fn wait_for_channels(&self) {
        for nsqd in &self.nsqds {
            let port = nsqd.process.http_port;
            for channel in &self.declared {
                wait_until(&format!("{channel} gets messages at {port}"), || {
                    nsqd.has_fed(channel)
                });
                let mut owed = self.owed.lock();
                owed.get_mut(&port)
                    .unwrap()
                    .entry(channel.clone())
                    .or_default();
            }
        }
    }

    /// Consumes what an nsqd owes, and kills it. Returns its data.
    fn stop_nsqd(&mut self, index: usize) -> TempDir {
        let Nsqd { process, directory } = self.nsqds.remove(index);
        let owed = self.owed.lock().remove(&process.http_port).unwrap();
        for (channel, messages) in owed {
            let mut tail = Command::new(self.tail_program);
            tail.args([
                "--topic=orders",
                "--channel",
                &channel,
                &format!("--nsqd-tcp-address=127.0.0.1:{}", process.tcp_port),
            ]);
            let output = tempfile::tempdir().unwrap();
            let consumer = Consumer::start(&mut tail, output.path().join(&channel));
            wait_until(&format!("{channel} delivers its messages"), || {
                messages
                    .iter()
                    .all(|message| consumer.has_received(message))
            });
            self.delivered += messages.len();
        }
        directory
    }

    /// Starts the members that were killed, and waits until the nsqds have found them.
    fn restart_members(&mut self) {
        // A member only becomes ready with a quorum, so start all before waiting for any.
        for member in &mut self.cluster.members {
            if member.pid().is_none() {
                member.start();
            }
        }
        self.cluster.wait_ready();
        wait_until("all nsqds are connected to all members", || {
            self.nsqds.iter().for_each(Nsqd::redial);
            let listed = self.command("nsqds --output=json").json();
            self.nsqds.iter().all(|nsqd| {
                listed["nsqds"].as_array().unwrap().iter().any(|found| {
                    found["tcp_port"] == nsqd.process.tcp_port
                        && found["members"][MEMBERS - 1].is_string()
                })
            })
        });
    }

    fn play(&mut self, step: Step, random: &mut Random) {
        println!("{step:?}");
        match step {
            Step::Declare => self.declare(),
            Step::Delete => self.delete(),
            Step::AddNsqd => {
                self.start_new_nsqd();
                self.subscribe_when_listed(None);
            }
            Step::AddNsqdDuring(outage) => self.add_nsqd_during(outage, random.index(MEMBERS)),
            Step::RemoveNsqd | Step::RestartNsqd => {
                self.restart_members();
                let directory = self.stop_nsqd(random.index(self.nsqds.len()));
                if let Step::RestartNsqd = step {
                    let kept = self.declared.clone();
                    self.declare();
                    self.start_nsqd(directory, kept);
                    self.subscribe_when_listed(None);
                }
            }
            Step::ReplaceNsqd {
                absence,
                keeps_disk,
            } => {
                self.replace_nsqd(
                    random.index(self.nsqds.len()),
                    random.index(MEMBERS),
                    absence,
                    keeps_disk,
                );
            }
            Step::KillMember => {
                self.restart_members();
                self.cluster.members[random.index(MEMBERS)].kill();
                self.play(random.pick(&[Step::Declare, Step::Delete]), random);
            }
        }
        self.wait_for_channels();
        self.wait_until_no_topic_is_paused();
        self.assert_no_deleted_channel_is_back();
    }

    fn wait_until_no_topic_is_paused(&self) {
        wait_until("no topic is paused", || {
            self.nsqds
                .iter()
                .all(|nsqd| nsqd.process.topic_stats("orders")["paused"] == false)
        });
    }

    fn assert_no_deleted_channel_is_back(&self) {
        let mut names = self.command("channels orders --output=json").stdout;
        names.extend(
            self.nsqds
                .iter()
                .map(|nsqd| nsqd.process.topic_stats("orders").to_string()),
        );
        for channel in &self.deleted {
            assert!(
                !names.contains(&format!("\"{channel}\"")),
                "{channel} is back: {names}"
            );
        }
    }
}

fn publish_to_all(owed: &Owed, message: &str) {
    for (port, channels) in owed.lock().iter_mut() {
        let response = http::request_with_body(*port, "POST", "/pub?topic=orders", message);
        if response.is_some_and(|response| response.status == 200) {
            channels
                .values_mut()
                .for_each(|messages| messages.push(message.into()));
        }
    }
    std::thread::sleep(Duration::from_millis(20));
}

/// Returns the steps of a history, which starts and ends without nsqds.
fn history(random: &mut Random) -> Vec<Step> {
    use Outage::{Hanging, Killed};
    use Step::{AddNsqd, AddNsqdDuring, Declare, Delete, KillMember, RemoveNsqd, RestartNsqd};
    let mut shuffled = [Delete, RemoveNsqd, RestartNsqd, KillMember].repeat(2);
    shuffled.extend([Declare, AddNsqd]);
    shuffled.extend([Hanging, Killed(1), Killed(2), Killed(MEMBERS)].map(AddNsqdDuring));
    for absence in [Absence::Killed, Absence::Restarted] {
        shuffled.extend([true, false].map(|keeps_disk| Step::ReplaceNsqd {
            absence,
            keeps_disk,
        }));
    }
    shuffled.sort_by_cached_key(|_| random.below(1000));
    // The first consumer can only take messages away from other channels if there are several.
    let first = [Declare, Declare, AddNsqd, AddNsqd, AddNsqd];
    [&first[..], &shuffled, &[RemoveNsqd; 6]].concat()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
fn declared_channels_get_every_message_and_deleted_ones_stay_deleted() {
    let (Some(nsqd), Some(tail)) = (find_program("nsqd"), find_program("nsq_tail")) else {
        return;
    };
    let seeds = std::env::var("MESSAGE_SEEDS").map_or(1, |count| count.parse().unwrap());
    for seed in 1..=seeds {
        let mut random = Random::new(seed, 0);
        let owed = Owed::default();
        let directory = tempfile::tempdir().unwrap();
        let mut site = Site {
            nsqds: Vec::new(),
            cluster: start_cluster(directory.path()),
            directory,
            nsqd_program: &nsqd,
            tail_program: &tail,
            owed: &owed,
            declared: BTreeSet::new(),
            deleted: BTreeSet::new(),
            delivered: 0,
        };
        let mut numbers = 0..;
        with_load(
            || publish_to_all(&owed, &format!("m{}", numbers.next().unwrap())),
            || {
                for step in history(&mut random) {
                    site.play(step, &mut random);
                }
            },
        );
        println!("seed {seed}: {} deliveries", site.delivered);
        assert!(site.nsqds.is_empty() && site.delivered > 0);
    }
}

#[test]
fn an_nsqd_that_requires_tls_is_reached_with_its_own_ca_and_a_client_certificate() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let (member, directory) = (Member::start_single(&[]), tempfile::tempdir().unwrap());
    let authority = CertificateAuthority::new(directory.path(), "nsqds");
    let files = authority.issue("nsqd");
    let (ca, certificate, key) = (
        authority.file.display(),
        files.certificate.display(),
        files.key.display(),
    );
    let _nsqd = NsqProcess::tls_nsqd(
        &program,
        directory.path(),
        member.tcp_port,
        &authority.file,
        &files,
    );
    member.wait_until_lists("orders", &["127.0.0.1"]);
    let create = "channel create orders billing --on-nsqds";
    let identity = format!("--nsqd-cert-file={certificate} --nsqd-key-file={key}");
    // The flags for members do not apply to nsqds.
    for wrong in [
        format!("--ca-file={ca} {identity}"),
        format!("--nsqd-ca-file={ca} --cert-file={certificate} --key-file={key}"),
    ] {
        member
            .cli(&format!("{create} {wrong}"))
            .expect_stderr(1, "HTTPS fails");
    }
    member.cli("doctor").expect_stdout(0, "--nsqd-ca-file");
    for (command, result) in [
        (create, "nsqds changed: 1"),
        ("queues", "1/1"),
        ("nsqds update --yes", ""),
    ] {
        member
            .cli(&format!("{command} --nsqd-ca-file={ca} {identity}"))
            .expect_stdout(0, result);
    }
}
