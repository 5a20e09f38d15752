//! The clients of a simulated cluster, and their checks.

use crate::run::{Context, Violation};
use crate::scenario::{CLIENT_PORT, Shape, host};
use fastrand::Rng;
use quorate_transport::socket::TcpStream;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub enum Workload {
    /// Increments counters
    Counters,
}

pub fn choose(_: &mut Rng, _: &Shape) -> Vec<Workload> {
    vec![Workload::Counters]
}

pub fn tables(_: &[Workload], _: &mut Rng, _: &Shape) -> String {
    String::new()
}

pub async fn run(_: Workload, context: Context) -> Result<(), Violation> {
    let (mut rng, mut counts) = (context.rng(), [0; 4]);
    while context.is_running() {
        let (node, key) = (rng.u16(1..=context.scenario.shape.nodes), rng.usize(..4));
        let call = async {
            let mut stream = TcpStream::connect((host(node), CLIENT_PORT)).await.ok()?;
            stream.write_all(format!("INCR k{key}\r\n").as_bytes()).await.ok()?;
            let mut reply = Vec::new();
            stream.read_buf(&mut reply).await.ok()?;
            String::from_utf8(reply).ok()
        };
        let reply = timeout(Duration::from_secs(2), call).await.ok().flatten().unwrap_or_default();
        trace!("client", "node {node}: INCR k{key} -> {}", reply.trim());
        if let Some(Ok(count)) = reply.trim().strip_prefix(':').map(str::parse::<u64>) {
            if count <= std::mem::replace(&mut counts[key], count) {
                return Err(Violation { property: "no acknowledged write is lost", detail: reply });
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

pub async fn check_cluster(_: Context) -> Result<(), Violation> {
    Ok(())
}
