//! Builds the command lines of members, and runs their processes.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use super::{Member, Relay, TargetKind, TargetSpec};
use crate::error::{Error, Result};

/// Starts the members of a new cluster, without waiting for them.
///
/// The lookupds run as users run them. Members have a cluster secret, so they sign every message. Both programs keep
/// their default log level, at which they log each request, and their logs go to files in `dir`.
pub(super) fn start_members(program: &TargetSpec, dir: &Path) -> Result<Vec<Member>> {
    let secret_file = write_cluster_secret(dir)?;
    let peers = (1..=program.members)
        .map(|number| Ok((format!("n{number}"), free_address()?)))
        .collect::<Result<Vec<_>>>()?;
    let scheme = match program.kind {
        TargetKind::Etcd => "http://",
        _ => "",
    };
    let initial_cluster = peers
        .iter()
        .map(|(name, peer)| format!("{name}={scheme}{peer}"))
        .collect::<Vec<_>>()
        .join(",");
    let mut members = Vec::new();
    for (name, advertised) in &peers {
        let (peer, relay) = match program.delay {
            None => (*advertised, None),
            Some(delay) => {
                let peer = free_address()?;
                (peer, Some(Relay::start(*advertised, peer, delay)?))
            }
        };
        let (tcp, http) = (free_address()?, free_address()?);
        let data = dir.join(name);
        let mut args = match program.kind {
            TargetKind::Raftlookupd => vec![
                format!("--name={name}"),
                format!("--data-path={}", data.display()),
                format!("--tcp-address={tcp}"),
                format!("--http-address={http}"),
                format!("--peer-address={peer}"),
                format!("--initial-cluster={initial_cluster}"),
                format!("--cluster-secret-file={}", secret_file.display()),
                "--broadcast-address=127.0.0.1".into(),
                "--inactive-producer-timeout=1h".into(),
            ],
            TargetKind::Nsqlookupd => vec![
                format!("--tcp-address={tcp}"),
                format!("--http-address={http}"),
                "--broadcast-address=127.0.0.1".into(),
                "--inactive-producer-timeout=1h".into(),
            ],
            TargetKind::Etcd => vec![
                format!("--name={name}"),
                format!("--data-dir={}", data.display()),
                format!("--listen-client-urls=http://{http}"),
                format!("--advertise-client-urls=http://{http}"),
                format!("--listen-peer-urls=http://{peer}"),
                format!("--initial-advertise-peer-urls=http://{advertised}"),
                format!("--initial-cluster={initial_cluster}"),
                "--log-level=error".into(),
            ],
            TargetKind::Floor => vec![
                format!("--serve-floor={tcp},{http}"),
                format!("--folder={}", dir.display()),
            ],
        };
        args.extend_from_slice(&program.flags);
        let process = Process::new(&program.path, args, dir.join(format!("{name}.log")));
        members.push(Member {
            tcp,
            http,
            process,
            _relay: relay,
        });
    }
    for member in &mut members {
        member.process.start()?;
    }
    Ok(members)
}

/// Writes a new secret to a file that only its owner can read, and returns its path.
fn write_cluster_secret(dir: &Path) -> Result<PathBuf> {
    let mut random = [0; 16];
    File::open("/dev/urandom")
        .and_then(|mut source| source.read_exact(&mut random))
        .map_err(Error::io("read /dev/urandom"))?;
    let path = dir.join("cluster.secret");
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .and_then(|mut file| writeln!(file, "{:032x}", u128::from_le_bytes(random)))
        .map_err(Error::io(format!("write {}", path.display())))?;
    Ok(path)
}

/// A real nsqd, which may not have started yet.
#[derive(Debug)]
pub(crate) struct NsqdProcess {
    pub(crate) tcp: SocketAddr,
    pub(crate) http: SocketAddr,
    pub(crate) process: Process,
    data_path: PathBuf,
}

impl NsqdProcess {
    /// Replaces the list of topics and channels that the nsqd reads at its next start.
    pub(crate) fn write_metadata(&self, metadata: &str) -> Result<()> {
        let file = self.data_path.join("nsqd.dat");
        fs::write(&file, metadata).map_err(Error::io(format!("write {}", file.display())))
    }
}

/// Prepares an nsqd that connects to these members, with a data path of its own below `dir`.
pub(super) fn prepare_nsqd(
    program: &Path,
    metadata: &str,
    members: &[Member],
    dir: &Path,
) -> Result<NsqdProcess> {
    let tcp = free_address()?;
    let http = free_address()?;
    let dir = dir.join(format!("nsqd-{}", tcp.port()));
    fs::create_dir(&dir).map_err(Error::io(format!("create {}", dir.display())))?;
    let mut args = vec![
        format!("--data-path={}", dir.display()),
        format!("--tcp-address={tcp}"),
        format!("--http-address={http}"),
        "--broadcast-address=127.0.0.1".into(),
        "--log-level=warn".into(),
    ];
    let lookupd = |member: &Member| format!("--lookupd-tcp-address={}", member.tcp);
    args.extend(members.iter().map(lookupd));
    let process = Process::new(program, args, dir.join("nsqd.log"));
    let nsqd = NsqdProcess {
        tcp,
        http,
        process,
        data_path: dir,
    };
    nsqd.write_metadata(metadata)?;
    Ok(nsqd)
}

/// Below the ephemeral ports, because one of the many clients could otherwise take the port of a
/// member that is being restarted.
const PORT_RANGE: Range<u16> = 15_000..32_000;

/// Returns a free loopback address.
fn free_address() -> Result<SocketAddr> {
    static NEXT_PORT_OFFSET: AtomicU16 = AtomicU16::new(0);
    // Concurrent benchmarks start at different ports.
    let first_offset = std::process::id() as u16;
    let mut last_error = None;
    for _ in PORT_RANGE {
        let number = first_offset.wrapping_add(NEXT_PORT_OFFSET.fetch_add(1, Ordering::Relaxed));
        let port = PORT_RANGE.start + number % (PORT_RANGE.end - PORT_RANGE.start);
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            Ok(_) => return Ok((Ipv4Addr::LOCALHOST, port).into()),
            Err(error) => last_error = Some(error),
        }
    }
    let error = last_error.unwrap_or_else(|| ErrorKind::AddrInUse.into());
    Err(Error::io("find a free port")(error))
}

/// The command for a member, and its process, which is killed when dropped.
#[derive(Debug)]
pub(crate) struct Process {
    program: PathBuf,
    args: Vec<String>,
    log: PathBuf,
    child: Option<Child>,
}

impl Process {
    /// Prepares a process whose standard error goes to `log`.
    fn new(program: &Path, args: Vec<String>, log: PathBuf) -> Process {
        Process {
            program: program.into(),
            args,
            log,
            child: None,
        }
    }

    pub(crate) fn start(&mut self) -> Result<()> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .map_err(Error::io(format!("open {}", self.log.display())))?;
        let child = Command::new(&self.program)
            .args(&self.args)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(Error::io(format!("start {}", self.program.display())))?;
        self.child = Some(child);
        Ok(())
    }

    pub(crate) fn kill(&mut self) -> Result<()> {
        let Some(mut child) = self.child.take() else {
            return Ok(());
        };
        let killed = child.kill().and_then(|()| child.wait());
        killed.map(drop).map_err(Error::io("kill a process"))
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        self.child
            .as_ref()
            .and_then(|child| Pid::from_raw(child.id().try_into().ok()?))
            .ok_or(Errno::SRCH)
            .and_then(|id| kill_process(id, signal))
            .map_err(|error| Error::io("signal a process")(error.into()))
    }

    /// Returns the time that all its threads have spent in user mode and in the kernel.
    pub(crate) fn processor_time(&self) -> Result<Duration> {
        let path = format!("/proc/{}/stat", self.child.as_ref().map_or(0, Child::id));
        let stat = fs::read_to_string(&path).map_err(Error::io(format!("read {path}")))?;
        parse_processor_time(&stat)
            .ok_or_else(|| Error::UnexpectedResponse(format!("{path} without times")))
    }

    /// Returns a field of the kernel's `status` of the process, in bytes.
    pub(crate) fn memory_bytes(&self, field: &str) -> Result<u64> {
        memory_bytes(self.child.as_ref().map_or(0, Child::id), field)
    }
}

/// As [`Process::memory_bytes`], for any process.
pub(crate) fn memory_bytes(id: u32, field: &str) -> Result<u64> {
    let path = format!("/proc/{id}/status");
    let status = fs::read_to_string(&path).map_err(Error::io(format!("read {path}")))?;
    parse_memory(&status, field)
        .ok_or_else(|| Error::UnexpectedResponse(format!("{path} without memory")))
}

impl Drop for Process {
    fn drop(&mut self) {
        // There is nothing to do about a process that cannot be killed.
        let _ = self.kill();
    }
}

/// Parses the kernel's `status` of a process.
fn parse_memory(status: &str, field: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    let kilobytes = line.trim().strip_suffix(" kB")?;
    Some(kilobytes.parse::<u64>().ok()? * 1024)
}

/// Adds up `utime` and `stime` in the kernel's `stat` of a process, which counts hundredths of a second.
fn parse_processor_time(stat: &str) -> Option<Duration> {
    // The program's name may contain spaces.
    let (_, after_name) = stat.rsplit_once(") ")?;
    let mut ticks = after_name.split(' ').skip(11).map(str::parse::<u64>);
    Some(Duration::from_millis(
        10 * (ticks.next()?.ok()? + ticks.next()?.ok()?),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_parsed_from_the_kernels_status() {
        let status = "Name:\tx\nVmPeak:\t   99 kB\nVmHWM:\t   12 kB\nVmRSS:\t   10 kB\n";
        assert_eq!(parse_memory(status, "VmRSS:"), Some(10 * 1024));
        assert_eq!(parse_memory("Name:\tx\n", "VmRSS:"), None);
    }

    #[test]
    fn members_have_a_secret_and_lookupds_keep_their_log_level() {
        for (spec, has_secret) in [("raftlookupd=true", true), ("nsqlookupd=true", false)] {
            let dir = tempfile::tempdir().unwrap();
            for member in start_members(&spec.parse().unwrap(), dir.path()).unwrap() {
                let has_flag = |flag| member.process.args.iter().any(|arg| arg.starts_with(flag));
                assert_eq!(has_flag("--cluster-secret-file"), has_secret, "{spec}");
                assert!(!has_flag("--log-level"), "{spec}");
            }
        }
    }

    #[test]
    fn a_process_is_killed_when_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let args = vec!["60".into()];
        let mut process = Process::new(Path::new("sleep"), args, log);
        process.start().unwrap();
        assert!(process.memory_bytes("VmRSS:").unwrap() > 0);
        let id = process.child.as_ref().unwrap().id();
        drop(process);
        assert!(!Path::new(&format!("/proc/{id}")).exists());
    }

    #[test]
    fn processor_time_is_parsed_from_the_kernels_stat() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 90 0 0 0 120 30 5 6 20 0";
        assert_eq!(
            parse_processor_time(stat),
            Some(Duration::from_millis(1_500))
        );
        assert_eq!(parse_processor_time("7 (a) S 1"), None);
    }
}
