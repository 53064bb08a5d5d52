//! Describes the measured programs, starts them as clusters, and finds their leaders.

mod process;
mod relay;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::clients::{etcd, http};
use crate::error::{Error, Result};
use process::Process;
pub(crate) use process::{NsqdProcess, memory_bytes};
pub(crate) use relay::Relay;

/// Limit of started members, because all share one machine.
const MAX_MEMBERS: usize = 7;

/// Timeout for starting a target, and for other conditions. A million registrations take time, and the machine may be
/// busy.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The kind of program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TargetKind {
    /// This project.
    Raftlookupd,
    /// The original: members are independent, and keep no state.
    Nsqlookupd,
    /// For comparison with puts and gets.
    Etcd,
    /// A baseline server that does the least possible work for the same requests.
    Floor,
}

impl TargetKind {
    /// Whether its members replicate their state.
    pub(crate) fn is_replicated(self) -> bool {
        matches!(self, TargetKind::Raftlookupd | TargetKind::Etcd)
    }

    /// Whether it supports NSQ's protocols.
    pub(crate) fn is_lookupd(self) -> bool {
        matches!(self, TargetKind::Raftlookupd | TargetKind::Nsqlookupd)
    }
}

/// A target as given on the command line.
#[derive(Debug, Serialize, Clone)]
pub(crate) struct TargetSpec {
    /// Its name in the report.
    pub(crate) name: String,
    pub(crate) kind: TargetKind,
    pub(crate) path: PathBuf,
    pub(crate) members: usize,
    /// The time that a message takes from one member to another; `None` for no relays.
    pub(crate) delay: Option<Duration>,
    /// Further flags for each member.
    pub(crate) flags: Vec<String>,
}

impl FromStr for TargetSpec {
    type Err = String;

    /// Parses `KIND=PATH[,members=N][,name=NAME][,delay=MS][,--FLAG...]`, or `floor`, which is this program.
    fn from_str(text: &str) -> Result<TargetSpec, String> {
        let mut parts = text
            .split(',')
            .map(|part| part.split_once('=').unwrap_or((part, "")));
        let (mut name, path) = parts.next().unwrap_or_default();
        let (kind, path) = match (name, path) {
            ("floor", "") => (
                TargetKind::Floor,
                std::env::current_exe().map_err(|error| error.to_string())?,
            ),
            (_, "") => return Err("must be KIND=PATH or floor".into()),
            ("raftlookupd", path) => (TargetKind::Raftlookupd, path.into()),
            ("nsqlookupd", path) => (TargetKind::Nsqlookupd, path.into()),
            ("etcd", path) => (TargetKind::Etcd, path.into()),
            _ => return Err("KIND must be raftlookupd, nsqlookupd or etcd".into()),
        };
        let mut members = if kind.is_replicated() { 3 } else { 1 };
        let mut delay = None;
        let mut flags = Vec::new();
        for part in parts {
            match part {
                ("name", value) if !value.is_empty() => name = value,
                ("members", value) => members = value.parse().unwrap_or(0),
                ("delay", value) => delay = Some(parse_delay(value)?),
                (flag, "") if flag.starts_with("--") => flags.push(flag.into()),
                (flag, value) if flag.starts_with("--") => flags.push(format!("{flag}={value}")),
                _ => return Err("only members, name, delay and --FLAG may follow the path".into()),
            }
        }
        if !(1..=MAX_MEMBERS).contains(&members) {
            return Err(format!("members must be 1 to {MAX_MEMBERS}"));
        }
        if members > 1 && kind == TargetKind::Floor {
            return Err(format!("{name} is not replicated; omit members"));
        }
        Ok(TargetSpec {
            name: name.into(),
            kind,
            path,
            members,
            delay,
            flags,
        })
    }
}

fn parse_delay(millis: &str) -> Result<Duration, String> {
    millis
        .parse::<f64>()
        .ok()
        .and_then(|millis| Duration::try_from_secs_f64(millis / 1e3).ok())
        .ok_or_else(|| "delay must be a number of milliseconds".into())
}

/// One member of a target.
#[derive(Debug)]
pub(crate) struct Member {
    /// The V1 address; unused for etcd.
    pub(crate) tcp: SocketAddr,
    /// The HTTP address, or etcd's client address.
    pub(crate) http: SocketAddr,
    pub(crate) process: Process,
    /// Delays the traffic between the other members and this member.
    _relay: Option<Relay>,
}

/// The used fields of /cluster/status.
#[derive(Debug, Deserialize)]
struct Status {
    id: u64,
    leader: Option<u64>,
    term: u64,
}

impl Member {
    /// Whether it responds, and has a quorum if it needs one.
    async fn is_ready(&self, kind: TargetKind) -> Result<bool> {
        let path = match kind {
            TargetKind::Raftlookupd => "/topics?consistency=linearizable",
            TargetKind::Nsqlookupd | TargetKind::Floor => "/ping",
            TargetKind::Etcd => {
                let mut client = etcd::Client::connect(self.http).await?;
                return Ok(client.contains_key("ready".into()).await.is_ok());
            }
        };
        let (status, _) = http::fetch_once(self.http, path).await?;
        Ok(status == 200)
    }

    async fn status(&self) -> Result<Status> {
        let (_, body) = http::fetch_once(self.http, "/cluster/status").await?;
        serde_json::from_slice(&body).map_err(|error| Error::UnexpectedResponse(error.to_string()))
    }

    async fn is_leader(&self, kind: TargetKind) -> Result<bool> {
        match kind {
            TargetKind::Raftlookupd => {
                let status = self.status().await?;
                Ok(status.leader == Some(status.id))
            }
            TargetKind::Etcd => etcd::Client::connect(self.http).await?.is_leader().await,
            TargetKind::Nsqlookupd | TargetKind::Floor => Ok(true),
        }
    }
}

/// A running cluster, or a single member.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) kind: TargetKind,
    pub(crate) program: PathBuf,
    pub(crate) members: Vec<Member>,
    /// Data of the started members; dropped after their processes.
    dir: TempDir,
}

impl Target {
    /// Starts an empty cluster, and waits until it is ready.
    pub(crate) async fn start(program: &TargetSpec, dir: &Path) -> Result<Target> {
        let dir = tempfile::Builder::new()
            .prefix("raftlookupd-bench-")
            .tempdir_in(dir)
            .map_err(Error::io(format!(
                "create a directory in {}",
                dir.display()
            )))?;
        let target = Target {
            program: program.path.clone(),
            name: program.name.clone(),
            kind: program.kind,
            members: process::start_members(program, dir.path())?,
            dir,
        };
        target.wait_until_ready().await?;
        Ok(target)
    }

    pub(crate) async fn wait_until_ready(&self) -> Result<()> {
        let what = format!("a member of {} to respond", self.name);
        for member in &self.members {
            wait_until(&what, || async {
                member.is_ready(self.kind).await.unwrap_or(false)
            })
            .await?;
        }
        Ok(())
    }

    /// Prepares an nsqd with this metadata that connects to all members.
    pub(crate) fn prepare_nsqd(&self, path: &Path, metadata: &str) -> Result<NsqdProcess> {
        process::prepare_nsqd(path, metadata, &self.members, self.dir.path())
    }

    /// Starts an nsqd with this metadata that connects to all members. Returns it with its HTTP address.
    pub(crate) fn start_nsqd(&self, path: &Path, metadata: &str) -> Result<(Process, SocketAddr)> {
        let mut nsqd = self.prepare_nsqd(path, metadata)?;
        nsqd.process.start()?;
        Ok((nsqd.process, nsqd.http))
    }

    /// Returns the member for a client number.
    pub(crate) fn member_for(&self, client: usize) -> &Member {
        &self.members[client % self.replicas().len()]
    }

    /// The members that share one registry. Of several nsqlookupds, imitated nsqds and lookups use only the
    /// first, whereas a real nsqd registers with all.
    pub(crate) fn replicas(&self) -> &[Member] {
        if self.kind.is_replicated() {
            &self.members
        } else {
            &self.members[..1]
        }
    }

    /// Waits for a leader, and returns its index; 0 for programs without one.
    pub(crate) async fn leader(&self) -> Result<usize> {
        wait_for("a leader", || async {
            for (position, member) in self.members.iter().enumerate() {
                if member.is_leader(self.kind).await.unwrap_or(false) {
                    return Some(position);
                }
            }
            None
        })
        .await
    }

    /// Returns the index of a follower, or of the only member.
    pub(crate) async fn follower(&self) -> Result<usize> {
        Ok((self.leader().await? + 1) % self.replicas().len())
    }

    /// Returns the Raft term of raftlookupd's leader, which each election raises; 0 for other programs.
    pub(crate) async fn term(&self) -> Result<u64> {
        if self.kind != TargetKind::Raftlookupd {
            return Ok(0);
        }
        Ok(self.members[self.leader().await?].status().await?.term)
    }

    /// Returns the processor time that all members together have used.
    pub(crate) fn processor_time(&self) -> Result<Duration> {
        self.members
            .iter()
            .map(|member| member.process.processor_time())
            .sum()
    }

    /// Returns the resident memory of the largest member.
    pub(crate) fn resident_megabytes(&self) -> Result<f64> {
        self.max_megabytes("VmRSS:")
    }

    /// Returns the highest resident memory that any member has reached.
    pub(crate) fn peak_resident_megabytes(&self) -> Result<f64> {
        self.max_megabytes("VmHWM:")
    }

    fn max_megabytes(&self, field: &str) -> Result<f64> {
        let mut max_bytes = 0;
        for member in &self.members {
            max_bytes = max_bytes.max(member.process.memory_bytes(field)?);
        }
        Ok(max_bytes as f64 / 1e6)
    }
}

/// Waits for a future for at most [`WAIT_TIMEOUT`].
pub(crate) async fn with_timeout<T>(
    what: &str,
    future: impl Future<Output = Result<T>>,
) -> Result<T> {
    let finished = tokio::time::timeout(WAIT_TIMEOUT, future).await;
    finished.map_err(|_| Error::Timeout {
        what: what.into(),
        waited: WAIT_TIMEOUT,
    })?
}

/// Polls until there is a value.
pub(crate) async fn wait_for<T, F>(what: &str, mut poll: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Option<T>>,
{
    let started = Instant::now();
    loop {
        if let Some(found) = poll().await {
            return Ok(found);
        }
        if started.elapsed() > WAIT_TIMEOUT {
            return Err(Error::Timeout {
                what: what.into(),
                waited: WAIT_TIMEOUT,
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Polls until a condition is true.
pub(crate) async fn wait_until<F>(what: &str, mut condition: impl FnMut() -> F) -> Result<()>
where
    F: Future<Output = bool>,
{
    wait_for(what, || {
        let condition = condition();
        async move { condition.await.then_some(()) }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_specs_have_a_name_a_path_and_members() {
        for (text, name, path, members) in [
            ("etcd=/bin/etcd", "etcd", "/bin/etcd", 3),
            ("nsqlookupd=x", "nsqlookupd", "x", 1),
            ("nsqlookupd=x,members=3", "nsqlookupd", "x", 3),
            ("raftlookupd=a=b,members=5,name=five", "five", "a=b", 5),
        ] {
            let program: TargetSpec = text.parse().unwrap();
            assert_eq!((program.name.as_str(), program.members), (name, members));
            assert_eq!(program.path, Path::new(path));
        }
    }

    #[test]
    fn flags_are_passed_on() {
        let program: TargetSpec = "raftlookupd=a,--read-lease,--b=c".parse().unwrap();
        assert_eq!(program.flags, ["--read-lease", "--b=c"]);
    }

    #[test]
    fn invalid_target_specs_are_rejected() {
        for text in [
            "etcd",
            "consul=x",
            "etcd=x,members=0",
            "etcd=x,members=many",
            "etcd=x,size=1",
            "etcd=x,delay=-1",
            "floor,members=3",
        ] {
            assert!(text.parse::<TargetSpec>().is_err(), "{text}");
        }
    }
}
