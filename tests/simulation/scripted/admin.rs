//! Runs the real `admin` tool against a scenario's cluster.
//!
//! The tool's sockets and sleeps are simulated, but its files are real. Commands that start
//! threads, such as `follow`, and `recover`, which opens a data directory, need a process test.

use super::Cluster;
use crate::trace;
use quorate_archive::role::{self, Command};
use quorate_cluster::map::edit::MapEdit;
use quorate_tools::admin;
use quorate_transport::socket::blocking::WRITES_LEFT;
use std::io::{Read, Seek};
use std::os::fd::{AsFd, AsRawFd};
use std::process::ExitCode;

impl Cluster {
    /// Changes the role of the cluster with these nodes, without the checks of the tool. Returns
    /// once all of them act on it.
    pub fn request_role(&self, nodes: &[u16], command: Command) {
        let next = role::request(self.map(nodes[0]).role, command).unwrap();
        let edits = serde_json::json!([MapEdit::SetRole(next)]).to_string();
        let reply = self.connect(nodes[0]).call_words(&["CLUSTER", "RECONFIGURE", &edits]);
        assert!(!reply.starts_with('-'), "{reply}");
        self.wait_for("the nodes have the role", super::TIMEOUT, || {
            nodes.iter().all(|id| self.map(*id).role.epoch >= next.epoch).then_some(())
        });
    }

    /// Runs `quorate admin` with the shared `cluster.yaml` and arguments that are separated by
    /// spaces. Returns its output, as an error if the exit code is not 0.
    pub fn try_admin(&self, arguments: &str) -> Result<String, String> {
        trace!("admin", "{arguments}");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, self.yaml()).unwrap();
        let options = ["admin", "--yes", "--config", file.path().to_str().unwrap()];
        let matches =
            admin::command().get_matches_from(options.into_iter().chain(arguments.split(' ')));
        let (code, output) = capture(|| {
            admin::run(&matches, |_, _, _, _, _| panic!("recover needs a process test"))
        });
        let output = output.replace(file.path().to_str().unwrap(), "cluster.yaml");
        output.lines().for_each(|line| trace!("admin", "> {line}"));
        if code == ExitCode::SUCCESS { Ok(output) } else { Err(output) }
    }

    /// Runs `quorate admin`, which must succeed, and returns its output.
    #[track_caller]
    pub fn admin(&self, arguments: &str) -> String {
        self.try_admin(arguments).expect("admin succeeds")
    }

    /// Runs `quorate admin`, which must fail with a message that contains `reason`.
    #[track_caller]
    pub fn admin_fails(&self, arguments: &str, reason: &str) -> String {
        let output = self.try_admin(arguments).expect_err("admin fails");
        assert!(output.contains(reason), "admin {arguments} does not report {reason:?}");
        output
    }

    /// Runs `quorate admin`, and cuts it off for good after it has sent `requests` requests. For
    /// the cluster, that equals killing the tool.
    pub fn interrupt_admin(&self, arguments: &str, requests: u64) -> Result<String, String> {
        WRITES_LEFT.set(requests);
        let result = self.try_admin(arguments);
        WRITES_LEFT.set(u64::MAX);
        result
    }
}

/// Runs `code`, and returns what it has written to the standard output and the standard error.
fn capture<T>(code: impl FnOnce() -> T) -> (T, String) {
    let mut file = tempfile::tempfile().unwrap();
    let (outer, out, err) = (trace::STDOUT.get(), std::io::stdout(), std::io::stderr());
    let saved = [out.as_fd(), err.as_fd()]
        .map(|stream| (stream.as_raw_fd(), stream.try_clone_to_owned().unwrap()));
    trace::STDOUT.set(outer.or(Some(saved[0].1.as_raw_fd())));
    saved.iter().for_each(|(stream, _)| trace::redirect(*stream, file.as_raw_fd()));
    let result = code();
    saved.iter().for_each(|(stream, original)| trace::redirect(*stream, original.as_raw_fd()));
    trace::STDOUT.set(outer);
    let mut output = String::new();
    file.rewind().and_then(|()| file.read_to_string(&mut output)).unwrap();
    (result, output)
}
