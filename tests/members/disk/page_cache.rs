//! Tests that a start reads the disk. After a failed fsync, the page cache has data that is not on the disk.
//!
//! strace lists the system calls. The test is skipped if strace is not on `PATH`, or tracing is not permitted.

use std::collections::BTreeMap;

use crate::support::cluster::Cluster;
use crate::support::strace::{can_trace, read_trace, strace_prelude};

#[test]
fn a_start_drops_cached_data_before_it_reads_a_file() {
    if !can_trace() {
        return;
    }
    let mut cluster = Cluster::start(1, &[]);
    let member = &mut cluster.members[0];
    member.post("/topic/create?topic=orders").unwrap();
    member.kill();
    let trace = member.data_path.with_extension("trace");
    member.shell_prelude = strace_prelude(&trace, "-e trace=openat,close,read,pread64,fadvise64");
    member.start_and_wait();
    let data_path = format!("{}/", member.data_path.display());
    // The file of each descriptor, until its cached data is dropped.
    let mut cached: BTreeMap<&str, &str> = BTreeMap::new();
    let mut dropped = Vec::new();
    let calls = read_trace(&trace);
    for call in &calls {
        let rest = &call.text;
        let descriptor = rest.split([',', ')']).next().unwrap();
        match call.name.as_str() {
            "openat" => {
                let opened = rest.rsplit(' ').next().unwrap();
                let path = rest.split('"').nth(1).unwrap_or_default();
                cached.remove(opened);
                if let Some(name) = path.strip_prefix(&data_path)
                    && !name.starts_with("sled")
                    && !dropped.contains(&name)
                {
                    cached.insert(opened, name);
                }
            }
            "fadvise64" => dropped.extend(cached.remove(descriptor)),
            "close" => drop(cached.remove(descriptor)),
            _ => assert!(!cached.contains_key(descriptor), "{call:?}: {cached:?}"),
        }
    }
    for file in ["log/0000000000000001.log", "mark", "identity", "starts"] {
        assert!(dropped.contains(&file), "{file}: {dropped:?}");
    }
}
