//! Implements everything that openraft calls: stores the Raft log, sends it to peers, and applies it to the registry.
//!
//! - `log_store`: implements openraft's log trait on the WAL, and keeps the newest entries in memory. Steps that need
//!   durable entries wait for `durable_index`.
//! - `state_machine`: applies committed entries to `registry_state`, the registry that queries read. `applied_state`
//!   records how far it has got, and `batch_tracker` tells a retried batch from another one with the same number; pure.
//! - `data_path` opens the stored data, and `checkpoint` writes the registry to sled and rewrites damaged tables.
//! - `network`: openraft's connection to the peers.
//! - `replication`: AppendEntries calls that outlive openraft's timeout, and heartbeats that delay nothing.
//! - `validation`: rejects messages that contradict the log.
//! - `read_state`: what reads need to know before openraft's metrics show it.
//! - `read_lease`: when a read needs no ReadIndex round, and which votes and entries wait for the lease; pure.
//! - `observer`: shows each step to the simulation, which checks Raft's invariants.
//! - `blocking`: keeps disk access off Raft's thread.
//!
//! # Why we may depart from textbook Raft
//!
//! An entry is *committed* when it is durable at a quorum. openraft's commit index can be ahead of that, so nothing may
//! act on that index alone. The names in bold are the invariants that `raft/tests/simulation/invariants.rs` checks.
//!
//! | departure | why it is safe | what must stay true |
//! |---|---|---|
//! | Entries are reported to openraft as flushed before their sync, so that the leader and its followers sync at the same time (`durable_index`). | A follower's acknowledgement, a leader's announcement of a commit, `apply` and the next membership entry all wait for the disk. | **Commitment**: an entry is durable at a quorum before any member applies it, or writes the next membership entry after it. **Lasting commits**: no truncation, purge or start then removes it before a snapshot has replaced it. |
//! | A candidate collects votes before it has stored its own (`election::campaign`). | These early votes elect nobody. openraft stores the candidate's vote, then repeats the requests, and counts only those responses. | **Stored votes**: a member sends entries only under its durable vote. |
//! | The flag `committed` of a vote is not synced (`log_store`). | Every start reads the vote as uncommitted, so a former leader needs a new term. It may have lost entries that its followers have. | **Election safety**: no leader id leads in two boots. |
//! | The vote and the entries are in separate files. | `save_vote` returns when the vote is durable, and openraft appends that leader's entries only afterwards. | **Stored votes**: after a crash, the stored vote is not below the leader of the last entry. |
//! | The commit position is not synced. | It is a record in the WAL, after the entries that it covers and the truncations before them. A crash loses only the end of the WAL. | **Commitment**: a start applies only committed entries. |
//! | Reads use our own ReadIndex (`read::barrier`). | After the read has begun, a quorum of the leader's newest membership still has the leader's vote. The leader records a commit before anyone learns of it. | **Confirmed reads**: a read index has those confirmations, and covers every entry that any member had applied before. |
//! | A follower can hold a read lease (`read_lease`). | The voters that have granted the lease hold their votes until it has expired. A new entry is applied and announced only after the holder has acknowledged it, or the lease has expired. | **Exclusive leases**: while a lease covers reads, no member has applied a later entry, and no later leader has been elected. |
//! | A member that has lost its disk rejoins under its name (`membership::changes`). | It gets a new node id, which has never voted, and learns that id only after the admission is committed. | **Node identity**: each node id belongs to one data path, and is used only after its admission is committed. |
//! | A member that was restored from an older copy can keep its node id (`node::startup::rollback`). | While peers show what it lacks, it counts for no quorum, unless it has already continued (`node::fencing`). To keep its id, it first hears from all other voters. It then votes only in terms after theirs, and only for a log as new as the newest of theirs. Until a peer has shown what it lacks, also after a restart, it is outside Raft's model: see `docs/limits.md`. | **Informed votes**: a member votes only for a log that is as new as each entry that it has helped to commit. **Leader completeness**: every later leader has all committed entries. |
//!
//! # What we assume about openraft 0.9.25
//!
//! openraft does not promise the following behaviour, so check each row before you change its version. All of these
//! tests run the real openraft. Those without a path are in `consensus/tests.rs`.
//!
//! | assumption | what relies on it | test |
//! |---|---|---|
//! | The core handles messages in order, and finishes the storage calls of one before the next. So `with_raft_state` sees the effects of all earlier messages, except as the next row says. | `election::campaign` | `an_election_is_stored_before_it_is_visible_or_announced` |
//! | While a snapshot is being installed, the core postpones later storage calls and requests, but `with_raft_state` runs at once. Its snapshot is ahead of the applied entries during that time. | `election::campaign` | `an_election_is_visible_but_postponed_while_a_snapshot_is_installed` |
//! | A triggered election asks for the next term, and stores the vote before it sends requests. A response may take up to `election_timeout_min`. | early votes, ack watermarks | the two tests above |
//! | A vote is granted only after `save_vote` has returned. | read leases, ack watermarks | `a_vote_is_granted_when_it_is_durable` in `node/rpc_handler/tests.rs` |
//! | A repeated vote request is granted again. Within a term, a candidate with a higher node id replaces one with a lower id. | early votes, ack watermarks | `votes_are_repeatable_and_ordered_by_term_and_node_id` |
//! | A follower denies votes for `election_timeout_max` after each message from its leader, even with elections disabled. | the timeouts in `election::rules` | `a_follower_denies_votes_until_the_lease_has_expired` |
//! | A leader's own lease starts with its election and is never renewed, so it votes for its transferee. | `election::transfer` | `an_established_leader_votes_for_a_candidate_with_its_log` |
//! | An idle leader sends a heartbeat every 1.5 heartbeat intervals. | the probe of a silent leader | `heartbeats_are_sent_every_one_and_a_half_intervals` |
//! | A member that starts with an uncommitted vote for itself neither leads nor campaigns. | `durable_index`, relearning | `an_uncommitted_vote_makes_no_leader_at_the_start` |
//! | A leader steps down for an uncommitted vote in a higher term. | `network::adoptable_vote` | `a_leader_steps_down_for_an_uncommitted_higher_vote` |
//! | `client_write` returns only after `apply`, and the core keeps running while `apply` waits. So entries may be reported as flushed early. | `durable_index` | `a_committed_write_is_not_acknowledged_before_it_is_applied` |
//! | A membership entry is accepted as soon as the one before it counts as committed, with the leader's early copy. The second entry of a joint change is written only after the first is applied. | `membership::changes` | `only_the_second_entry_of_a_joint_change_waits_for_the_disk` |
//! | An AppendEntries call that is dropped after one heartbeat interval is repeated on the same connection object. | `replication` | `slow_members_elect_a_leader_that_stays` in `raft/tests/simulation/scripts.rs` |
//! | A replication task outlives its leadership, and reads the log by index. `save_vote` is called before another leader's entries replace any. The task ends after a higher vote, and stays idle after a failed call. | `network::later_vote` | `a_deposed_leader_does_not_send_its_successors_entries` in `raft/tests/simulation/scripts/one_log.rs` |
//! | An AppendEntries request whose previous entry conflicts truncates the log from that entry on, and responds after the truncation has returned. A snapshot truncates only if the log has another entry at its last index. It would do so from the commit index on, so that request comes first. | `node::rpc_handler` | `a_snapshot_truncates_only_the_entries_that_conflict` in `node/tests.rs` |
//! | A start takes the membership from the entries after the snapshot, even if it ignores those entries. | `log_store` | `a_tail_that_a_snapshot_has_replaced_does_not_survive_a_reset` in `raft/tests/simulation/scripts/one_log.rs` |
//! | A start purges the log up to the applied entry if the reported end of the log is a lower log id. | `log_store` | `a_start_discards_a_log_that_ends_before_the_snapshot` in `node/tests.rs` |
//! | Only the metadata of a built snapshot is used. The snapshot for a follower comes from `get_current_snapshot`. | `state_machine` | `a_member_that_lost_its_disk_rejoins_as_a_new_one` in `tests/members/cluster/failover.rs` |
//! | A built snapshot without a position is ignored, and the next trigger builds another. | postponed snapshots | `a_lack_of_file_descriptors_postpones_snapshots_and_scrubs` in `tests/members/disk/damaged_data.rs` |
//! | A triggered snapshot is built even if nothing was applied since the last one. | `maintenance::repair` | `a_member_repairs_what_a_clean_up_does_to_its_files` in `tests/members/disk/harmed_data_path.rs` |
//! | Replication takes an empty read of the log for a heartbeat. If that call fails, the entries may be purged. | `log_store` | `a_follower_that_needs_lost_entries_gets_a_snapshot` in `tests/members/disk/harmed_data_path.rs` |
//! | Setting the new voters again completes a joint configuration that was interrupted. | `membership::changes` | `an_interrupted_removal_leaves_no_joint_configuration` in `raft/tests/simulation/scripts.rs` |
//! | After `SetNodes`, replication to that member restarts with its new address and instance. | joining and moving members | `a_member_joins_only_once_it_is_announced` in `raft/tests/simulation/scripts/membership.rs` |
//! | The serde encodings of its entries, votes, memberships and messages do not change. | stored data, rolling upgrades | `golden_bytes` |

pub(crate) mod applied_state;
mod batch_tracker;
pub(crate) mod blocking;
pub(crate) mod checkpoint;
pub(crate) mod data_path;
pub(crate) mod durable_index;
pub mod log_store;
pub(crate) mod network;
pub mod observer;
pub(crate) mod read_lease;
pub(crate) mod read_state;
pub(crate) mod registry_state;
pub(crate) mod replication;
pub mod state_machine;
pub(crate) mod validation;

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod tests;
