//! Measures the memory that this process uses, and the memory that is available to it.

use std::fs::read_to_string;
use std::path::Path;

/// The layouts of cgroup v2 and v1: the text before the group in `/proc/self/cgroup`, the root directory of all groups,
/// and the files with a group's limits. Above `memory.high`, the kernel throttles a process so much that it seems to hang.
const CGROUP_LAYOUTS: [(&str, &str, &[&str]); 2] = [
    ("0::/", "/sys/fs/cgroup", &["memory.max", "memory.high"]),
    (
        ":memory:/",
        "/sys/fs/cgroup/memory",
        &["memory.limit_in_bytes"],
    ),
];

/// The anonymous resident memory of this process in bytes, which excludes mapped files. `None` if the system does not
/// report it.
pub fn used_bytes() -> Option<u64> {
    parse_proc_size("RssAnon:", &read_to_string("/proc/self/status").ok()?)
}

/// The memory of the machine in bytes, or the cgroup limit of the service or container if that is lower.
pub fn total_bytes() -> Option<u64> {
    lowest_known_total(
        &read_to_string("/proc/meminfo").unwrap_or_default(),
        cgroup_limit(),
    )
}

/// A hardened service cannot read `/proc/meminfo`, and some containers find it empty, or with a total of 0.
fn lowest_known_total(meminfo: &str, cgroup_limit: Option<u64>) -> Option<u64> {
    let totals = [parse_proc_size("MemTotal:", meminfo), cgroup_limit];
    totals
        .into_iter()
        .flatten()
        .filter(|bytes| *bytes > 0)
        .min()
}

/// The lowest memory limit of this process's cgroup and its ancestors.
fn cgroup_limit() -> Option<u64> {
    let cgroups = read_to_string("/proc/self/cgroup").ok()?;
    CGROUP_LAYOUTS
        .into_iter()
        .filter_map(|(prefix, root, files)| {
            let (_, group) = cgroups.lines().find_map(|line| line.split_once(prefix))?;
            lowest_limit(Path::new(root), group, files)
        })
        .min()
}

/// The lowest number in these files of a group and of its ancestors. A file without a limit contains `max`.
fn lowest_limit(root: &Path, group: &str, files: &[&str]) -> Option<u64> {
    root.join(group)
        .ancestors()
        .take_while(|group| group.starts_with(root))
        .flat_map(|group| files.iter().map(|file| group.join(file)))
        .filter_map(|file| read_to_string(file).ok()?.trim().parse().ok())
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

    #[test]
    fn either_total_is_enough_and_the_lower_one_counts() {
        for (meminfo, cgroup, expected) in [
            ("MemTotal: 2 kB", Some(1024), Some(1024)),
            ("MemTotal: 2 kB", Some(4096), Some(2048)),
            ("MemTotal: 2 kB", None, Some(2048)),
            ("MemTotal: 0 kB", Some(1024), Some(1024)),
            ("", Some(1024), Some(1024)),
            ("", None, None),
        ] {
            assert_eq!(lowest_known_total(meminfo, cgroup), expected, "{meminfo}");
        }
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_counts() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("slice/service")).unwrap();
        let [(_, _, files), _] = CGROUP_LAYOUTS;
        for (file, content, expected) in [
            ("slice/service/memory.max", "max\n", None),
            ("slice/memory.max", "300\n", Some(300)),
            ("slice/service/memory.high", "200\n", Some(200)),
        ] {
            std::fs::write(root.path().join(file), content).unwrap();
            assert_eq!(lowest_limit(root.path(), "slice/service", files), expected);
        }
    }
}
