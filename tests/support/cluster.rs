//! Runs several members as one cluster.

use tempfile::TempDir;

use super::member::Member;
use super::{wait_for, wait_until};

pub struct Cluster {
    pub members: Vec<Member>,
    // Dropped last, because the members write to it.
    dir: TempDir,
}

impl Cluster {
    /// Starts members a, b, c, ... with these additional flags, and waits until they are ready.
    pub fn start(size: usize, args: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare(size, args);
        cluster.start_and_wait();
        cluster
    }

    /// Like [`start`](Self::start), but moves the leader to the front.
    pub fn start_with_leader_first(size: usize, args: &[&str]) -> Cluster {
        let mut cluster = Cluster::start(size, args);
        let leader = cluster.leader();
        cluster.members.rotate_left(leader);
        cluster
    }

    /// Prepares members without starting them.
    pub fn prepare(size: usize, args: &[&str]) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let names = ["a", "b", "c", "d", "e"];
        let mut members: Vec<Member> = names[..size]
            .iter()
            .map(|name| Member::new(name, dir.path()))
            .collect();
        let list: Vec<String> = members.iter().map(Member::initial_cluster_entry).collect();
        for member in &mut members {
            member.args = args.iter().map(ToString::to_string).collect();
            member
                .args
                .push(format!("--initial-cluster={}", list.join(",")));
        }
        Cluster { members, dir }
    }

    /// Prepares an additional member whose `--initial-cluster` includes the existing ones. It is neither started nor
    /// added to the membership.
    pub fn prepare_new_member(&self, name: &str) -> Member {
        let mut new_member = Member::new(name, self.dir.path());
        let others = self.members.iter();
        let list: Vec<String> = others
            .chain([&new_member])
            .map(Member::initial_cluster_entry)
            .collect();
        let list = format!("--initial-cluster={}", list.join(","));
        new_member.args.push(list);
        new_member
    }

    pub fn start_all(&mut self) {
        self.members.iter_mut().for_each(Member::start);
    }

    pub fn start_and_wait(&mut self) {
        self.start_all();
        self.wait_ready();
    }

    pub fn kill_all(&mut self) {
        self.members.iter_mut().for_each(Member::kill);
    }

    /// Kills all members but the first.
    pub fn kill_majority(&mut self) {
        self.members[1..].iter_mut().for_each(Member::kill);
    }

    pub fn http_ports(&self) -> Vec<u16> {
        self.members.iter().map(|member| member.http_port).collect()
    }

    pub fn tcp_ports(&self) -> Vec<u16> {
        self.members.iter().map(|member| member.tcp_port).collect()
    }

    /// Waits until this member knows as many members as the cluster has, and all of them vote.
    pub fn wait_until_all_vote(&self, witness: usize) {
        wait_until("all vote", || {
            let members = self.members[witness].status_field("members");
            let members = members.as_array().unwrap();
            members.len() == self.members.len() && members.iter().all(|one| one["voter"] == true)
        });
    }

    pub fn wait_ready(&self) {
        for member in &self.members {
            member.wait_ready();
        }
    }

    /// Waits until each member has verified all other members, and so has recorded their boots.
    pub fn wait_until_all_have_met(&self) {
        for member in &self.members {
            wait_until("all have met", || {
                member.status().is_some_and(|status| {
                    let mut members = status["members"].as_array().into_iter().flatten();
                    !status["leader"].is_null() && members.all(|one| one["version"].is_string())
                })
            });
        }
    }

    /// Waits until all members are ready, and restarts those that exit, as a supervisor does.
    pub fn wait_ready_supervised(&mut self) {
        wait_until("all are ready", || {
            let mut ready = true;
            for member in &mut self.members {
                if !member.is_running() {
                    member.wait_for_exit();
                    member.start();
                }
                ready &= member.linearizable_topics().is_some();
            }
            ready
        });
    }

    /// Returns the index of the leader, according to a running member with a quorum.
    pub fn leader(&self) -> usize {
        wait_for("a leader", || {
            self.members.iter().find_map(|member| {
                let status = member.status()?;
                let leader = status["leader"].as_u64()?;
                let members = status["members"].as_array()?;
                let node = members.iter().find(|node| node["id"] == leader)?;
                self.members
                    .iter()
                    .position(|member| node["name"] == *member.name)
            })
        })
    }

    /// Connects the nsqd h1 to every member, and has each member commit its REGISTER and UNREGISTER of a topic.
    pub fn register_and_unregister(&self, topic: &str) {
        self.members[0].wait_for_history();
        let mut sessions = Vec::from_iter(
            self.members
                .iter()
                .map(|member| member.register_nsqd("h1", topic, "")),
        );
        for session in &mut sessions {
            session.command(&format!("UNREGISTER {topic}")).unwrap();
        }
        wait_until("all members have recorded the UNREGISTER", || {
            let events = self.members[0].get_with_retry("/events").body;
            events.matches(r#""event":"unregistered""#).count() == self.members.len()
        });
    }

    /// Requests a transfer of leadership until this member leads.
    pub fn transfer_leadership_to(&self, member: usize) {
        let target = format!("/cluster/transfer-leader?to={}", self.members[member].name);
        wait_until(&target, || {
            self.members[0].try_post(&target) && self.leader() == member
        });
    }

    /// Waits until all members have applied the same index, and checks that their state hashes are equal.
    pub fn assert_same_registry(&self) {
        let statuses = wait_for("all members have applied the same index", || {
            let statuses = self.members.iter().map(Member::status);
            let statuses: Vec<_> = statuses.collect::<Option<_>>()?;
            let index = &statuses[0]["applied_index"];
            statuses
                .iter()
                .all(|status| status["applied_index"] == *index)
                .then_some(statuses)
        });
        for status in &statuses {
            assert_eq!(status["state_hash"], statuses[0]["state_hash"], "{status}");
        }
    }
}
