//! A load generator that simulates chat users and measures message latency.
//!
//! The load is open-loop: messages are sent on schedule even if earlier ones have not arrived, so
//! an overloaded server shows up in the results. Each message carries its scheduled send time, from
//! which its latency is measured.

use crate::cluster::{ChatTable, Links};
use crate::link::{ChatCallError, Link};
use crate::protocol::{Call, ClientPosition};
use crate::settings::Settings;
use crate::writer::Writers;
use crate::{keys, records};
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use hdrhistogram::Histogram;
use std::cell::RefCell;
use std::io::{self, Write};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};

/// The number of clients that are set up concurrently.
const SETUP_CONCURRENCY: usize = 32;

/// How long to wait for outstanding messages after the run ends.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The parameters of a load test.
#[derive(Clone, Debug)]
pub struct Load {
    /// The `host:port` addresses of the chat servers.
    pub servers: Vec<String>,
    /// The settings for writing the messages directly to a cluster. If set, the chat servers are
    /// not used, and only storage is measured, not delivery.
    pub direct: Option<Settings>,
    /// The number of simulated users, each with its own connection.
    pub clients: usize,
    /// The number of users per room.
    pub members: usize,
    /// The number of rooms without traffic to create before the run, to check that they do not
    /// increase the cost of a message.
    pub idle_rooms: usize,
    /// The total number of messages per second.
    pub rate: f64,
    /// The message size, in bytes.
    pub size: usize,
    /// The length of the run.
    pub duration: Duration,
}

#[derive(Debug)]
struct ChatLoadStats {
    sent: u64,
    stored: u64,
    delivered: u64,
    refused: u64,
    lost: u64,
    /// The latencies until acknowledgement, in microseconds. `deliver` holds the latencies until
    /// delivery.
    store: Histogram<u64>,
    deliver: Histogram<u64>,
}

impl ChatLoadStats {
    fn new() -> ChatLoadStats {
        // Record up to one minute with three significant digits. These bounds are always valid.
        let times = || Histogram::new_with_bounds(1, 60_000_000, 3).or_else(|_| Histogram::new(3));
        #[expect(clippy::expect_used, reason = "a precision of three digits is valid")]
        let [store, deliver] = [(); 2].map(|()| times().expect("three digits"));
        ChatLoadStats { sent: 0, stored: 0, delivered: 0, refused: 0, lost: 0, store, deliver }
    }

    fn add(&mut self, other: &ChatLoadStats) {
        self.sent += other.sent;
        self.stored += other.stored;
        self.delivered += other.delivered;
        self.refused += other.refused;
        self.lost += other.lost;
        // The histograms have the same bounds, so adding cannot fail.
        let _ = self.store.add(&other.store);
        let _ = self.deliver.add(&other.deliver);
    }

    fn row(&self, second: &str) -> String {
        let ms = |times: &Histogram<u64>, part| times.value_at_quantile(part) as f64 / 1_000.0;
        format!(
            "{second},{},{},{},{},{},{:.1},{:.1},{:.1},{:.1}\n",
            self.sent,
            self.stored,
            self.delivered,
            self.refused,
            self.lost,
            ms(&self.store, 0.5),
            ms(&self.store, 0.99),
            ms(&self.deliver, 0.5),
            ms(&self.deliver, 0.99),
        )
    }
}

/// Sends a request, retrying while the server is busy or rate-limited.
async fn call_with_retries(link: &mut Link, call: Call) -> Result<(), String> {
    loop {
        match link.call(call.clone(), |_| {}).await {
            Ok(_) => return Ok(()),
            Err(ChatCallError::Refused(word, _)) if ["busy", "rate_limited"].contains(&&*word) => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Err(ChatCallError::Refused(_, text)) => return Err(text),
            Err(ChatCallError::Lost) => return Err("a connection was lost".into()),
        }
    }
}

/// Runs the load test and prints the results as CSV: one row per second, and a final row with the
/// totals.
///
/// # Errors
/// Fails if the users cannot be set up or the output cannot be written.
pub fn load(load: &Load) -> Result<(), String> {
    actix_rt::System::new().block_on(run(load))
}

async fn run(load: &Load) -> Result<(), String> {
    let run = records::random();
    let counters = Rc::new(RefCell::new(ChatLoadStats::new()));
    if let Some(settings) = &load.direct {
        let begun = send_direct(load, settings, &run, &counters).await?;
        return report(load, begun, &counters).await;
    }
    let room = |number: usize| format!("load {run} {}", number / load.members);
    let enter = async |number: usize| -> Result<Link, String> {
        let server = &load.servers[number % load.servers.len()];
        let mut link = Link::open(server).await.ok_or(format!("{server} cannot be reached"))?;
        let (name, password) = (format!("load {run} {number}"), records::random());
        call_with_retries(&mut link, Call::Register { name, password }).await?;
        if number.is_multiple_of(load.members) {
            call_with_retries(&mut link, Call::Create { room: room(number) }).await?;
        }
        Ok(link)
    };
    let entered = stream::iter((0..load.clients).map(enter)).buffered(SETUP_CONCURRENCY);
    let links: Vec<Result<Link, String>> = entered.collect().await;
    let mut links = links.into_iter().collect::<Result<Vec<_>, _>>()?;
    for (first, links) in links.chunks_mut(SETUP_CONCURRENCY).enumerate() {
        let join = async |(number, link): (usize, &mut Link)| -> Result<(), String> {
            let room = room(first * SETUP_CONCURRENCY + number);
            call_with_retries(link, Call::Join { room: room.clone() }).await?;
            call_with_retries(
                link,
                Call::Watch { rooms: vec![ClientPosition { room, after: 0, changes: 0 }] },
            )
            .await
        };
        join_all(links.iter_mut().enumerate().map(join))
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
    }
    make_idle_rooms(&mut links, load, &run).await?;
    let begun = Instant::now() + Duration::from_secs(1);
    for (number, link) in links.into_iter().enumerate() {
        let (first, each) = load.times(begun, number);
        let user = SimulatedUser {
            room: room(number),
            load: load.clone(),
            begun,
            counters: counters.clone(),
        };
        actix_rt::spawn(user.run(link, (first, each), begun + load.duration));
    }
    report(load, begun, &counters).await
}

impl Load {
    /// Returns the time of user `number`'s first message, and the interval between its messages.
    fn times(&self, begun: Instant, number: usize) -> (Instant, Duration) {
        let each = Duration::from_secs_f64(self.clients as f64 / self.rate);
        (begun + each.mul_f64(number as f64 / self.clients as f64), each)
    }

    /// Returns the text of a message, padded to about the configured size. It starts with `due`,
    /// its scheduled time in microseconds since the run began, from which recipients compute the
    /// latency.
    fn text(&self, due: u64) -> String {
        format!("{due} {}", "x".repeat(self.size.saturating_sub(9)))
    }
}

/// Starts tasks that store messages as a chat server does, without delivering them. Returns the
/// start time of the run.
async fn send_direct(
    load: &Load,
    settings: &Settings,
    run: &str,
    counters: &Rc<RefCell<ChatLoadStats>>,
) -> Result<Instant, String> {
    let links = Rc::new(Links::new(settings)?);
    let writers = Rc::new(Writers::start(&links));
    let refused = |problem: crate::protocol::ChatError| problem.text;
    let name = |number: usize| format!("load {run} {number}");
    let room = |number: usize| format!("load {run} {}", number / load.members);
    // Create placeholder accounts without a usable password.
    let mut accounts = redis::pipe();
    for number in 0..load.clients {
        accounts.cmd("HSET").arg(keys::user(&name(number))).arg("password").arg("none").ignore();
    }
    let nodes = settings.nodes.join(", ");
    log::info!(target: "chat", "connecting to {nodes}");
    let created = links.query::<()>(ChatTable::Durable, &accounts).await;
    created.map_err(|problem| format!("cannot create the users at {nodes}: {}", problem.text))?;
    for number in (0..load.clients).step_by(load.members) {
        links.create(&name(number), room(number)).await.map_err(refused)?;
        let others = number + 1..load.clients.min(number + load.members);
        let join = async |other: usize| links.join(&name(other), room(number)).await;
        join_all(others.map(join))
            .await
            .into_iter()
            .collect::<Result<Vec<_>, _>>()
            .map_err(refused)?;
    }
    let begun = Instant::now() + Duration::from_secs(1);
    let end = begun + load.duration;
    for number in 0..load.clients {
        let (first, each) = load.times(begun, number);
        let (load, writers, counters) = (load.clone(), writers.clone(), counters.clone());
        let (name, room) = (name(number), room(number));
        actix_rt::spawn(async move {
            let mut times = interval_at(first, each);
            while Instant::now() < end {
                let due = times.tick().await.saturating_duration_since(begun).as_micros() as u64;
                let (id, sender) = (records::random(), name.as_str().into());
                let stored = writers.send(room.clone(), sender, id, load.text(due));
                counters.borrow_mut().sent += 1;
                let counters = counters.clone();
                actix_rt::spawn(async move {
                    let is_stored = stored.await.is_ok();
                    let mut counters = counters.borrow_mut();
                    counters.refused += u64::from(!is_stored);
                    if is_stored {
                        counters.stored += 1;
                        let took = (begun.elapsed().as_micros() as u64).saturating_sub(due);
                        counters.store.saturating_record(took.max(1));
                    }
                });
            }
        });
    }
    Ok(begun)
}

/// Prints one CSV row per second until the run ends, followed by the totals.
async fn report(
    load: &Load,
    begun: Instant,
    counters: &RefCell<ChatLoadStats>,
) -> Result<(), String> {
    let mut output = io::stdout();
    let mut write = |text: String| {
        output.write_all(text.as_bytes()).map_err(|error| format!("cannot write: {error}"))
    };
    write(
        "second,sent,stored,delivered,refused,lost,stored_p50_ms,stored_p99_ms,\
           delivered_p50_ms,delivered_p99_ms\n"
            .into(),
    )?;
    let mut all = ChatLoadStats::new();
    let mut seconds = interval_at(begun + Duration::from_secs(1), Duration::from_secs(1));
    let end = begun + load.duration + DRAIN_TIMEOUT;
    for second in 1.. {
        seconds.tick().await;
        let last = counters.replace(ChatLoadStats::new());
        all.add(&last);
        let is_over = Instant::now() >= begun + load.duration;
        if !is_over || last.stored > 0 {
            write(last.row(&second.to_string()))?;
        }
        let has_arrived = all.stored + all.refused + all.lost == all.sent && last.delivered == 0;
        if is_over && (has_arrived || Instant::now() >= end) {
            break;
        }
    }
    write(all.row("all"))
}

/// Creates rooms without traffic, to check that they do not increase the cost of a message.
async fn make_idle_rooms(links: &mut [Link], load: &Load, run: &str) -> Result<(), String> {
    let count = links.len();
    let make = async |(number, link): (usize, &mut Link)| -> Result<(), String> {
        for idle in (number..load.idle_rooms).step_by(count) {
            call_with_retries(link, Call::Create { room: format!("idle {run} {idle}") }).await?;
        }
        Ok(())
    };
    let made =
        stream::iter(links.iter_mut().enumerate().map(make)).buffer_unordered(SETUP_CONCURRENCY);
    made.collect::<Vec<_>>().await.into_iter().collect()
}

struct SimulatedUser {
    room: String,
    load: Load,
    begun: Instant,
    counters: Rc<RefCell<ChatLoadStats>>,
}

impl SimulatedUser {
    fn since(&self, moment: u64) -> u64 {
        (self.begun.elapsed().as_micros() as u64).saturating_sub(moment).max(1)
    }

    async fn run(self, mut link: Link, (first, each): (Instant, Duration), end: Instant) {
        let mut times = interval_at(first, each);
        times.set_missed_tick_behavior(MissedTickBehavior::Burst);
        let mut pending = std::collections::BTreeMap::new();
        let closes = end + DRAIN_TIMEOUT;
        loop {
            tokio::select! {
                biased;
                due = times.tick(), if Instant::now() < end => {
                    let due = due.saturating_duration_since(self.begun).as_micros() as u64;
                    let text = self.load.text(due);
                    let (room, id) = (self.room.clone(), records::random());
                    let sent = link.send(Call::Send { room, id, text }).await;
                    let Ok(request_id) = sent else { break };
                    pending.insert(request_id, due);
                    self.counters.borrow_mut().sent += 1;
                }
                frame = link.next() => {
                    let Ok(frame) = frame else { break };
                    self.count(&frame, &mut pending);
                }
                () = sleep_until(closes) => break,
            }
        }
        self.counters.borrow_mut().lost += pending.len() as u64;
    }

    /// Updates the statistics for a received frame. Only the needed fields are extracted, because
    /// parsing the JSON would cost as much CPU time as the server uses.
    fn count(&self, frame: &str, pending: &mut std::collections::BTreeMap<u64, u64>) {
        let number = |after: &str| -> Option<u64> {
            let (_, rest) = frame.split_once(after)?;
            rest.split(|one: char| !one.is_ascii_digit()).next()?.parse().ok()
        };
        let mut counters = self.counters.borrow_mut();
        if frame.starts_with(r#"{"event":"message""#) {
            if let Some(due) = number(r#""text":""#) {
                counters.delivered += 1;
                counters.deliver.saturating_record(self.since(due));
            }
        } else if let Some(due) =
            number(r#"{"request_id":"#).and_then(|request_id| pending.remove(&request_id))
        {
            if frame.contains(r#""error":"#) {
                counters.refused += 1;
            } else {
                counters.stored += 1;
                counters.store.saturating_record(self.since(due));
            }
        }
    }
}
