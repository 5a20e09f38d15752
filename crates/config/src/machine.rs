//! The memory that Linux lets this process use: the machine's memory, or the lowest limit of the
//! process's control group and its ancestors. See cgroups(7) and proc_pid_mountinfo(5).

use std::path::Path;

/// A function that returns the contents of a file.
type ReadFile<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// Returns the available memory in bytes, or `None` on a system without `/proc`.
pub(crate) fn available_memory(read: ReadFile<'_>) -> Option<u64> {
    let file = |path: &str| read(Path::new(path)).unwrap_or_default();
    let machine = field(&file("/proc/meminfo"), "MemTotal:").map(|kibibytes| kibibytes << 10);
    let (groups, mounts) = (file("/proc/self/cgroup"), file("/proc/self/mountinfo"));
    mounts.lines().filter_map(|mount| cgroup_limit(mount, &groups, read)).chain(machine).min()
}

/// Returns the process's lowest limit in the hierarchy that a line of `mountinfo` describes.
fn cgroup_limit(mount: &str, groups: &str, read: ReadFile<'_>) -> Option<u64> {
    let (place, filesystem) = mount.split_once(" - ")?;
    // Version 2 has one hierarchy, whose list of controllers is empty.
    let (controller, files): (_, &[&str]) = match filesystem.split(' ').next()? {
        // Above `memory.high`, the kernel throttles a process almost to a halt.
        "cgroup2" => ("", &["memory.max", "memory.high"]),
        "cgroup" => ("memory", &["memory.limit_in_bytes"]),
        _ => return None,
    };
    let group = groups.lines().find_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        controllers.split(',').any(|name| name == controller).then_some(Path::new(group))
    })?;
    // A container mounts only its own subtree, whose path is `root`.
    let mut place = place.split(' ').skip(3).map(Path::new);
    let (root, mount_point) = (place.next()?, place.next()?);
    let own = group.strip_prefix(root).unwrap_or(Path::new(""));
    let paths = own.ancestors().flat_map(|group| files.iter().map(move |file| group.join(file)));
    // An unlimited group has the text `max` in version 2, and a huge number in version 1.
    let limits = paths.filter_map(|path| read(&mount_point.join(path))?.trim().parse().ok());
    // Version 1 also reports the limits of ancestors outside the mount.
    let statistics = read(&mount_point.join(own).join("memory.stat")).unwrap_or_default();
    limits.chain(field(&statistics, "hierarchical_memory_limit ")).min()
}

/// Returns the number that follows `name` at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "30 20 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw";
    const V1_CONTAINER: &str = "40 36 0:36 /docker/a /cg ro - cgroup cgroup rw,memory";

    fn available(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let system = [
            ("/proc/meminfo", "MemTotal:       1000 kB\nMemFree: 1 kB\n"),
            ("/proc/self/cgroup", groups),
            ("/proc/self/mountinfo", mounts),
        ];
        available_memory(&|path| {
            let (_, text) = system.iter().chain(files).find(|(name, _)| Path::new(name) == path)?;
            Some((*text).to_owned())
        })
    }

    #[test]
    fn machine_memory_applies_without_a_lower_limit() {
        assert_eq!(available_memory(&|_| None), None);
        assert_eq!(available("0::/a", V2, &[("/cg/a/memory.max", "max\n")]), Some(1_024_000));
        let unlimited = [("/cg/memory.limit_in_bytes", "9223372036854771712\n")];
        assert_eq!(available("4:memory:/docker/a", V1_CONTAINER, &unlimited), Some(1_024_000));
    }

    #[test]
    fn lowest_ancestor_limits_a_version_2_group() {
        let files = [
            ("/cg/a/memory.max", "500\n"),
            ("/cg/a/b/memory.max", "700\n"),
            ("/cg/a/c/memory.high", "300\n"),
        ];
        assert_eq!(available("1:cpu:/x\n0::/a/b", V2, &files), Some(500));
        assert_eq!(available("0::/a/c", V2, &files), Some(300));
        assert_eq!(available("0::/", V2, &[("/cg/memory.max", "900\n")]), Some(900));
    }

    #[test]
    fn version_1_paths_are_relative_to_the_mounted_subtree() {
        let groups = "5:cpu:/other\n4:blkio,memory:/docker/a/b\n0::/";
        let files = [("/cg/memory.limit_in_bytes", "800"), ("/cg/b/memory.limit_in_bytes", "600")];
        assert_eq!(available(groups, V1_CONTAINER, &files), Some(600));
        let hidden = [files[1], ("/cg/b/memory.stat", "rss 1\nhierarchical_memory_limit 400\n")];
        assert_eq!(available(groups, V1_CONTAINER, &hidden), Some(400));
    }
}
