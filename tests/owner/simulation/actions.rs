//! Generates the actions and their times from the seed before the world runs, so that a failing list can be shrunk.

use std::time::Duration;

use raftlookupd::config::NsqdAck;
use raftlookupd::nsqd::owner::OwnerSettings;
use raftlookupd_test_kit::random::Random;

use super::names::{CHANNELS, Name, TOPICS};

/// Number of members.
pub const MEMBER_COUNT: usize = 3;
/// Number of nsqds.
pub const NSQD_COUNT: usize = 4;
/// Number of rogue clients, which do not behave like nsqd.
pub const ROGUE_COUNT: usize = 2;

/// Members, nsqds and rogue clients are given by their indexes, and times in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Kills the process, and restarts it after this time.
    Crash(usize, u64),
    /// Stops the process gracefully, and restarts it after this time. Its batch in flight may still be committed.
    Terminate(usize, u64),
    /// Keeps the member from calling the others for this time. It still gets the leader's entries.
    BlockCalls(usize, u64),
    /// Keeps the member from storing entries for this time. It still calls the leader.
    HangDisk(usize, u64),
    /// Makes the member read-only for this time.
    MakeReadOnly(usize, u64),
    /// Isolates the member from the others, but not from its nsqds, for this time.
    Isolate(usize, u64),
    /// Suspends the process for this time.
    Pause(usize, u64),
    /// Delays the application of the log for this time.
    DelayApply(usize, u64),
    /// Removes the member, and adds a new one in its place after this time.
    Replace(usize, u64),
    /// Restarts all members one after the other, at this interval.
    RollingRestart(u64),
    /// Elects another leader.
    ChangeLeader,
    /// Breaks an nsqd's connection to its nth lookupd. Both ends notice.
    BreakConnection(usize, usize),
    /// Breaks the connection for the nsqd. The member notices after this time, if at all.
    HalfOpen(usize, usize, Option<u64>),
    /// Blocks all of the nsqd's connections except that to this lookupd, for this time.
    BlockOtherLookupds(usize, usize, u64),
    /// Delays the nsqd's next command on the connection.
    DelayNextCommand(usize, usize, u64),
    /// Breaks the connection this long after the nsqd's next command.
    BreakAfterNextCommand(usize, usize, u64),
    CreateName(usize, Name),
    DropName(usize, Name),
    /// Stops the nsqd, with or without closing its connections, and restarts it after this time.
    StopNsqd(usize, bool, Option<u64>),
    Http(usize, HttpRequest, Name),
    /// Sends this request at another member as soon as a member proposes a deletion of its own, so that the two race. With a
    /// time, the deleting member then crashes for that long.
    RaceNextDeletion(HttpRequest, Option<u64>),
    /// Opens a rogue client's session at a member.
    RogueConnect(usize, usize),
    RogueSend(usize, RogueCommand),
    /// Registers a name twice, pipelined, optionally followed by UNREGISTER or a close.
    RogueBurst(usize, Name, bool, bool),
    /// Closes the rogue client's connection. The member notices after this time.
    RogueDisconnect(usize, u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpRequest {
    Create,
    Delete,
    /// Deletes the name at the nsqds as well, like nsqadmin.
    DeleteEverywhere,
    Tombstone(usize),
    /// Pins or unpins the name.
    Pin(bool),
    /// Declares or withdraws the name.
    Declare(bool),
}

/// A rogue client's command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RogueCommand {
    Register(Name),
    Unregister(Name),
    Ping,
    /// Starts sending a PING every ten seconds.
    StartPinging,
    /// Stops sending PINGs.
    StopPinging,
}

/// An action and its time.
pub type TimedAction = (u64, Action);

/// The conditions of a world.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conditions {
    pub seed: u64,
    /// Whether two nsqds identify with one address, and rogue clients with the addresses of nsqds.
    pub has_duplicate_addresses: bool,
    /// Whether messages between members are lost, repeated and delayed.
    pub has_message_loss: bool,
    /// Whether some commands of nsqds are slow.
    pub has_slow_links: bool,
    /// `--inactive-producer-timeout`. Seeds use a value below or above the grace period, because a short timeout can
    /// mask errors of the grace period.
    pub inactive_timeout: u64,
    pub nsqd_ack: NsqdAck,
}

impl Conditions {
    pub fn from_seed(seed: u64) -> Self {
        Conditions {
            seed,
            has_duplicate_addresses: seed % 4 == 3,
            has_message_loss: true,
            has_slow_links: true,
            // Each mode meets all combinations of the other conditions, which repeat after four seeds.
            nsqd_ack: if seed % 12 < 4 {
                NsqdAck::Commit
            } else {
                NsqdAck::Receipt
            },
            inactive_timeout: if seed.is_multiple_of(2) {
                150_000
            } else {
                40_000
            },
        }
    }

    pub fn settings(self) -> OwnerSettings {
        OwnerSettings {
            nsqd_ack: self.nsqd_ack,
            ..OwnerSettings::with_timeout(Duration::from_millis(self.inactive_timeout))
        }
    }

    /// When all faults are healed.
    pub fn heal_time(self) -> u64 {
        60_000 + self.inactive_timeout
    }
}

/// Generates the actions of a seed.
pub fn generate_actions(seed: u64) -> Vec<TimedAction> {
    let mut rng = Random::new(seed, 1);
    let mut actions = Vec::new();
    let mut at = 4_000;
    // The frequency of actions differs between seeds.
    let pause = rng.pick(&[1_000, 2_500, 5_000]);
    while at < Conditions::from_seed(seed).heal_time() {
        if rng.percent_chance(15) {
            generate_restarts(&mut rng, at, &mut actions);
        } else if rng.percent_chance(5) {
            generate_churn(&mut rng, at, &mut actions);
        } else if rng.percent_chance(3) {
            generate_power_failure(&mut rng, at, &mut actions);
        } else if rng.percent_chance(3) {
            generate_raced_member_deletion(&mut rng, at, &mut actions);
        } else {
            actions.push((at, generate_action(&mut rng)));
        }
        at += if rng.percent_chance(25) {
            rng.between(0, 30)
        } else {
            rng.between(1, 2 * pause)
        };
    }
    actions.sort_by_key(|(at, _)| *at);
    actions
}

/// Generates only deletions that closely follow a REGISTER of their name. Among faults, all members are too rarely healthy
/// for such a deletion to be promised anything.
pub fn generate_racing_deletions(seed: u64) -> Vec<TimedAction> {
    let mut rng = Random::new(seed, 1);
    let mut actions = vec![(4_000, Action::RogueConnect(0, rng.index(MEMBER_COUNT)))];
    for at in (10_000..60_000).step_by(2_000) {
        let name = random_name(&mut rng);
        let register = |name| Action::RogueSend(0, RogueCommand::Register(name));
        let deleted = rng.pick(&[name, name.topic()]);
        actions.extend([
            // The batch of this name holds up the next.
            (at, register(random_name(&mut rng))),
            (at + 2, register(name)),
            (
                at + rng.between(4, 20),
                Action::Http(rng.index(MEMBER_COUNT), HttpRequest::Delete, deleted),
            ),
        ]);
    }
    actions
}

/// Generates only channels that come and go on the nsqds, and creations over HTTP, while no member fails. In the end, all
/// nsqds delete their channels at about the same time.
pub fn generate_deletions_on_nsqds(seed: u64) -> Vec<TimedAction> {
    let mut rng = Random::new(seed, 1);
    let mut actions = Vec::new();
    let channels = [0, 1, 2].map(|topic| Name::new(topic, Some(0)));
    for at in (4_000..80_000).step_by(2_000) {
        let (nsqd, name) = (rng.index(NSQD_COUNT), rng.pick(&channels));
        let creation = Action::Http(rng.index(MEMBER_COUNT), HttpRequest::Create, name);
        let (create, drop) = (Action::CreateName(nsqd, name), Action::DropName(nsqd, name));
        actions.push((at, rng.pick(&[creation, create, create, drop, drop, drop])));
    }
    for nsqd in 0..NSQD_COUNT {
        let drop = |name| (85_000 + rng.between(0, 20), Action::DropName(nsqd, name));
        actions.extend(channels.map(drop));
    }
    actions.sort_by_key(|(at, _)| *at);
    actions
}

/// Generates only channels that are deleted on all nsqds, and used again just as a member deletes them.
pub fn generate_raced_member_deletions(seed: u64) -> Vec<TimedAction> {
    let mut rng = Random::new(seed, 1);
    let mut actions = Vec::new();
    for at in [4_000, 50_000] {
        generate_raced_member_deletion(&mut rng, at, &mut actions);
    }
    actions
}

fn generate_raced_member_deletion(rng: &mut Random, at: u64, actions: &mut Vec<TimedAction>) {
    let name = Name::new(rng.index(3), Some(0));
    actions.push((at, Action::CreateName(rng.index(NSQD_COUNT), name)));
    actions.extend((0..NSQD_COUNT).map(|nsqd| (at + 1_000, Action::DropName(nsqd, name))));
    let request = rng.pick(&[
        HttpRequest::Create,
        HttpRequest::Pin(true),
        HttpRequest::Declare(true),
    ]);
    let downtime = rng.pick(&[None, Some(5_000)]);
    actions.push((at + 1_000, Action::RaceNextDeletion(request, downtime)));
}

/// Generates an nsqd that returns without its ephemeral topic, before its old connections have ended.
fn generate_power_failure(rng: &mut Random, at: u64, actions: &mut Vec<TimedAction>) {
    let (nsqd, name) = (rng.index(NSQD_COUNT), Name::new(3, Some(0)));
    actions.extend([
        (at, Action::CreateName(nsqd, name)),
        (
            at + 1_000,
            Action::StopNsqd(nsqd, false, Some(rng.between(100, 5_000))),
        ),
    ]);
}

/// Generates restarts after which a member no longer knows what its nsqds have sent to it.
fn generate_restarts(rng: &mut Random, at: u64, actions: &mut Vec<TimedAction>) {
    let member = rng.index(MEMBER_COUNT);
    let nsqd = rng.index(NSQD_COUNT);
    let restart = |member, rng: &mut Random| {
        let down = rng.pick(&[300, 1_000, 5_000, 40_000]);
        if rng.percent_chance(50) {
            Action::Crash(member, down)
        } else {
            Action::Terminate(member, down)
        }
    };
    match rng.below(4) {
        // The member sees the nsqd disconnect, but cannot commit that before it restarts.
        0 | 1 => {
            let duration = rng.between(2_000, 12_000);
            let extra = rng.pick(&[0, 0, 5_000]);
            let restart_delay = rng.pick(&[None, None, Some(60_000)]);
            let stops = at + rng.between(0, 1_000);
            actions.push((at, Action::BlockCalls(member, duration + extra)));
            actions.push((stops, Action::StopNsqd(nsqd, true, restart_delay)));
            actions.push((at + duration, restart(member, rng)));
        }
        // Two members restart, one after the other.
        2 => {
            let next = (member + 1) % MEMBER_COUNT;
            actions.push((at, restart(member, rng)));
            actions.push((at + rng.between(5_000, 45_000), restart(next, rng)));
        }
        // The only member that the nsqd reaches restarts.
        _ => {
            let duration = rng.pick(&[60_000, 150_000]);
            actions.push((at, Action::BlockOtherLookupds(nsqd, member, duration)));
            let later = rng.between(20_000, duration);
            actions.push((at + later, restart(member, rng)));
        }
    }
}

/// Generates commands about one topic that follow each other faster than commits, and something that overtakes them.
fn generate_churn(rng: &mut Random, mut at: u64, actions: &mut Vec<TimedAction>) {
    let member = rng.index(MEMBER_COUNT);
    let rogue = rng.index(ROGUE_COUNT);
    let topic = random_name(rng).topic();
    let names = Vec::from_iter(topic.with_channels().map(Name));
    actions.push((at, Action::RogueConnect(rogue, member)));
    at += 50;
    for _ in 0..rng.between(2, 8) {
        let name = rng.pick(&names);
        let command = rng.pick(&[RogueCommand::Register(name), RogueCommand::Unregister(name)]);
        actions.push((at, Action::RogueSend(rogue, command)));
        at += rng.between(2, 8);
    }
    let last = [
        Action::Http(member, HttpRequest::Delete, rng.pick(&names)),
        Action::Http(rng.index(MEMBER_COUNT), HttpRequest::Delete, topic),
        Action::RogueDisconnect(rogue, 0),
        Action::Isolate(member, 5_000),
        Action::MakeReadOnly(member, 3_000),
        Action::ChangeLeader,
    ];
    actions.push((at - rng.pick(&[0, 15]), rng.pick(&last)));
}

fn generate_action(rng: &mut Random) -> Action {
    let member = rng.index(MEMBER_COUNT);
    let nsqd = rng.index(NSQD_COUNT);
    let rogue = rng.index(ROGUE_COUNT);
    let lookupd_index = rng.index(MEMBER_COUNT);
    match rng.below(100) {
        0..2 => Action::MakeReadOnly(member, rng.pick(&[3_000, 20_000, 60_000])),
        2 => Action::BlockCalls(member, rng.pick(&[2_000, 20_000, 60_000])),
        3 => Action::HangDisk(member, rng.pick(&[2_000, 20_000, 60_000])),
        4..9 => Action::Crash(member, rng.pick(&[50, 500, 1_500, 5_000, 20_000, 60_000])),
        9..13 => Action::Isolate(member, rng.pick(&[1_000, 5_000, 20_000, 60_000])),
        13..16 => Action::Pause(member, rng.pick(&[300, 2_000, 5_000, 20_000])),
        16..18 => Action::DelayApply(member, rng.pick(&[3_000, 15_000])),
        18 => Action::Replace(member, rng.pick(&[1_000, 10_000])),
        19 => Action::RollingRestart(rng.pick(&[3_000, 8_000])),
        20..22 => Action::ChangeLeader,
        22..26 => Action::BreakConnection(nsqd, lookupd_index),
        26..29 => Action::BreakAfterNextCommand(nsqd, lookupd_index, rng.between(0, 15)),
        29..33 => {
            let notice_delay = rng.pick(&[Some(1_000), Some(20_000), None]);
            Action::HalfOpen(nsqd, lookupd_index, notice_delay)
        }
        33..36 => {
            Action::DelayNextCommand(nsqd, lookupd_index, rng.pick(&[900, 1_500, 8_000, 20_000]))
        }
        36..50 => Action::CreateName(nsqd, random_name(rng)),
        50..60 => Action::DropName(nsqd, random_name(rng)),
        60..67 => {
            let restart_delay = rng.pick(&[None, Some(100), Some(5_000), Some(60_000)]);
            Action::StopNsqd(nsqd, rng.percent_chance(70), restart_delay)
        }
        67..77 => {
            let http = match rng.below(9) {
                0 => HttpRequest::Create,
                1..4 => HttpRequest::Delete,
                4..6 => HttpRequest::DeleteEverywhere,
                6 => HttpRequest::Pin(rng.percent_chance(50)),
                7 => HttpRequest::Declare(rng.percent_chance(50)),
                _ => HttpRequest::Tombstone(nsqd),
            };
            Action::Http(member, http, random_name(rng))
        }
        77..82 => Action::RogueConnect(rogue, member),
        82..85 => {
            let (unregisters, ends) = (rng.percent_chance(30), rng.percent_chance(40));
            Action::RogueBurst(rogue, random_name(rng), unregisters, ends)
        }
        85..97 => {
            let command = match rng.below(15) {
                0..6 => RogueCommand::Register(random_name(rng)),
                6..10 => RogueCommand::Unregister(random_name(rng)),
                10..12 => RogueCommand::Ping,
                12..14 => RogueCommand::StartPinging,
                _ => RogueCommand::StopPinging,
            };
            Action::RogueSend(rogue, command)
        }
        _ => Action::RogueDisconnect(rogue, rng.pick(&[0, 0, 20_000])),
    }
}

fn random_name(rng: &mut Random) -> Name {
    let topic = rng.index(TOPICS.len());
    let channel = rng.percent_chance(50).then(|| rng.index(CHANNELS.len()));
    Name::new(topic, channel)
}
