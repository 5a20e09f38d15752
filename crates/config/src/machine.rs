//! The memory that Linux lets this process use: the machine's memory, or the lowest limit of the
//! process's control group and its ancestors. See cgroups(7) and proc_pid_mountinfo(5).

use std::path::{Path, PathBuf};

/// A function that returns the contents of a file.
type ReadFile<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// Returns the available memory in bytes. `physical` is the machine's memory according to the C
/// library, and applies on a system without `/proc`.
pub(crate) fn available_memory(read: ReadFile<'_>, physical: Option<u64>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| field(&text, "MemTotal:"));
    let machine = machine.map(|kibibytes| kibibytes << 10).or(physical);
    cgroup(read).map(|(limit, _)| limit).into_iter().chain(machine).min()
}

/// Returns the contents of a file.
pub fn read_file(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// Returns the limit in bytes and the directory of the process's control group, if it has a limit.
pub fn cgroup(read: ReadFile<'_>) -> Option<(u64, PathBuf)> {
    let (groups, mounts) =
        (read(Path::new("/proc/self/cgroup"))?, read(Path::new("/proc/self/mountinfo"))?);
    mounts.lines().filter_map(|mount| cgroup_limit(mount, &groups, read)).min()
}

/// Returns the bytes of the socket buffers that count against a control group. Version 1 counts
/// them only once they have a limit of their own.
pub fn socket_bytes(group: &Path, read: ReadFile<'_>) -> Option<u64> {
    [("memory.kmem.tcp.usage_in_bytes", ""), ("memory.stat", "sock ")]
        .into_iter()
        .find_map(|(file, name)| field(&read(&group.join(file))?, name))
}

/// Returns the process's lowest limit and its group in the hierarchy that a line of `mountinfo`
/// describes.
fn cgroup_limit(mount: &str, groups: &str, read: ReadFile<'_>) -> Option<(u64, PathBuf)> {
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
    limits
        .chain(field(&statistics, "hierarchical_memory_limit "))
        .min()
        .zip(Some(mount_point.join(own)))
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
        available_memory(
            &|path| {
                let (_, text) =
                    system.iter().chain(files).find(|(name, _)| Path::new(name) == path)?;
                Some((*text).to_owned())
            },
            None,
        )
    }

    #[test]
    fn version_2_reports_sockets_among_its_statistics() {
        let read = |path: &Path| {
            path.ends_with("memory.stat").then(|| "anon 1\nsock_throttled 2\nsock 4096\n".into())
        };
        assert_eq!(socket_bytes(Path::new("/cg"), &read), Some(4096));
    }

    #[test]
    fn machine_memory_applies_without_a_lower_limit() {
        assert_eq!(available_memory(&|_| None, Some(7)), Some(7));
        assert!(quorate_sys::process::physical_memory() > Some(1 << 20));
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
