//! Counts messages at real nsqds, on the cluster that `init` makes.
//!
//! In a seeded history, nsqds come, go and restart, members fail, and channels are declared and deleted, while a
//! publisher writes to every nsqd. `MESSAGE_SEEDS=20` plays more histories.
//!
//! - A declared channel delivers each message that an nsqd has accepted since `apply --on-nsqds` succeeded.
//! - An nsqd that has started since then may lack the channel, but only if it is reported as a gap.
//! - A deleted channel returns neither to the registry nor to an nsqd.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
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
use crate::support::{WAIT_TIMEOUT, free_port, http, wait_for, wait_until, with_load};

#[derive(Debug, Clone, Copy)]
enum Step {
    Declare,
    Delete,
    AddNsqd,
    RemoveNsqd,
    /// The nsqd is down while a channel is declared.
    RestartNsqd,
    /// Kills a member, after it has restarted the one that was killed before.
    KillMember,
}

/// For the HTTP port of each running nsqd, the messages that each channel must deliver.
type Owed = Mutex<BTreeMap<u16, BTreeMap<String, Vec<String>>>>;

struct Nsqd {
    process: NsqProcess,
    directory: TempDir,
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
    let mut cluster = Cluster::prepare(3, &[]);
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
        // An nsqd that stops soon after a member's restart stays listed for 45 seconds, and counts as left until then.
        let deadline = Instant::now() + Duration::from_secs(45) + WAIT_TIMEOUT;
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
        let file = format!(
            "set = 'shop'\n[topics]\norders = {:?}\n",
            Vec::from_iter(&self.declared)
        );
        fs::write(self.directory.path().join("topics.toml"), file).unwrap();
        self.command("apply topics.toml --prune --on-nsqds");
        for channels in self.owed.lock().values_mut() {
            channels.retain(|channel, _| self.declared.contains(channel));
            for channel in &self.declared {
                channels.entry(channel.clone()).or_default();
            }
        }
    }

    fn declare(&mut self) {
        self.declared
            .insert(format!("c{}", self.declared.len() + self.deleted.len()));
        self.apply();
    }

    fn delete(&mut self) {
        self.declare();
        let channel = self.declared.pop_first().unwrap();
        self.apply();
        self.command(&format!(
            "channel delete orders {channel} --on-nsqds --force"
        ));
        self.deleted.insert(channel);
    }

    /// Starts an nsqd, which owes its messages to every declared channel that is not reported as a gap.
    fn start_nsqd(&mut self, directory: TempDir) {
        let process = NsqProcess::nsqd(
            self.nsqd_program,
            directory.path(),
            &self.cluster.tcp_ports(),
        );
        // This can come before the nsqd has reached any member.
        process.post("/topic/create?topic=orders");
        let address = format!("127.0.0.1:{}", process.tcp_port);
        let reported = wait_for("the members report the same gaps as the nsqd", || {
            let queues = self
                .command(&format!("queues orders --nsqd={address} --output=json"))
                .json();
            let missing = queues["queues"]
                .as_array()?
                .iter()
                .filter(|queue| queue["problems"]["missing"].is_array());
            let missing = Vec::from_iter(missing.map(|queue| queue["channel"].clone()));
            let explained = self
                .command(&format!("explain orders {address} --output=json"))
                .json();
            explained["topic"]["gaps"]
                .as_array()?
                .iter()
                .map(|gap| &gap["channel"])
                .eq(&missing)
                .then_some(missing)
        });
        let promised = self
            .declared
            .iter()
            .filter(|channel| !reported.iter().any(|gap| gap == *channel));
        self.owed.lock().insert(
            process.http_port,
            promised
                .map(|channel| (channel.clone(), Vec::new()))
                .collect(),
        );
        self.nsqds.push(Nsqd { process, directory });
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
            let consumer = Consumer::start(
                &mut tail,
                directory
                    .path()
                    .join(format!("{channel}-{}", process.tcp_port)),
            );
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
        for member in self
            .cluster
            .members
            .iter_mut()
            .filter(|member| member.pid().is_none())
        {
            member.start_and_wait();
        }
        wait_until("all nsqds are connected to all members", || {
            // Each change makes an nsqd notice a broken connection, or dial again.
            for nsqd in &self.nsqds {
                nsqd.process.post("/topic/create?topic=probe");
                nsqd.process.post("/topic/delete?topic=probe");
            }
            let listed = self.command("nsqds --output=json").json();
            listed["nsqds"]
                .as_array()
                .unwrap()
                .iter()
                .all(|nsqd| nsqd["members"][2].is_string())
        });
    }

    fn play(&mut self, step: Step, random: &mut Random) {
        println!("{step:?}");
        match step {
            Step::Declare => self.declare(),
            Step::Delete => self.delete(),
            Step::AddNsqd => self.start_nsqd(tempfile::tempdir().unwrap()),
            Step::RemoveNsqd | Step::RestartNsqd => {
                self.restart_members();
                let directory = self.stop_nsqd(random.index(self.nsqds.len()));
                if let Step::RestartNsqd = step {
                    self.declare();
                    self.start_nsqd(directory);
                }
            }
            Step::KillMember => {
                self.restart_members();
                self.cluster.members[random.index(3)].kill();
                self.play(random.pick(&[Step::Declare, Step::Delete]), random);
            }
        }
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

#[test]
fn declared_channels_get_every_message_and_deleted_ones_stay_deleted() {
    use Step::*;
    let (Some(nsqd), Some(tail)) = (find_program("nsqd"), find_program("nsq_tail")) else {
        return;
    };
    let seeds = std::env::var("MESSAGE_SEEDS").map_or(1, |count| count.parse().unwrap());
    for seed in 1..=seeds {
        let (mut random, owed, directory) = (
            Random::new(seed, 0),
            Owed::default(),
            tempfile::tempdir().unwrap(),
        );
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
        let mut steps = [
            Declare,
            Delete,
            AddNsqd,
            RemoveNsqd,
            RestartNsqd,
            KillMember,
        ]
        .repeat(2);
        steps.sort_by_cached_key(|_| random.below(1000));
        let mut numbers = 0..;
        with_load(
            || publish_to_all(&owed, &format!("m{}", numbers.next().unwrap())),
            || {
                for step in [AddNsqd; 3].into_iter().chain(steps).chain([RemoveNsqd; 3]) {
                    site.play(step, &mut random);
                }
            },
        );
        println!("seed {seed}: {} deliveries", site.delivered);
        assert!(site.delivered > 0);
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
    fs::write(
        directory.path().join("nsqd.dat"),
        r#"{"topics":[{"name":"orders"}]}"#,
    )
    .unwrap();
    let flags = format!(
        "--data-path={} --lookupd-tcp-address=127.0.0.1:{} --https-address=127.0.0.1:{} --tls-required=true \
         --tls-client-auth-policy=require-verify --tls-root-ca-file={ca} --tls-cert={certificate} --tls-key={key}",
        directory.path().display(),
        member.tcp_port,
        free_port()
    );
    let _nsqd = NsqProcess::start(&program, flags.split(' ').map(String::from));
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
    member.cli("doctor").expect_stderr(0, "--nsqd-ca-file");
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
