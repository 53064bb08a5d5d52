//! Tries to adopt one nsqd.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::MemberStatus;
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId};
use tokio::time::{Instant, sleep};

use super::addresses::{
    is_behind_balancer, is_replaceable, is_same_name, leads_to, offered_addresses,
    translate_source, v1_addresses,
};
use super::candidates::{Attempt, Outcome};
use crate::net::address::{is_loopback, port_of, split_host_port};
use crate::nsqd::client::NsqdError;
use crate::nsqd::client::lookupds::{AdditionError, LookupdRequests, add_lookupds};
use crate::nsqd::repair::environment::Environment;
use crate::nsqd::repair::{ChannelRepair, Target};

/// An nsqd connects at once, unless it is waiting a second for a member that does not respond.
const SESSION_TIMEOUT: Duration = Duration::from_secs(5);
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(50);

const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The nsqd chooses these names, and each can keep the resolver busy for seconds.
const MAX_RESOLVED_ENTRIES: usize = 8;

/// Why an attempt has not added this member.
enum Stop {
    /// The nsqd has a member, or no quorum has confirmed the opposite.
    NotNeeded(Outcome),
    Failed(Outcome, String),
}

impl From<NsqdError> for Stop {
    fn from(error: NsqdError) -> Stop {
        Stop::Failed(Outcome::Unchanged, error.to_string())
    }
}

fn refuse<T>(reason: &str) -> Result<T, Stop> {
    Err(Stop::Failed(Outcome::Unchanged, reason.into()))
}

/// Carries out an attempt, and reports its end.
pub(super) async fn run<E: Environment>(repair: Arc<ChannelRepair<E>>, attempt: Attempt) {
    let adopter = Adopter {
        repair: &repair,
        attempt: &attempt,
        id: attempt.target.producer_id(),
        members: repair.environment.members(),
    };
    let result = adopter.adopt().await;
    let outcome = match &result {
        Ok(_) => Outcome::Adopted,
        Err(Stop::NotNeeded(outcome) | Stop::Failed(outcome, _)) => *outcome,
    };
    let is_first_failure = repair
        .candidates
        .lock()
        .finish(repair.now(), &adopter.id, outcome);
    let nsqd = attempt.target.nsqd.address();
    match result {
        Ok(address) => tracing::warn!(
            nsqd,
            address,
            "adopted an nsqd whose members are all away, until it restarts; bring a member back, or add the others to \
             the nsqd's --lookupd-tcp-address"
        ),
        Err(Stop::Failed(_, error)) if is_first_failure => {
            tracing::warn!(
                nsqd,
                error,
                "cannot adopt an nsqd whose members are all away"
            );
        }
        Err(_) => {}
    }
}

struct Adopter<'a, E: Environment> {
    repair: &'a ChannelRepair<E>,
    attempt: &'a Attempt,
    id: ProducerId,
    members: Vec<MemberStatus>,
}

impl<E: Environment> Adopter<'_, E> {
    /// Returns the address to which the nsqd has connected.
    async fn adopt(&self) -> Result<String, Stop> {
        let environment = &self.repair.environment;
        // The attempt may have been queued for a while.
        self.check_is_stranded()?;
        let Some(this_member) = self.member(self.attempt.this_member) else {
            return Err(Stop::NotNeeded(Outcome::Unconfirmed));
        };
        if is_behind_balancer(this_member, &self.members) {
            return refuse(
                "several members announce this member's address, as behind a load balancer",
            );
        }
        let client = environment.connect(&self.locate().await).await?;
        let nsqd_ip = environment.ip_of(&client);
        if !self
            .names_own_member(&client.lookupds().await?, nsqd_ip)
            .await
        {
            let reason = "its list of lookupds has no address that is known to belong to a member that is away";
            return Err(Stop::Failed(Outcome::OtherLookupds, reason.into()));
        }
        let offered = offered_addresses(this_member, nsqd_ip);
        if offered.is_empty() {
            return refuse("this member has only loopback addresses");
        }
        for address in &offered {
            if self.offer(&client, address).await? {
                return Ok(address.clone());
            }
        }
        let reason = format!("it has not connected to {}", offered.join(" or "));
        Err(Stop::Failed(Outcome::Withdrawn, reason))
    }

    /// Adds an address to the nsqd's list. Returns whether a session has followed, and withdraws the address otherwise.
    async fn offer(&self, client: &E::Client, address: &str) -> Result<bool, Stop> {
        // A stopping member waits for this lock, so that it leaves no address behind.
        let _change = self.repair.changes.read().await;
        if !self
            .repair
            .environment
            .confirm_registry(CONFIRM_TIMEOUT)
            .await
            || self.is_stopping()
        {
            return Err(Stop::NotNeeded(Outcome::Unconfirmed));
        }
        self.check_is_stranded()?;
        match add_lookupds(client, &[address.into()], self.wait_for_session()).await {
            Ok(_) => Ok(true),
            Err(AdditionError::NotSent(error)) => Err(error.into()),
            Err(AdditionError::NotConnected((), Ok(()))) => Ok(false),
            Err(AdditionError::NotConnected((), Err(error))) => {
                // Unlike the other failures, this one needs an operator each time.
                tracing::warn!(
                    nsqd = self.attempt.target.nsqd.address(),
                    address,
                    %error,
                    "cannot withdraw an address that an nsqd has not connected to; restart the nsqd if it is slow"
                );
                Err(Stop::Failed(
                    Outcome::Withdrawn,
                    format!("it has not connected to {address}"),
                ))
            }
        }
    }

    async fn wait_for_session(&self) -> Result<(), ()> {
        let deadline = Instant::now() + SESSION_TIMEOUT;
        while !self.has_session() {
            if Instant::now() >= deadline || self.is_stopping() {
                return Err(());
            }
            sleep(SESSION_POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn member(&self, id: MemberId) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.id == id)
    }

    fn has_session(&self) -> bool {
        let environment = &self.repair.environment;
        environment.read_owner(|owner, _| owner.last_ping(&self.id).is_some())
    }

    fn is_stopping(&self) -> bool {
        self.repair.scheduler.lock().is_stopping()
    }

    /// Reads the registry too, because the last scan can be a second old.
    fn check_is_stranded(&self) -> Result<(), Stop> {
        let has_present_member = self.repair.environment.read_registry(|db| {
            let attached = db.attachment_rows(&self.id).map(|row| row.member);
            let mut members = attached.chain(self.attempt.own_members.iter().copied());
            members.any(|id| {
                db.member(id)
                    .is_some_and(|row| row.away.is_none() && !row.removed)
            })
        });
        let is_waiting = self
            .repair
            .candidates
            .lock()
            .is_waiting(self.repair.now(), &self.id);
        if has_present_member == Some(false) && is_waiting {
            Ok(())
        } else {
            Err(Stop::NotNeeded(Outcome::HasMember))
        }
    }

    /// A source address means something only at the member that has seen it.
    async fn locate(&self) -> Target {
        let mut target = self.attempt.target.clone();
        if let Ok(mut source) = target.nsqd.remote_address.parse::<SocketAddr>() {
            // A slow resolver must delay no other nsqd.
            let member = self
                .member(self.attempt.seen_by)
                .filter(|_| is_loopback(source.ip()));
            let machine = self.resolve(member.map_or("", |it| &it.peer_address)).await;
            source.set_ip(translate_source(
                source.ip(),
                machine.first().map(SocketAddr::ip),
            ));
            target.nsqd.remote_address = source.to_string();
        }
        target
    }

    /// Otherwise, the nsqd uses a load balancer or a tunnel, or belongs to another installation by now.
    async fn names_own_member(&self, list: &[String], nsqd_ip: IpAddr) -> bool {
        let own = self.members.iter().filter(|member| {
            self.attempt.own_members.contains(&member.id) && is_replaceable(member, &self.members)
        });
        let addresses = Vec::from_iter(own.flat_map(v1_addresses));
        if list
            .iter()
            .any(|entry| addresses.iter().any(|own| is_same_name(entry, own)))
        {
            return true;
        }
        let mut resolved = Vec::new();
        for address in &addresses {
            resolved.extend(self.resolve(address).await);
        }
        for entry in list.iter().take(MAX_RESOLVED_ENTRIES) {
            if leads_to(&self.resolve(entry).await, &resolved, nsqd_ip) {
                return true;
            }
        }
        false
    }

    /// Returns nothing if the `host:port` has no address.
    async fn resolve(&self, address: &str) -> Vec<SocketAddr> {
        let (Ok((host, _)), Some(port)) = (split_host_port(address), port_of(address)) else {
            return Vec::new();
        };
        let ips = self.repair.environment.resolve(host).await;
        Vec::from_iter(
            ips.into_iter()
                .map(|ip| SocketAddr::new(ip.to_canonical(), port)),
        )
    }
}
