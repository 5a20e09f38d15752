use super::keys::Distribution;
use super::requests::Kind;
use super::*;
use crate::requests::Preset;
use crate::run::collect;
use crate::worker::Report;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::ControlFlow;
use std::sync::mpsc;
use std::thread;

/// Runs a fake server that sends `answer` for every `request_bytes` bytes that it reads.
fn serve(listener: &TcpListener, connections: usize, answer: &[u8], request_bytes: usize) {
    thread::scope(|scope| {
        for _ in 0..connections {
            let (mut socket, _) = listener.accept().expect("a client");
            scope.spawn(move || {
                let mut buffer = vec![0; 10_000];
                let mut read = 0;
                while let Ok(more @ 1..) = socket.read(&mut buffer) {
                    read += more;
                    let replies = answer.repeat(read / request_bytes);
                    read %= request_bytes;
                    if socket.write_all(&replies).is_err() {
                        return;
                    }
                }
            });
        }
    });
}

fn sets(address: SocketAddr, clients: usize, until: Until) -> Load {
    Load {
        targets: vec![address.to_string()],
        standbys: 0,
        dialler: Dialler::default(),
        clients,
        threads: 1,
        workload: Workload {
            preset: None,
            distribution: Distribution::Uniform,
            command: None,
            mix: requests::Mix::only(Kind::Set),
            keys: 1000,
            key_size: 16,
            value_size: 8,
            multi: 1,
            pipeline: 4,
            wait: 0,
        },
        rate: None,
        timeout: Duration::from_secs(30),
        outage_max: Duration::from_secs(30),
        warmup: Duration::ZERO,
        until,
        seed: 1,
    }
}

/// Returns the workload of a preset.
pub(crate) fn preset(preset: Preset, keys: u64) -> Workload {
    let workload = sets(([127, 0, 0, 1], 0).into(), 1, Until::Requests(1)).workload;
    Workload { preset: Some(preset), distribution: preset.distribution(), keys, ..workload }
}

fn run(load: &Load) -> Result<Outcome, LoadError> {
    load.run(|_, _| ControlFlow::Continue(()))
}

/// Accepts one reconnecting client, and replies to its ROLE with `role`.
fn accept_as(listener: &TcpListener, role: &str) -> TcpStream {
    let (mut socket, _) = listener.accept().expect("a client");
    socket.read_exact(&mut [0; "*1\r\n$4\r\nROLE\r\n".len()]).expect("ROLE");
    write!(socket, "*1\r\n${}\r\n{role}\r\n", role.len()).expect("an open connection");
    socket
}

/// Replies to each SET of [`sets`] until the client disconnects.
fn acknowledge(mut socket: TcpStream) {
    let mut request = vec![0; set_bytes(8)];
    while socket.read_exact(&mut request).and_then(|()| socket.write_all(b"+OK\r\n")).is_ok() {}
}

/// Returns the encoded length of a SET that [`sets`] generates with this value size.
fn set_bytes(value_size: usize) -> usize {
    "*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000000\r\n$\r\n\r\n".len()
        + value_size.to_string().len()
        + value_size
}

fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("its address");
    (listener, address)
}

#[test]
fn sends_exactly_the_requested_count() {
    let (listener, address) = listen();
    let load = Load { threads: 2, ..sets(address, 3, Until::Requests(1001)) };
    let outcome = thread::scope(|scope| {
        scope.spawn(|| serve(&listener, 3, b"+OK\r\n", set_bytes(8)));
        load.run(|_, _| ControlFlow::Continue(())).expect("the server answers")
    });
    assert_eq!(outcome.stats.kinds, Kind::Set.times(1001).map(u64::from));
    assert_eq!(outcome.stats.errors, 0);
}

#[test]
fn prefill_writes_every_key_or_reports_the_first_error() {
    let (listener, address) = listen();
    let load = sets(address, 2, Until::Requests(1));
    thread::scope(|scope| {
        scope.spawn(|| serve(&listener, 2, b"+OK\r\n", set_bytes(8)));
        let filled = load.fill().expect("the server answers");
        assert_eq!(filled.stats.of(Kind::Set), 1000);
    });
    let refused = thread::scope(|scope| {
        scope.spawn(|| serve(&listener, 2, b"-OOM full\r\n", set_bytes(8)));
        load.fill().expect_err("every SET fails")
    });
    assert!(matches!(refused, LoadError::PrefillFailed(1000, first) if first == "OOM full"));
}

#[test]
fn counts_errors_and_keeps_the_first() {
    let (listener, address) = listen();
    let outcome = thread::scope(|scope| {
        scope.spawn(|| serve(&listener, 1, b"-ERR no\r\n", set_bytes(8)));
        sets(address, 1, Until::Requests(10))
            .run(|_, _| ControlFlow::Continue(()))
            .expect("error replies do not fail the run")
    });
    assert_eq!((outcome.stats.operations(), outcome.stats.errors), (10, 10));
    assert_eq!(outcome.stats.first_error.as_deref(), Some("ERR no"));
}

#[test]
fn a_batch_larger_than_the_socket_arrives_whole() {
    let (listener, address) = listen();
    let value_size = 1_000_000;
    let mut load = sets(address, 2, Until::Requests(40));
    load.workload = Workload { value_size, pipeline: 10, ..load.workload };
    let outcome = thread::scope(|scope| {
        scope.spawn(|| serve(&listener, 2, b"+OK\r\n", set_bytes(value_size)));
        load.run(|_, _| ControlFlow::Continue(())).expect("the server answers")
    });
    assert_eq!(outcome.stats.operations(), 40);
}

#[test]
fn warm_up_is_excluded_and_full_seconds_are_reported() {
    let (listener, address) = listen();
    let warmup = Duration::from_millis(50);
    let until = Until::Elapsed(Duration::from_millis(1050));
    let load = Load { warmup, ..sets(address, 1, until) };
    let mut reported = Vec::new();
    let outcome = thread::scope(|scope| {
        scope.spawn(|| serve(&listener, 1, b"+OK\r\n", set_bytes(8)));
        let on_second = |second, stats: &LoadStats| {
            reported.push((second, stats.operations()));
            ControlFlow::Continue(())
        };
        load.run(on_second).expect("the server replies")
    });
    assert_eq!(reported.len(), 1, "the partial second is not reported: {reported:?}");
    assert!(reported[0].0 == 1 && (1..outcome.stats.operations()).contains(&reported[0].1));
    assert!(outcome.elapsed >= Duration::from_millis(1050));
}

#[test]
fn unknown_replies_are_not_counted_as_errors() {
    let (listener, address) = listen();
    let stats = thread::scope(|scope| {
        scope.spawn(|| serve(&listener, 1, b"-UNKNOWN node 3 was lost\r\n", set_bytes(8)));
        run(&sets(address, 1, Until::Requests(10))).expect("the server replies").stats
    });
    assert_eq!((stats.unknown, stats.errors, stats.succeeded()), (10, 0, 0));
}

#[test]
fn closed_connection_moves_to_a_target_that_accepts_writes() {
    let ((first, address), (second, other)) = (listen(), listen());
    let mut load = Load { standbys: 1, ..sets(address, 1, Until::Requests(20)) };
    load.targets.push(other.to_string());
    let stats = thread::scope(|scope| {
        scope.spawn(move || drop(first.accept()));
        scope.spawn(|| {
            drop(accept_as(&second, "slave"));
            acknowledge(accept_as(&second, "master"));
        });
        run(&load).expect("the second target replies").stats
    });
    assert_eq!((stats.succeeded(), stats.unknown, stats.errors), (16, 4, 0));
    assert_eq!(stats.disconnects, 1);
}

#[test]
fn silent_target_fails_reads_and_leaves_writes_unknown() {
    for (kind, errors, unknown) in [(Kind::Get, 4, 0), (Kind::Set, 0, 4)] {
        let (_silent, address) = listen();
        let timeout = Duration::from_millis(100);
        let mut load = Load { timeout, ..sets(address, 1, Until::Requests(4)) };
        load.workload.mix = requests::Mix::only(kind);
        let stats = run(&load).expect("a timeout does not fail the run").stats;
        assert_eq!((stats.errors, stats.unknown), (errors, unknown));
        assert!(stats.latency_micros(0.5) >= 100_000, "the timeout counts as latency");
    }
}

#[test]
fn long_outage_ends_the_load() {
    let (listener, address) = listen();
    let limit = Duration::from_millis(200);
    let load = Load { timeout: limit, outage_max: limit, ..sets(address, 1, Until::Requests(100)) };
    let outage = thread::scope(|scope| {
        scope.spawn(move || drop(listener.accept()));
        run(&load).expect_err("the server has gone")
    });
    assert!(matches!(outage, LoadError::Outage(_)), "{outage}");
}

/// The server stalls for 300 ms on the first request. A closed loop would record one slow request.
#[test]
fn fixed_rate_counts_the_backlog_as_latency_and_reports_the_rest_as_unsent() {
    let (listener, address) = listen();
    let mut load = sets(address, 1, Until::Elapsed(Duration::from_secs(2)));
    (load.rate, load.workload.pipeline) = (Some(Rate { per_second: 500, backlog: 50 }), 1);
    let stats = thread::scope(|scope| {
        scope.spawn(|| {
            let (socket, _) = listener.accept().expect("a client");
            socket.peek(&mut [0]).expect("a request");
            thread::sleep(Duration::from_millis(300));
            acknowledge(socket);
        });
        run(&load).expect("the server replies").stats
    });
    assert_eq!(stats.succeeded() + stats.unsent, 1000, "every arrival is accounted for");
    assert!(stats.unsent >= 90, "the backlog holds a third of the stall: {}", stats.unsent);
    assert!(stats.latency_micros(0.97) >= 190_000, "50 requests waited for 200 ms or more");
}

#[test]
fn outage_that_outlasts_the_run_counts_as_latency() {
    let (listener, address) = listen();
    let mut load = sets(address, 1, Until::Elapsed(Duration::from_millis(500)));
    (load.rate, load.workload.pipeline) = (Some(Rate { per_second: 200, backlog: 100 }), 1);
    let stats = thread::scope(|scope| {
        scope.spawn(move || drop(listener.accept()));
        run(&load).expect("the outage is shorter than the limit").stats
    });
    assert_eq!((stats.succeeded(), stats.operations() + stats.unsent), (0, 100));
    assert!(stats.latency_micros(0.5) >= 200_000, "half of the arrivals waited for 250 ms");
}

#[test]
fn too_many_replies_end_the_load() {
    let (listener, address) = listen();
    let unasked = thread::scope(|scope| {
        scope.spawn(|| serve(&listener, 1, b"+OK\r\n+OK\r\n", set_bytes(8)));
        sets(address, 1, Until::Requests(100))
            .run(|_, _| ControlFlow::Continue(()))
            .expect_err("more replies than requests")
    });
    assert!(matches!(unasked, LoadError::UnexpectedReply(_)), "{unasked}");
}

#[test]
fn probe_distinguishes_down_from_loading() {
    let (listener, address) = listen();
    let load = sets(address, 1, Until::Requests(1));
    let loading = thread::scope(|scope| {
        let answer = b"-LOADING waiting for nodes 2, 3\r\n";
        let exists_bytes = "*2\r\n$6\r\nEXISTS\r\n$16\r\nkey:000000000000\r\n".len();
        scope.spawn(move || serve(&listener, 1, answer, exists_bytes));
        load.probe().expect_err("the server is loading")
    });
    let expected = format!("{address} is not ready: LOADING waiting for nodes 2, 3");
    assert_eq!(loading.to_string(), expected);
    // The listener has been closed.
    let down = load.probe().expect_err("no listener");
    assert!(down.to_string().starts_with(&format!("cannot reach {address}: ")), "{down}");
}

#[test]
fn second_is_reported_after_all_workers_finish_it() {
    let (reports, inbox) = mpsc::channel();
    let report = |second, whole, gets| {
        let mut stats = LoadStats::default();
        stats.record(Kind::Get.times(gets), Duration::from_micros(1));
        reports.send(Report { second, whole, stats }).expect("the inbox is open");
    };
    report(1, true, 1);
    report(2, true, 10);
    report(1, true, 100);
    report(2, false, 1000);
    drop(reports);
    let mut reported = Vec::new();
    let total = collect(&inbox, 2, |second, stats| reported.push((second, stats.operations())));
    assert_eq!(reported, [(1, 101)]);
    assert_eq!(total.operations(), 1111);
}
