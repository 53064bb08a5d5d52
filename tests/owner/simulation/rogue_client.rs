//! Simulates rogue clients, which do not behave like nsqd: they register without PING, pipeline commands, fall silent,
//! and reconnect before their old connection has ended.

use raftlookupd_test_kit::random::Random;

use super::actions::{Conditions, NSQD_COUNT, RogueCommand};
use super::connection::{Client, Command};
use super::names::Name;
use super::world::{ConnectionId, SimEvent, Time, World};

const PING_INTERVAL: Time = 10_000;

pub struct RogueClient {
    pub producer: usize,
    pub connection: Option<ConnectionId>,
    pub is_pinging: bool,
    has_ping_timer: bool,
}

impl RogueClient {
    pub fn new(conditions: Conditions, number: usize) -> Self {
        let mut rng = Random::new(conditions.seed, 30 + number as u64);
        let own = NSQD_COUNT + number;
        let producer = match (number, conditions.has_duplicate_addresses) {
            (1, true) => rng.pick(&[0, 3, NSQD_COUNT]),
            _ => own,
        };
        RogueClient {
            producer,
            connection: None,
            is_pinging: false,
            has_ping_timer: false,
        }
    }
}

impl World {
    pub fn connect_rogue(&mut self, number: usize, node_index: usize) {
        if let Some(old) = self.rogues[number].connection.take() {
            // The member never notices that the old connection has ended.
            self.close_client_side(old, None);
        }
        let producer = self.rogues[number].producer;
        let connection = self.connect(Client::Rogue(number), producer, node_index);
        self.rogues[number].connection = connection;
        if let Some(connection) = connection {
            self.send(connection, Command::Identify, 1);
        }
    }

    pub fn send_rogue_command(&mut self, number: usize, rogue_command: RogueCommand) {
        let rogue = &mut self.rogues[number];
        let Some(connection) = rogue.connection else {
            return;
        };
        let command = match rogue_command {
            RogueCommand::Register(name) => Command::Register(name),
            RogueCommand::Unregister(name) => Command::Unregister(name),
            RogueCommand::Ping => Command::Ping,
            RogueCommand::StopPinging => {
                rogue.is_pinging = false;
                return;
            }
            RogueCommand::StartPinging => {
                rogue.is_pinging = true;
                if !std::mem::replace(&mut rogue.has_ping_timer, true) {
                    self.schedule(PING_INTERVAL, SimEvent::RoguePingTimer(number));
                }
                return;
            }
        };
        self.send(connection, command, 1);
    }

    pub fn send_rogue_burst(&mut self, number: usize, name: Name, unregisters: bool, ends: bool) {
        let Some(connection) = self.rogues[number].connection else {
            return;
        };
        self.send(connection, Command::Register(name), 1);
        self.send(connection, Command::Register(name), 1);
        if unregisters {
            self.send(connection, Command::Unregister(name), 1);
        }
        if ends {
            self.disconnect_rogue(number, 1);
        }
    }

    pub fn handle_rogue_ping_timer(&mut self, number: usize) {
        self.schedule(PING_INTERVAL, SimEvent::RoguePingTimer(number));
        let rogue = &self.rogues[number];
        if let Some(connection) = rogue.connection.filter(|_| rogue.is_pinging) {
            self.send(connection, Command::Ping, 1);
        }
    }

    pub fn disconnect_rogue(&mut self, number: usize, notice_delay: Time) {
        if let Some(connection) = self.rogues[number].connection.take() {
            self.close_client_side(connection, Some(notice_delay));
        }
    }

    pub fn handle_client_response(&mut self, connection: ConnectionId, number: u32, open: bool) {
        match self.connections[connection].client {
            Client::Nsqd(nsqd, lookupd_index) => {
                self.handle_nsqd_response(nsqd, lookupd_index, connection, number, open);
            }
            Client::Rogue(rogue) => {
                if !open && self.rogues[rogue].connection == Some(connection) {
                    self.rogues[rogue].connection = None;
                    self.connections[connection].is_open_at_client = false;
                }
            }
        }
    }
}
