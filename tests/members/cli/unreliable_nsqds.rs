//! Runs the commands that visit nsqds against seeded fleets of nsqds that hang, refuse, miscount, share an address or fail
//! midway, and against a cluster that loses its quorum midway. `SIM_SEED` selects one seed, and `SIM_SEEDS` their number.
//!
//! - Status 0 means that every nsqd has the result, and a second run then changes nothing.
//! - A refusal, a dry run and status 4 have changed nothing anywhere.
//! - Without `--force`, no message is destroyed, and no name that has messages or consumers is unlisted.
//! - A sum is never too high, and is exact if it is called complete.

use std::sync::atomic::{AtomicU64, Ordering};

use raftlookupd_test_kit::random::Random;
use raftlookupd_test_kit::sample;
use raftlookupd_test_kit::seeds;

use crate::support::cli::{CommandOutput, run_cli};
use crate::support::imitated_nsqd::ImitatedNsqd;
use crate::support::member::{Member, WITHOUT_REPAIRS};
use crate::support::{http, mock_http};

/// The seeds mostly wait for timeouts, and for 15 seconds if the quorum is lost.
const THREADS: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Command {
    Apply,
    CreateChannel,
    Import,
    DeleteChannel,
    DeleteTopic,
    Queues,
}

const COMMANDS: [Command; 8] = [
    Command::Apply,
    Command::CreateChannel,
    Command::Import,
    Command::DeleteChannel,
    Command::DeleteChannel,
    Command::DeleteTopic,
    Command::DeleteTopic,
    Command::Queues,
];

#[derive(Debug, Clone, Copy)]
enum Fault {
    Hangs,
    /// Responds with 500 to all requests after this many.
    FailsAfter(usize),
    /// Makes changes, but closes the connection instead of responding.
    LosesResponses,
    /// Gets a message right after its first statistics.
    GetsMessage,
    Miscounts,
    SharesAddress,
}

struct Scenario {
    member: Member,
    nsqds: Vec<ImitatedNsqd>,
    faults: Vec<Fault>,
    command: Command,
    is_dry_run: bool,
    is_forced: bool,
    /// After how many requests the cluster loses its quorum.
    outage_after: Option<u64>,
}

#[test]
fn commands_never_take_unknown_for_none_sampled() {
    seeds::run_in_parallel(
        seeds::from_environment(sample::count(16, 72)),
        THREADS,
        run_seed,
    );
}

fn run_seed(seed: u64) {
    let scenario = Scenario::new(seed);
    let args = scenario.prepare_command();
    let before = scenario.registry();
    let output = scenario.run(&args, scenario.outage_after);
    let depths: Vec<String> = scenario.nsqds.iter().map(ImitatedNsqd::depths).collect();
    let context = format!(
        "SIM_SEED={seed}: {args} with {:?} left {depths:?}: {output:?}",
        scenario.faults
    );
    let is_unchanged =
        || scenario.registry() == before && !scenario.nsqds.iter().any(ImitatedNsqd::was_changed);
    if scenario.is_dry_run
        || scenario.command == Command::Queues
        || matches!(output.code, Some(2..))
    {
        assert!(is_unchanged(), "something was changed: {context}");
    } else if output.code == Some(0) {
        assert!(
            scenario.nsqds.iter().all(|nsqd| scenario.has_result(nsqd)),
            "the result is missing: {context}"
        );
        scenario
            .nsqds
            .iter()
            .for_each(|nsqd| nsqd.state().requests.clear());
        scenario.run(&args, None);
        assert!(
            !scenario.nsqds.iter().any(ImitatedNsqd::was_changed),
            "a second run is not idle: {context}"
        );
    }
    if scenario.faults.is_empty() && scenario.outage_after.is_none() && !scenario.is_in_use() {
        assert_eq!(output.code, Some(0), "{context}");
    }
    if !scenario.is_forced {
        assert!(
            scenario
                .nsqds
                .iter()
                .all(|nsqd| !nsqd.state().has_lost_something),
            "something was destroyed: {context}"
        );
        assert!(
            !scenario.is_in_use() || scenario.is_listed(),
            "a name in use was unlisted: {context}"
        );
    }
    assert!(
        !depths.concat().contains("paused") || output.stderr.contains("paused"),
        "a pause stays unreported: {context}"
    );
    if scenario.command == Command::Queues && !output.stdout.is_empty() {
        let result = output.json();
        let messages = result["messages"].as_u64().unwrap();
        let is_exact = messages == scenario.messages();
        assert!(
            messages <= scenario.messages() && (is_exact || result["complete"] == false),
            "wrong sum: {context}"
        );
    }
}

impl Scenario {
    fn new(seed: u64) -> Scenario {
        let mut random = Random::new(seed, 0);
        let command = COMMANDS[seed as usize % COMMANDS.len()];
        let is_deletion = matches!(command, Command::DeleteChannel | Command::DeleteTopic);
        let mut scenario = Scenario {
            // Every change of an nsqd must be the work of the command.
            member: Member::start_single(&[WITHOUT_REPAIRS]),
            nsqds: Vec::new(),
            faults: Vec::new(),
            command,
            is_dry_run: command != Command::Queues && random.percent_chance(15),
            is_forced: is_deletion && random.percent_chance(20),
            outage_after: random.percent_chance(15).then(|| random.below(5)),
        };
        scenario.member.wait_for_history();
        scenario
            .member
            .post_with_retry("/channel/create?topic=orders&channel=old");
        for _ in 0..random.between(2, 3) {
            scenario.add_nsqd(&mut random);
        }
        scenario
    }

    fn add_nsqd(&mut self, random: &mut Random) {
        let names: &[&str] = random.pick(&[
            &["orders/old", "orders/a"][..],
            &["orders/old"],
            &["orders"],
            &["mails/a"],
        ]);
        let nsqd = ImitatedNsqd::start(&self.member, names);
        let has_channel = names.contains(&"orders/old");
        if has_channel && random.percent_chance(10) {
            nsqd.state().channel("orders", "old").consumers = 1;
        }
        if names != ["mails/a"] && random.percent_chance(15) {
            nsqd.state().publish("orders", 7);
        }
        if random.percent_chance(40) {
            let requests = random.index(7);
            let faults = [
                Fault::Hangs,
                Fault::FailsAfter(requests),
                Fault::SharesAddress,
                Fault::LosesResponses,
                Fault::GetsMessage,
                Fault::Miscounts,
            ];
            let fault = random.pick(if has_channel { &faults } else { &faults[..4] });
            self.inject(&nsqd, fault);
        }
        self.nsqds.push(nsqd);
    }

    fn inject(&mut self, nsqd: &ImitatedNsqd, fault: Fault) {
        self.faults.push(fault);
        match fault {
            Fault::Hangs => nsqd.hang(),
            Fault::FailsAfter(requests) => nsqd.intercept(move |_, state| {
                (state.requests.len() > requests).then(|| (500, String::new()))
            }),
            Fault::LosesResponses => nsqd.intercept(|path, state| {
                let is_change = state.requests.last()?.starts_with("POST");
                is_change.then(|| (0, state.change(path).1))
            }),
            Fault::GetsMessage => {
                let mut is_first = true;
                nsqd.intercept(move |path, state| {
                    (path == "/stats" && std::mem::take(&mut is_first)).then(|| {
                        let stats = state.stats();
                        state.publish("orders", 1);
                        (200, stats.to_string())
                    })
                });
                // The sum of `queues` cannot include that message.
                if self.command == Command::Queues {
                    nsqd.intercept(|_, _| None);
                }
            }
            Fault::Miscounts => {
                nsqd.state().channel("orders", "old").is_miscounted = true;
                nsqd.state().publish("orders", 3);
            }
            Fault::SharesAddress => {
                let twin = nsqd.start_twin(&self.member, &["orders/old"]);
                twin.state().publish("orders", 77);
                self.nsqds.push(twin);
            }
        }
    }

    /// Writes the file that the command needs, and returns its arguments.
    fn prepare_command(&self) -> String {
        let file = self
            .member
            .data_path
            .with_file_name("input")
            .display()
            .to_string();
        let mut args = match self.command {
            Command::Queues => return "queues --output=json".into(),
            Command::Apply => {
                std::fs::write(&file, "set = 'shop'\n[topics]\norders = ['new', 'old']\n").unwrap();
                format!("apply {file}")
            }
            Command::Import => {
                self.member
                    .post_ok("/channel/create?topic=orders&channel=new");
                self.member.cli(&format!("backup {file}")).expect_code(0);
                self.member
                    .post_ok("/channel/delete?topic=orders&channel=new");
                format!("import --from-backup={file}")
            }
            Command::CreateChannel => "channel create orders new".into(),
            Command::DeleteChannel => "channel delete orders old".into(),
            Command::DeleteTopic => "topic delete orders".into(),
        };
        args += " --on-nsqds";
        args.extend(self.is_dry_run.then_some(" --dry-run"));
        args.extend(self.is_forced.then_some(" --force"));
        args
    }

    /// Runs the command through a proxy that responds like a member without a quorum after this many requests that need one.
    fn run(&self, args: &str, outage_after: Option<u64>) -> CommandOutput {
        let port = self.member.http_port;
        let count = AtomicU64::new(0);
        let proxy = mock_http::Server::start(move |method, target, _| {
            let needs_quorum = method == "POST" || target.contains("linearizable");
            if needs_quorum
                && outage_after.is_some_and(|limit| count.fetch_add(1, Ordering::Relaxed) >= limit)
            {
                return (503, r#"{"message":"NO_QUORUM"}"#.into());
            }
            let response = http::request_with_long_timeout(port, method, target).unwrap();
            (response.status, response.body)
        });
        run_cli(&[proxy.port], &args.split(' ').collect::<Vec<_>>())
    }

    fn registry(&self) -> [String; 3] {
        ["/lookup?topic=orders", "/pinned", "/nodes"].map(|target| {
            http::get_with_long_timeout(self.member.http_port, target)
                .unwrap()
                .body
        })
    }

    fn has_result(&self, nsqd: &ImitatedNsqd) -> bool {
        let state = nsqd.state();
        state
            .topics
            .get("orders")
            .is_none_or(|topic| match self.command {
                Command::DeleteTopic => false,
                Command::DeleteChannel => !topic.channels.contains_key("old"),
                _ => topic.channels.contains_key("new") && !topic.paused,
            })
    }

    /// Whether any nsqd has messages or consumers for the name that the command deletes.
    fn is_in_use(&self) -> bool {
        let channel = match self.command {
            Command::DeleteChannel => Some("old"),
            Command::DeleteTopic => None,
            _ => return false,
        };
        self.nsqds.iter().any(|nsqd| {
            nsqd.state()
                .topics
                .get("orders")
                .is_some_and(|topic| topic.is_in_use(channel))
        })
    }

    /// Whether lookups return the channel, and every nsqd that has the topic.
    fn is_listed(&self) -> bool {
        let [lookup, ..] = self.registry();
        let is_returned =
            |nsqd: &ImitatedNsqd| lookup.contains(&format!(r#""http_port":{}"#, nsqd.http_port));
        let mut holders = self
            .nsqds
            .iter()
            .filter(|nsqd| nsqd.state().topics.contains_key("orders"));
        lookup.contains(r#""old""#) && holders.all(is_returned)
    }

    fn messages(&self) -> u64 {
        let of_nsqd = |nsqd: &ImitatedNsqd| -> u64 {
            let state = nsqd.state();
            let channels = state
                .topics
                .values()
                .flat_map(|topic| topic.channels.values());
            state
                .topics
                .values()
                .map(|topic| topic.depth)
                .chain(channels.map(|channel| channel.depth))
                .sum()
        };
        self.nsqds.iter().map(of_nsqd).sum()
    }
}
