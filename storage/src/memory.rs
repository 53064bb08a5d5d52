//! Measures the memory that this process uses, and the memory that is available to it.

use std::fs::read_to_string;
use std::path::Path;

/// The layouts of cgroup v2 and v1: the text before the group in `/proc/self/cgroup`, the root directory of all groups,
/// and the file with a group's limit.
const GROUPS: [(&str, &str, &str); 2] = [
    ("0::/", "/sys/fs/cgroup", "memory.max"),
    (
        ":memory:/",
        "/sys/fs/cgroup/memory",
        "memory.limit_in_bytes",
    ),
];

/// The anonymous resident memory of this process in bytes, which excludes mapped files. `None` if the system does not
/// report it.
pub fn used() -> Option<u64> {
    bytes_of("RssAnon:", &read_to_string("/proc/self/status").ok()?)
}

/// The memory of the machine in bytes, or the cgroup limit of the service or container if that is lower.
pub fn total() -> Option<u64> {
    let machine = bytes_of("MemTotal:", &read_to_string("/proc/meminfo").ok()?)?;
    Some(group_limit().map_or(machine, |limit| limit.min(machine)))
}

/// The lowest memory limit of this process's cgroup and its ancestors.
fn group_limit() -> Option<u64> {
    let own = read_to_string("/proc/self/cgroup").ok()?;
    GROUPS
        .into_iter()
        .filter_map(|(before, all, file)| {
            let (_, group) = own.lines().find_map(|line| line.split_once(before))?;
            let group = Path::new(all).join(group);
            group
                .ancestors()
                .take_while(|group| group.starts_with(all))
                .filter_map(|group| {
                    let limit = read_to_string(group.join(file)).ok()?;
                    limit.trim().parse::<u64>().ok()
                })
                .min()
        })
        .min()
}

/// Finds a field in the text of a `/proc` file, and converts its value from kilobytes to bytes.
pub fn bytes_of(field: &str, text: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(field))?;
    let kilobytes: u64 = value.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_in_bytes() {
        let status = "Name:\traftlookupd\nVmSize:\t  123456 kB\nVmRSS:\t      12 kB\n";
        assert_eq!(bytes_of("VmRSS:", status), Some(12 * 1024));
        assert_eq!(bytes_of("VmSwap:", status), None);
    }

    #[test]
    fn this_process_uses_less_than_there_is() {
        let (used, total) = (used().unwrap(), total().unwrap());
        assert!(0 < used && used < total, "{used} of {total}");
    }
}
