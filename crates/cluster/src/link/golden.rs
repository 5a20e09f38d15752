//! Golden tests of one link. Each test plays the peer, unauthenticated diallers and the clock, and
//! records the link's effects.

use super::tests::{hello, peer_epoch};
use super::*;
use crate::barrier::tests::parse_id;
use quorate_testkit::golden::{Args, run_all};
use std::collections::VecDeque;
use std::error::Error;
use std::fmt::Write;

/// The start time of every test, in ms.
const BEGIN_MS: u64 = 1_000;

/// The streams of a link that starts established: the stream dialled here and, below, the stream
/// dialled by the peer with its nonce.
const DIALLED: StreamId = 1;
const ACCEPTED: (StreamId, u64) = (2, 22);

/// The nonce of the first dial. Each later dial uses the next number.
const NONCE: u64 = 11;

struct LinkRunner {
    link: Link,
    now: u64,
    /// The nonce of the next dial.
    nonce: u64,
    /// The time of the extra tick that the link requested, if any.
    due: Option<u64>,
    /// Whether the results of dials are printed.
    shows_probes: bool,
}

#[test]
fn scripts() {
    run_all("tests/golden/link", || LinkRunner {
        link: begun(Link::new(hello(1, 1), NodeId(2), 600), BEGIN_MS),
        now: BEGIN_MS,
        nonce: NONCE,
        due: None,
        shows_probes: false,
    });
}

/// Returns the link after its first tick.
fn begun(mut link: Link, now: u64) -> Link {
    link.tick(now, now, &mut Vec::new());
    link
}

fn word(word: LinkMessage) -> String {
    match word {
        LinkMessage::VerifyNonce(nonce) => format!("verify nonce {nonce}"),
        LinkMessage::NonceVerified(nonce, true) => format!("nonce {nonce} is verified"),
        LinkMessage::NonceVerified(nonce, false) => format!("nonce {nonce} is rejected"),
        LinkMessage::Ping { number, seen, .. } => {
            format!("ping {number}, the last pong was {seen}")
        }
        LinkMessage::Pong(number) => format!("pong {number}"),
        LinkMessage::Busy => "busy".to_owned(),
        LinkMessage::Keepalive => "keepalive".to_owned(),
    }
}

fn describe(effect: &LinkEffect) -> String {
    match effect {
        LinkEffect::Dial => "dial".to_owned(),
        LinkEffect::Retry(ms) => format!("dial in {ms} ms"),
        LinkEffect::CancelDial => "cancel dial".to_owned(),
        LinkEffect::Send(stream, message) => format!("send on stream {stream}: {}", word(*message)),
        LinkEffect::Close(stream) => format!("close stream {stream}"),
        LinkEffect::Up(hello) => {
            format!("up, node {} incarnation {}", hello.node, hello.incarnation.0)
        }
        LinkEffect::Suspect => "suspected".to_owned(),
        LinkEffect::Trust(_) => "trusted".to_owned(),
        LinkEffect::Busy => "busy, timeouts extended".to_owned(),
        LinkEffect::Revoke(epoch) => format!("revoke the requests before epoch {epoch}"),
        LinkEffect::Down(reason) => format!("down: {reason}"),
        LinkEffect::Final => "requests on lost links are final".to_owned(),
        LinkEffect::Ended { incarnation, dead: false } => {
            format!("incarnation {} ended", incarnation.0)
        }
        LinkEffect::Ended { incarnation, dead: true } => {
            format!("incarnation {} ended, process is dead", incarnation.0)
        }
        LinkEffect::Seen(seen) => format!("record incarnation {}", seen.incarnation.0),
        LinkEffect::StaleIncarnation(seen) => {
            format!("this node is stale, peer has seen incarnation {}", seen.incarnation.0)
        }
        LinkEffect::Probed(probe) => format!("probed: {probe:?}"),
        LinkEffect::Warn(reason) => format!("warn: {reason}"),
    }
}

impl LinkRunner {
    /// Executes the effects that concern dialling, and prints all effects.
    fn apply_effects(
        &mut self,
        effects: Vec<LinkEffect>,
        fails: Option<&DialFailure>,
        mut print_line: impl FnMut(String),
    ) {
        let mut effects: VecDeque<LinkEffect> = effects.into();
        while let Some(effect) = effects.pop_front() {
            match &effect {
                LinkEffect::Dial => {
                    let Some(own) = self.link.dial(self.nonce, self.now) else { continue };
                    self.nonce += 1;
                    print_line(format!("dial, with nonce {}", own.nonce));
                    if let Some(failure) = fails {
                        let mut more = Vec::new();
                        self.link.dial_failed(failure.clone(), self.now, &mut more);
                        effects.extend(more);
                    }
                    continue;
                }
                LinkEffect::Probed(_) if !self.shows_probes => continue,
                LinkEffect::Retry(ms) => self.due = Some(self.now + ms),
                _ => {}
            }
            print_line(describe(&effect));
        }
    }

    /// Advances time tick by tick. If `pongs` is true, the peer answers every ping.
    fn advance(
        &mut self,
        ms: u64,
        pongs: bool,
        fails: Option<&DialFailure>,
        output: &mut String,
    ) -> Result<(), Box<dyn Error>> {
        let (until, mut pings) = (self.now + ms, 0);
        let mut regular = until.min(self.now + TICK_MS);
        while self.now < until {
            self.now = self.due.filter(|due| (self.now..regular).contains(due)).unwrap_or(regular);
            if self.now == regular {
                regular = until.min(self.now + TICK_MS);
            }
            self.due = self.due.filter(|due| *due > self.now);
            let mut effects = Vec::new();
            self.link.tick(self.now, self.now, &mut effects);
            let mut answers = Vec::new();
            effects.retain(|effect| match effect {
                LinkEffect::Send(stream, LinkMessage::Ping { number, .. }) => {
                    pings += 1;
                    answers.push((*stream, *number));
                    false
                }
                LinkEffect::Send(_, LinkMessage::Keepalive) => false,
                _ => true,
            });
            for (stream, number) in answers.into_iter().filter(|_| pongs) {
                self.receive_on_both();
                self.link.on_message(stream, LinkMessage::Pong(number), self.now, &mut effects);
            }
            let now = self.now;
            self.apply_effects(effects, fails, |line| output.push_str(&format!("{now}: {line}\n")));
        }
        if pings > 0 {
            let answered = if pongs { ", and answered" } else { "" };
            writeln!(output, "pinged {pings} times{answered}")?;
        }
        Ok(())
    }

    /// Delivers a packet on each connection.
    fn receive_on_both(&mut self) {
        for stream in
            [self.link.snapshot_stream(), self.link.control_stream()].into_iter().flatten()
        {
            self.link.on_packet(stream, self.now);
        }
    }

    /// Establishes the link: both nodes dial and verify each other.
    fn link(&mut self, other: Hello) -> Vec<LinkEffect> {
        let mut effects = Vec::new();
        self.link.begin(&mut effects);
        self.apply_effects(std::mem::take(&mut effects), None, |_| {});
        let link = &mut self.link;
        link.on_dial_response(DIALLED, other.clone(), self.now, &mut effects);
        let other = Hello { nonce: ACCEPTED.1, ..other };
        link.on_hello(ACCEPTED.0, other, "other:1", self.now, &mut effects);
        link.on_message(
            ACCEPTED.0,
            LinkMessage::VerifyNonce(self.nonce - 1),
            self.now,
            &mut effects,
        );
        effects.retain(|effect| matches!(effect, LinkEffect::Up(_)));
        effects
    }

    fn receive(
        &mut self,
        args: &mut Args<'_>,
        word: impl Fn(u64) -> LinkMessage,
        output: &mut String,
        effects: &mut Vec<LinkEffect>,
    ) -> Result<(), Box<dyn Error>> {
        let (stream, number) = (args.next()?, args.next()?);
        self.link.on_packet(stream, self.now);
        if !self.link.on_message(stream, word(number), self.now, effects) {
            writeln!(output, "unexpected message on stream {stream}")?;
        }
        Ok(())
    }
}

fn failure(how: &str) -> Result<DialFailure, Box<dyn Error>> {
    Ok(match how {
        "refused_connection" => DialFailure::ConnectionRefused,
        "unreachable" => DialFailure::Unreachable("no route".into()),
        "refused" => DialFailure::Refused,
        "garbled" => DialFailure::Garbled("other:1".into(), "no node".into()),
        _ => return Err("unknown failure".into()),
    })
}

/// Parses a handshake from `[node=ID] [incarnation=N] [seen=N] [nonce=NONCE] [cluster=NAME]
/// [id=ID]`.
fn parse_hello(args: &mut Args<'_>) -> Result<Hello, Box<dyn Error>> {
    let mut hello = hello(args.key("node", 2)?, args.key("incarnation", 1)?);
    hello.seen.incarnation = Incarnation(args.key("seen", 0)?);
    hello.nonce = args.key("nonce", 0)?;
    hello.cluster = args.key("cluster", hello.cluster)?;
    hello.cluster_id = parse_id(&args.key("id", "a".to_owned())?)?;
    Ok(hello)
}

impl goldenscript::Runner for LinkRunner {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let mut args = Args::new(command);
        let (mut output, mut effects) = (String::new(), Vec::new());
        match command.name.as_str() {
            // `link [own=ID] [incarnation=N] [last=N] [other=ID] [suspect=MS]` creates a link
            // that is down.
            "link" => {
                let own = hello(args.key("own", 1)?, args.key("incarnation", 1)?);
                let other = NodeId(args.key("other", 2)?);
                let last: u64 = args.key("last", 0)?;
                let last = (last > 0).then_some(Incarnation(last));
                let link =
                    Link::new(own, other, args.key("suspect", 600)?).with_past_incarnations(last);
                self.link = begun(link, self.now);
            }
            // `linked [incarnation=N]` establishes the link over streams 1 and 2.
            "linked" => {
                let other = parse_hello(&mut args)?;
                effects = self.link(other);
            }
            "show_probes" => self.shows_probes = true,
            "set_id" => {
                let state = parse_id(&args.next::<String>()?)?;
                self.link.set_cluster_id(state, self.now, &mut effects);
            }
            "begin" => self.link.begin(&mut effects),
            // answered STREAM ..: the dialled node responds with its handshake.
            "answered" => {
                let stream = args.next()?;
                let hello = parse_hello(&mut args)?;
                self.link.on_dial_response(stream, hello, self.now, &mut effects);
            }
            // failed refused_connection|unreachable|refused|garbled: the dial fails in this way.
            "failed" => {
                let failure = failure(&args.next::<String>()?)?;
                self.link.dial_failed(failure, self.now, &mut effects);
            }
            // accepted STREAM nonce=NONCE [from=ADDRESS] ..: an incoming handshake arrives.
            "accepted" => {
                let stream = args.next()?;
                let from = args.key("from", "other:1".to_owned())?;
                let hello = parse_hello(&mut args)?;
                let handshake = self.link.on_hello(stream, hello, &from, self.now, &mut effects);
                let handshake = match handshake {
                    HandshakeResult::Accept(_) => "answered, pending verification",
                    HandshakeResult::Inform(_) => "answered and closed",
                    HandshakeResult::Close => "closed",
                    HandshakeResult::Reject => "refused",
                };
                writeln!(output, "{handshake}")?;
            }
            "verify_nonce" => {
                self.receive(&mut args, LinkMessage::VerifyNonce, &mut output, &mut effects)?
            }
            "nonce_verified" => {
                let word = |nonce| LinkMessage::NonceVerified(nonce, true);
                self.receive(&mut args, word, &mut output, &mut effects)?;
            }
            "nonce_rejected" => {
                let word = |nonce| LinkMessage::NonceVerified(nonce, false);
                self.receive(&mut args, word, &mut output, &mut effects)?;
            }
            "ping" => {
                let (seen, epoch) = (args.key("seen", 0)?, args.key("epoch", 0)?);
                let word = |number| LinkMessage::Ping { number, seen, epoch };
                self.receive(&mut args, word, &mut output, &mut effects)?;
            }
            // busy MS: the peer sends a busy report every 100 ms for MS, and answers pings
            // unless `pongs=false`.
            "busy" => {
                let until = self.now + args.next::<u64>()?;
                let (mut waited, pongs) = (0, args.key("pongs", true)?);
                while self.now < until {
                    self.link.on_packet(ACCEPTED.0, self.now);
                    self.link.on_message(ACCEPTED.0, LinkMessage::Busy, self.now, &mut effects);
                    let before = effects.len();
                    effects.retain(|effect| *effect != LinkEffect::Busy);
                    waited += before - effects.len();
                    self.advance(100, pongs, None, &mut output)?;
                }
                let pings = |line: &&str| !line.starts_with("pinged");
                output = output.lines().filter(pings).map(|line| format!("{line}\n")).collect();
                writeln!(output, "timeouts extended {waited} times")?;
            }
            "pong" => self.receive(&mut args, LinkMessage::Pong, &mut output, &mut effects)?,
            // packet: a packet arrives on each stream of the link.
            "packet" => self.receive_on_both(),
            // request EPOCH: a request of the other node arrives.
            "request" => {
                let decision = match args.next::<Epoch>()? < peer_epoch(&self.link) {
                    true => "revoked",
                    false if self.link.serves_until() > self.now => "executed",
                    false => "no lease",
                };
                writeln!(output, "{decision}")?;
            }
            "closed" => {
                let (stream, reason) = (args.next()?, "its stream ended");
                self.link.closed(stream, reason, self.now, &mut effects);
            }
            "exited" => self.link.on_exit(self.now, &mut effects),
            "see" => {
                let seen = LastSeen { incarnation: Incarnation(args.next()?), generation: 0 };
                self.link.record_seen(seen, &mut effects);
            }
            "bump_incarnation" => {
                self.link.bump_incarnation(Incarnation(args.next()?), self.now, &mut effects);
            }
            // foreign_nodes COUNT [first=N]: COUNT nodes of another cluster dial, each from a
            // different host.
            "foreign_nodes" => {
                let (count, first): (u64, u64) = (args.next()?, args.key("first", 1)?);
                for n in first..first + count {
                    let (own, from) = (hello(2, 1), format!("10.0.0.{n}:4711"));
                    let other = Hello { cluster: "other".into(), ..own };
                    self.link.on_hello(100 + n, other, &from, self.now, &mut effects);
                }
                let logged = effects.len();
                writeln!(output, "{count} refused, {logged} warnings, the last:")?;
                effects.drain(..logged.saturating_sub(1));
            }
            // pass MS [pongs=true] [dials=FAILURE]: advances time tick by tick. The options make
            // the peer answer pings, and make dials fail at once.
            "pass" => {
                let pongs = args.key("pongs", false)?;
                let how: String = args.key("dials", "wait".to_owned())?;
                let fails = if how == "wait" { None } else { Some(failure(&how)?) };
                self.advance(args.next()?, pongs, fails.as_ref(), &mut output)?;
            }
            // stop MS: the process is paused for MS, without ticks.
            "stop" => self.now += args.next::<u64>()?,
            "show" => {
                let up = match (self.link.is_up(), self.link.is_suspected()) {
                    (false, _) => "not up",
                    (true, false) => "up",
                    (true, true) => "up and suspected",
                };
                let until = self.link.serves_until();
                let serves = if until > self.now { "serves" } else { "does not serve" };
                writeln!(output, "{}: {up}, {serves}, until {until}", self.now)?;
            }
            other => return Err(format!("unknown command {other}").into()),
        }
        args.end()?;
        self.apply_effects(effects, None, |line| output.push_str(&format!("{line}\n")));
        Ok(output)
    }
}
