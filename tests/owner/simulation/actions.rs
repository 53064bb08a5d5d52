//! Generates the actions and their times from the seed before the world runs, so that a failing list can be shrunk.

use std::fmt;
use std::time::Duration;

use raftlookupd::nsqd::owner::OwnerSettings;

use super::names::{CHANNELS, Name, TOPICS};
use super::random::Random;

/// Number of members.
pub const MEMBERS: usize = 3;
/// Number of nsqds.
pub const NSQDS: usize = 4;
/// Number of rogue clients, which do not behave like nsqd.
pub const STRANGERS: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Kills the process, and restarts it after this time.
    Crash(usize, u64),
    /// Stops the process gracefully, and restarts it after this time. Its batch in flight may still be committed.
    Terminate(usize, u64),
    /// Drops the member's batches for this time, but not its keep-alives.
    Stick(usize, u64),
    /// Makes the member read-only for this time.
    Fill(usize, u64),
    /// Isolates the member from the others, but not from its nsqds, for this time.
    Cut(usize, u64),
    /// Suspends the process for this time.
    Pause(usize, u64),
    /// Delays the application of the log for this time.
    Lag(usize, u64),
    /// Removes the member, and adds a new one in its place after this time.
    Replace(usize, u64),
    /// Restarts all members one after the other, at this interval.
    Rolling(u64),
    /// Elects another leader.
    Lead,
    /// Breaks an nsqd's connection to its nth lookupd. Both ends notice.
    Break(usize, usize),
    /// Breaks the connection for the nsqd. The member notices after this time, if at all.
    HalfOpen(usize, usize, Option<u64>),
    /// Blocks all of the nsqd's connections except that to this lookupd, for this time.
    Alone(usize, usize, u64),
    /// Delays the nsqd's next command on the connection.
    Slow(usize, usize, u64),
    /// Breaks the connection this long after the nsqd's next command.
    BreakNext(usize, usize, u64),
    Create(usize, Name),
    Drop(usize, Name),
    /// Stops the nsqd, with or without closing its connections, and restarts it after this time.
    Stop(usize, bool, Option<u64>),
    Http(usize, Http, Name),
    /// Opens a rogue client's session at a member.
    Open(usize, usize),
    Say(usize, Word),
    /// Registers a name twice, pipelined, optionally followed by UNREGISTER or a close.
    Burst(usize, Name, bool, bool),
    /// Closes the rogue client's connection. The member notices after this time.
    End(usize, u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Http {
    Create,
    Delete,
    /// Deletes the name at the nsqds as well, like nsqadmin.
    DeleteEverywhere,
    Tombstone(usize),
}

/// A rogue client's command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Word {
    Register(Name),
    Unregister(Name),
    Ping,
    /// Starts sending a PING every ten seconds.
    KeepPinging,
    /// Stops sending PINGs.
    FallSilent,
}

/// An action and its time.
pub type Timed = (u64, Action);

/// The conditions of a world.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Weather {
    pub seed: u64,
    /// Whether two nsqds identify with one address, and rogue clients with the addresses of nsqds.
    pub twins: bool,
    /// Whether messages between members are lost, repeated and delayed.
    pub losses: bool,
    /// Whether some commands of nsqds are slow.
    pub slow_links: bool,
    /// `--inactive-producer-timeout`. Seeds use a value below or above the grace period, because a short timeout can
    /// mask errors of the grace period.
    pub timeout: u64,
}

impl Weather {
    pub fn of(seed: u64) -> Self {
        Weather {
            seed,
            twins: seed % 4 == 3,
            losses: true,
            slow_links: true,
            timeout: if seed.is_multiple_of(2) {
                150_000
            } else {
                40_000
            },
        }
    }

    pub fn settings(self) -> OwnerSettings {
        OwnerSettings::with_timeout(Duration::from_millis(self.timeout))
    }

    /// When all faults are healed.
    pub fn healed(self) -> u64 {
        60_000 + self.timeout
    }
}

/// Generates the actions of a seed.
pub fn draw(seed: u64) -> Vec<Timed> {
    let mut random = Random::new(seed, 1);
    let mut actions = Vec::new();
    let mut at = 4_000;
    // The frequency of actions differs between seeds.
    let pause = random.pick(&[1_000, 2_500, 5_000]);
    while at < Weather::of(seed).healed() {
        if random.percent(15) {
            draw_restarts(&mut random, at, &mut actions);
        } else {
            actions.push((at, draw_one(&mut random)));
        }
        at += if random.percent(25) {
            random.between(0, 30)
        } else {
            random.between(1, 2 * pause)
        };
    }
    actions.sort_by_key(|(at, _)| *at);
    actions
}

/// Generates restarts after which a member no longer knows what its nsqds have sent to it.
fn draw_restarts(random: &mut Random, at: u64, actions: &mut Vec<Timed>) {
    let member = random.index(MEMBERS);
    let nsqd = random.index(NSQDS);
    let restart = |member, random: &mut Random| {
        let down = random.pick(&[300, 1_000, 5_000, 40_000]);
        if random.percent(50) {
            Action::Crash(member, down)
        } else {
            Action::Terminate(member, down)
        }
    };
    match random.below(4) {
        // The member sees the nsqd disconnect, but cannot commit that before it restarts.
        0 | 1 => {
            let lasts = random.between(2_000, 12_000);
            let longer = random.pick(&[0, 0, 5_000]);
            let again = random.pick(&[None, None, Some(60_000)]);
            let stops = at + random.between(0, 1_000);
            actions.push((at, Action::Stick(member, lasts + longer)));
            actions.push((stops, Action::Stop(nsqd, true, again)));
            actions.push((at + lasts, restart(member, random)));
        }
        // Two members restart, one after the other.
        2 => {
            let next = (member + 1) % MEMBERS;
            actions.push((at, restart(member, random)));
            actions.push((at + random.between(5_000, 45_000), restart(next, random)));
        }
        // The only member that the nsqd reaches restarts.
        _ => {
            let lasts = random.pick(&[60_000, 150_000]);
            actions.push((at, Action::Alone(nsqd, member, lasts)));
            let later = random.between(20_000, lasts);
            actions.push((at + later, restart(member, random)));
        }
    }
}

fn draw_one(random: &mut Random) -> Action {
    let member = random.index(MEMBERS);
    let nsqd = random.index(NSQDS);
    let stranger = random.index(STRANGERS);
    let peer = random.index(MEMBERS);
    match random.below(100) {
        0..2 => Action::Fill(member, random.pick(&[3_000, 20_000, 60_000])),
        2..9 => Action::Crash(
            member,
            random.pick(&[50, 500, 1_500, 5_000, 20_000, 60_000]),
        ),
        9..13 => Action::Cut(member, random.pick(&[1_000, 5_000, 20_000, 60_000])),
        13..16 => Action::Pause(member, random.pick(&[300, 2_000, 5_000, 20_000])),
        16..18 => Action::Lag(member, random.pick(&[3_000, 15_000])),
        18 => Action::Replace(member, random.pick(&[1_000, 10_000])),
        19 => Action::Rolling(random.pick(&[3_000, 8_000])),
        20..22 => Action::Lead,
        22..26 => Action::Break(nsqd, peer),
        26..29 => Action::BreakNext(nsqd, peer, random.between(0, 15)),
        29..33 => {
            let noticed = random.pick(&[Some(1_000), Some(20_000), None]);
            Action::HalfOpen(nsqd, peer, noticed)
        }
        33..36 => Action::Slow(nsqd, peer, random.pick(&[900, 1_500, 8_000, 20_000])),
        36..50 => Action::Create(nsqd, name(random)),
        50..60 => Action::Drop(nsqd, name(random)),
        60..67 => {
            let again = random.pick(&[None, Some(100), Some(5_000), Some(60_000)]);
            Action::Stop(nsqd, random.percent(70), again)
        }
        67..77 => {
            let http = match random.below(7) {
                0 => Http::Create,
                1..4 => Http::Delete,
                4..6 => Http::DeleteEverywhere,
                _ => Http::Tombstone(nsqd),
            };
            Action::Http(member, http, name(random))
        }
        77..82 => Action::Open(stranger, member),
        82..85 => {
            let (gives_up, ends) = (random.percent(30), random.percent(40));
            Action::Burst(stranger, name(random), gives_up, ends)
        }
        85..97 => {
            let word = match random.below(15) {
                0..6 => Word::Register(name(random)),
                6..10 => Word::Unregister(name(random)),
                10..12 => Word::Ping,
                12..14 => Word::KeepPinging,
                _ => Word::FallSilent,
            };
            Action::Say(stranger, word)
        }
        _ => Action::End(stranger, random.pick(&[0, 0, 20_000])),
    }
}

fn name(random: &mut Random) -> Name {
    let topic = random.index(TOPICS.len());
    let channel = random.percent(50).then(|| random.index(CHANNELS.len()));
    Name::new(topic, channel)
}

fn seconds(millis: u64) -> String {
    format!("{}.{:03}s", millis / 1000, millis % 1000)
}

impl fmt::Display for Action {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let m = |member: usize| member + 1;
        match *self {
            Action::Crash(member, time) => {
                write!(
                    out,
                    "m{} crashes, starts after {}",
                    m(member),
                    seconds(time)
                )
            }
            Action::Terminate(member, time) => {
                write!(out, "m{} stops, starts after {}", m(member), seconds(time))
            }
            Action::Stick(member, time) => {
                write!(out, "m{} cannot commit for {}", m(member), seconds(time))
            }
            Action::Fill(member, time) => {
                write!(out, "m{} is read-only for {}", m(member), seconds(time))
            }
            Action::Alone(nsqd, peer, time) => {
                write!(
                    out,
                    "n{nsqd} reaches only lookupd {peer} for {}",
                    seconds(time)
                )
            }
            Action::Cut(member, time) => {
                write!(out, "m{} is cut off for {}", m(member), seconds(time))
            }
            Action::Pause(member, time) => {
                write!(out, "m{} is stopped for {}", m(member), seconds(time))
            }
            Action::Lag(member, time) => {
                write!(out, "m{} applies late for {}", m(member), seconds(time))
            }
            Action::Replace(member, time) => write!(
                out,
                "m{} is removed, replaced after {}",
                m(member),
                seconds(time)
            ),
            Action::Rolling(time) => write!(out, "all restart, {} apart", seconds(time)),
            Action::Lead => write!(out, "another leader"),
            Action::Break(nsqd, peer) => write!(out, "n{nsqd}: connection {peer} breaks"),
            Action::HalfOpen(nsqd, peer, Some(time)) => write!(
                out,
                "n{nsqd}: connection {peer} breaks, the member notices after {}",
                seconds(time)
            ),
            Action::HalfOpen(nsqd, peer, None) => write!(
                out,
                "n{nsqd}: connection {peer} breaks, the member does not notice"
            ),
            Action::Slow(nsqd, peer, time) => write!(
                out,
                "n{nsqd}: the next command on connection {peer} takes {}",
                seconds(time)
            ),
            Action::Create(nsqd, name) => write!(out, "n{nsqd} creates {name}"),
            Action::Drop(nsqd, name) => write!(out, "n{nsqd} drops {name}"),
            Action::Stop(nsqd, clean, again) => {
                let how = if clean { "stops" } else { "is lost" };
                write!(out, "n{nsqd} {how}")?;
                match again {
                    Some(time) => write!(out, ", starts after {}", seconds(time)),
                    None => Ok(()),
                }
            }
            Action::Http(member, http, name) => match http {
                Http::Create => write!(out, "HTTP at m{}: create {name}", m(member)),
                Http::Delete => write!(out, "HTTP at m{}: delete {name}", m(member)),
                Http::DeleteEverywhere => {
                    write!(out, "HTTP at m{} and at nsqds: delete {name}", m(member))
                }
                Http::Tombstone(nsqd) => {
                    write!(out, "HTTP at m{}: tombstone {name} n{nsqd}", m(member))
                }
            },
            Action::Open(stranger, member) => write!(out, "r{stranger} connects to m{}", m(member)),
            Action::Say(stranger, word) => match word {
                Word::Register(name) => write!(out, "r{stranger}: REGISTER {name}"),
                Word::Unregister(name) => write!(out, "r{stranger}: UNREGISTER {name}"),
                Word::Ping => write!(out, "r{stranger}: PING"),
                Word::KeepPinging => write!(out, "r{stranger} keeps pinging"),
                Word::FallSilent => write!(out, "r{stranger} falls silent"),
            },
            Action::BreakNext(nsqd, peer, time) => write!(
                out,
                "n{nsqd}: connection {peer} breaks {time} ms after its next command"
            ),
            Action::Burst(stranger, name, gives_up, ends) => {
                write!(out, "r{stranger}: REGISTER {name}, REGISTER {name}")?;
                if gives_up {
                    write!(out, ", UNREGISTER {name}")?;
                }
                if ends {
                    write!(out, ", leaves")?;
                }
                Ok(())
            }
            Action::End(stranger, time) => {
                write!(out, "r{stranger} leaves, noticed after {}", seconds(time))
            }
        }
    }
}
