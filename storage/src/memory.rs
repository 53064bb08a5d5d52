//! Measures the memory that this process uses, and the memory that is available to it.

use std::fs::read_to_string;
use std::path::Path;

/// The layouts of cgroup v2 and v1: the text before the group in `/proc/self/cgroup`, the root directory of all groups,
/// and the file with a group's limit.
const CGROUP_LAYOUTS: [(&str, &str, &str); 2] = [
    ("0::/", "/sys/fs/cgroup", "memory.max"),
    (
        ":memory:/",
        "/sys/fs/cgroup/memory",
        "memory.limit_in_bytes",
    ),
];

/// The anonymous resident memory of this process in bytes, which excludes mapped files. `None` if the system does not
/// report it.
pub fn used_bytes() -> Option<u64> {
    parse_proc_size("RssAnon:", &read_to_string("/proc/self/status").ok()?)
}

/// The memory of the machine in bytes, or the cgroup limit of the service or container if that is lower.
pub fn total_bytes() -> Option<u64> {
    let machine = parse_proc_size("MemTotal:", &read_to_string("/proc/meminfo").ok()?)?;
    Some(cgroup_limit().map_or(machine, |limit| limit.min(machine)))
}

/// The lowest memory limit of this process's cgroup and its ancestors.
fn cgroup_limit() -> Option<u64> {
    let cgroups = read_to_string("/proc/self/cgroup").ok()?;
    CGROUP_LAYOUTS
        .into_iter()
        .filter_map(|(prefix, root, file)| {
            let (_, group) = cgroups.lines().find_map(|line| line.split_once(prefix))?;
            let group = Path::new(root).join(group);
            group
                .ancestors()
                .take_while(|group| group.starts_with(root))
                .filter_map(|group| {
                    let limit = read_to_string(group.join(file)).ok()?;
                    limit.trim().parse::<u64>().ok()
                })
                .min()
        })
        .min()
}

/// Finds a field in the text of a `/proc` file, and converts its value from kilobytes to bytes.
pub fn parse_proc_size(field: &str, text: &str) -> Option<u64> {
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
        assert_eq!(parse_proc_size("VmRSS:", status), Some(12 * 1024));
        assert_eq!(parse_proc_size("VmSwap:", status), None);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
    fn used_memory_is_below_total_memory() {
        let (used, total) = (used_bytes().unwrap(), total_bytes().unwrap());
        assert!(0 < used && used < total, "{used} of {total}");
    }
}
