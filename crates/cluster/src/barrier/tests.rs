//! Golden tests of one node's barrier.

use super::*;
use quorate_testkit::golden::{Args, run_all};
use std::fmt::Write;

/// Parses a cluster id: `none`, a settled id such as `a`, or a proposed one such as `proposed-a`.
pub(crate) fn parse_id(text: &str) -> Result<ClusterIdState, std::num::ParseIntError> {
    let id = |digits| u64::from_str_radix(digits, 16).map(ClusterId);
    match text.strip_prefix("proposed-") {
        Some(digits) => id(digits).map(ClusterIdState::Proposed),
        None if text == "none" => Ok(ClusterIdState::Unknown),
        None => id(text).map(ClusterIdState::Settled),
    }
}

pub(super) fn hello(node: u16, incarnation: u64, formed: bool) -> Hello {
    Hello {
        version: crate::version::NEWEST,
        newest_version: crate::version::NEWEST,
        cluster: "quorate".into(),
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
        digest: 0xabc,
        formed,
        unverified: Vec::new(),
        seen: LastSeen::default(),
        nonce: 0,
        settings: vec![("partitions".into(), "12".into())],
        cluster_id: ClusterIdState::Proposed(ClusterId(0xa)),
        workers: 1,
        founding_digest: 0,
    }
}

/// Runs golden tests against one node's barrier.
struct BarrierRunner(Option<Barrier>);

impl goldenscript::Runner for BarrierRunner {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn std::error::Error>> {
        let mut args = Args::new(command);
        let mut effects = Vec::new();
        let mut output = String::new();
        match command.name.as_str() {
            "node" => {
                let own: u16 = args.next()?;
                let others: u16 = args.key("of", 3)?;
                let was_ready: bool = args.key("was_ready", false)?;
                let all = (1..=others).map(NodeId);
                let mut own = hello(own, 1, args.key("formed", false)?);
                own.cluster_id = parse_id(&args.key("id", "proposed-a".to_owned())?)?;
                let mut barrier = Barrier::new(own, all, was_ready, ClusterId(0xc));
                barrier.start(&mut effects);
                self.0 = Some(barrier);
            }
            "connect" => {
                let node: u16 = args.next()?;
                let incarnation: u64 = args.key("incarnation", 1)?;
                let formed: bool = args.key("formed", false)?;
                let mut other = hello(node, incarnation, formed);
                other.cluster_id = parse_id(&args.key("id", "proposed-a".to_owned())?)?;
                let claim = other.cluster_id;
                self.barrier()?.probed(NodeId(node), DialProbe::Answered(claim), &mut effects);
                self.barrier()?.met(&other, &mut effects);
            }
            // answer NODE ID: the node responds to a dial, without a link.
            "answer" => {
                let node = NodeId(args.next()?);
                let state = parse_id(&args.next::<String>()?)?;
                self.barrier()?.probed(node, DialProbe::Answered(state), &mut effects);
            }
            "lapse" => {
                let (node, state) = (NodeId(args.next()?), parse_id(&args.next::<String>()?)?);
                self.barrier()?.probed(node, DialProbe::Lapsed(state), &mut effects);
            }
            "fail" => self.barrier()?.probed(NodeId(args.next()?), DialProbe::Failed, &mut effects),
            "stored" => self.barrier()?.id_stored(&mut effects),
            "ready" => {
                let node: u16 = args.next()?;
                let incarnation = Incarnation(args.key("incarnation", 1)?);
                self.barrier()?.ready(NodeId(node), incarnation, &mut effects);
            }
            "lose" => {
                let node: u16 = args.next()?;
                self.barrier()?.on_disconnected(NodeId(node));
            }
            "check" => {
                let mut other = hello(args.key("node", 2)?, 1, false);
                other.version = args.key("version", other.version)?;
                other.newest_version = args.key("newest", other.newest_version)?;
                other.cluster = args.key("cluster", other.cluster)?;
                other.digest = args.key("digest", other.digest)?;
                other.settings[0].1 = args.key("partitions", "12".to_owned())?;
                match self.barrier()?.hello().check_compatible(&other) {
                    Ok(()) => writeln!(output, "accepted")?,
                    Err(reason) => writeln!(output, "refused: {reason}")?,
                }
            }
            name => return Err(format!("unknown command {name}").into()),
        }
        args.end()?;
        for effect in effects {
            writeln!(output, "{effect:x?}")?;
        }
        if let Some(disagreement) = self.barrier()?.disagreement() {
            writeln!(output, "{disagreement}")?;
        }
        writeln!(output, "{:?}", self.barrier()?.readiness())?;
        Ok(output)
    }
}

impl BarrierRunner {
    fn barrier(&mut self) -> Result<&mut Barrier, String> {
        self.0.as_mut().ok_or_else(|| "no node yet".to_owned())
    }
}

#[test]
fn scripts() {
    run_all("tests/golden/barrier", || BarrierRunner(None));
}
