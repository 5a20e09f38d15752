use super::*;
use crate::argv::ArgvBuf;
use quorate_base::ids::Millis;

/// Returns the view of Sentinel `own` in a cluster of three nodes.
fn view(own: u16, available: &[u16]) -> SentinelView {
    let node = |id| SentinelNode {
        id: NodeId(id),
        host: format!("h{id}"),
        port: 7000 + id,
        tls_port: 8000 + id,
        sentinel_port: Some(7300 + id),
        is_available: available.contains(&id),
        is_full: false,
        hosts: HostSet::default(),
    };
    let nodes = (1..=3).map(node).collect();
    SentinelView {
        name: "m".into(),
        has_archive: false,
        offer: SiteOffer::Master,
        own: NodeId(own),
        quorum: 2,
        nodes,
        leaders: Vec::new(),
    }
}

fn client(address: &str) -> Client {
    let client = Client::new(1, address.into(), String::new(), Millis(0));
    Client { user: Some(b"default"[..].into()), ..client }
}

/// Returns a client that ranks the nodes in the order 1, 2, 3.
fn ascending_client() -> Client {
    let ascends =
        |host: &String| (1..3).all(|id| rank(host, NodeId(id)) > rank(host, NodeId(id + 1)));
    client(&format!("{}:1", (0..).map(|host| format!("10.0.0.{host}")).find(ascends).unwrap()))
}

/// Joins the lines of RESP replies with spaces, and omits the lengths of strings.
fn words(out: &[u8]) -> String {
    let lines = std::str::from_utf8(out).unwrap().lines();
    lines.filter(|line| !line.starts_with('$')).collect::<Vec<_>>().join(" ")
}

fn run(
    state: &mut SentinelConnection,
    view: &SentinelView,
    client: &mut Client,
    line: &str,
) -> String {
    let (mut out, argv) = (Vec::new(), ArgvBuf::from_iter(line.split(' ')));
    let mut reply = Reply::new(&mut out, client.resp3);
    state.execute(view, client, &NodeStats::default(), argv.argv(), &mut reply);
    words(&out)
}

fn ask(view: &SentinelView, client: &mut Client, line: &str) -> String {
    run(&mut SentinelConnection::default(), view, client, line)
}

#[test]
fn hosts_are_spread_and_move_only_when_their_node_fails() {
    let mut counts = [0; 3];
    for host in 0..900 {
        let master = |own, available: &[u16], port| {
            let client = client(&format!("10.0.{}.{}:{port}", host / 250, host % 250));
            view(own, available).master(&client).unwrap().id.0
        };
        let first = master(1, &[1, 2, 3], 1000);
        counts[usize::from(first) - 1] += 1;
        assert_eq!(master(2, &[1, 2, 3], 2000), first, "another Sentinel and source port");
        let second = master(1, &[1, 3], 1000);
        assert!(second != 2 && (first == 2 || second == first));
    }
    assert!(counts.iter().all(|count| (250..350).contains(count)), "{counts:?}");
}

#[test]
fn readers_of_the_standby_can_fall_back_to_the_primary() {
    let (single, client) = (view(2, &[1, 2]), &mut ascending_client());
    let primary = SentinelView { has_archive: true, ..single.clone() };
    let standby = SentinelView { offer: SiteOffer::Replicas, ..primary.clone() };
    for (view, request, expected) in [
        (&single, "get-master-addr-by-name m-standby", "*-1"),
        (&primary, "get-master-addr-by-name m-standby", "*2 h1 7001"),
        (&primary, "masters", "name m-standby ip h1 port 7001"),
        (&primary, "master m-standby", "flags master"),
        (&primary, "replicas m-standby", "*0"),
        (&standby, "replicas m-standby", "flags slave"),
        (&standby, "replicas m", "*0"),
    ] {
        let reply = ask(view, client, &format!("sentinel {request}"));
        assert!(reply.contains(expected), "{request}: {reply}");
    }
    assert_eq!(ask(&standby, client, "sentinel get-master-addr-by-name m-standby"), "");
}

#[test]
fn replies_describe_the_cluster() {
    let (view, client) = (&view(2, &[1, 2]), &mut ascending_client());
    let master = format!(
        "name m ip h1 port 7001 runid {:040} flags master role-reported master config-epoch 0 \
         num-slaves 0 num-other-sentinels 2 quorum 2",
        1
    );
    assert_eq!(ask(view, client, "SENTINEL masters"), format!("*1 *20 {master}"));
    for (request, expected) in [
        ("sentinel GET-MASTER-ADDR-BY-NAME m", "*2 h1 7001"),
        ("sentinel get-master-addr-by-name other", "*-1"),
        ("sentinel master other", "-ERR No such master"),
        ("sentinel replicas m", "*0"),
        ("sentinel slaves m", "*0"),
        ("sentinel sentinels m", "*2 *10 name h1:7301 ip h1 port 7301"),
        ("sentinel sentinels m", "flags sentinel *10 name h3:7303"),
        ("sentinel ckquorum m", "+OK 2 of 3"),
        ("sentinel", "wrong number of arguments for 'sentinel'"),
        ("sentinel master", "wrong number of arguments for 'sentinel|master'"),
        ("sentinel failover m", "-ERR unsupported subcommand 'failover'"),
        ("role", "*2 sentinel *1 m"),
        ("info", "redis_mode:sentinel"),
        ("client setname a", "+OK"),
        ("client kill id 1", "-ERR unknown subcommand"),
        ("client help", "on the Sentinel port: use GETNAME"),
        ("get a", "-ERR unknown command 'get'"),
        ("publish +switch-master a", "-ERR unknown command"),
    ] {
        let reply = ask(view, client, request);
        assert!(reply.contains(expected), "{request}: {reply}");
    }
    client.resp3 = true;
    assert_eq!(ask(view, client, "sentinel master m"), format!("%10 {master}"));
    client.is_encrypted = true;
    assert_eq!(ask(view, client, "sentinel get-master-addr-by-name m"), "*2 h1 8001");
    client.user = None;
    for request in ["sentinel masters", "info", "subscribe +sdown", "nonsense"] {
        assert!(ask(view, client, request).starts_with("-NOAUTH"), "{request}");
    }
}

#[test]
fn isolated_sentinel_offers_no_master() {
    let (view, client) = (&view(1, &[]), &mut ascending_client());
    for question in ["get-master-addr-by-name", "replicas", "sentinels"] {
        assert_eq!(ask(view, client, &format!("sentinel {question} m")), "");
    }
    assert!(ask(view, client, "sentinel masters").contains("flags s_down,master"));
    assert!(ask(view, client, "sentinel master m").contains("flags s_down,master"));
    assert!(ask(view, client, "sentinel ckquorum m").starts_with("-NOQUORUM"));
}

#[test]
fn late_subscriber_learns_of_a_failed_node_but_is_not_switched() {
    let (state, client) = (&mut SentinelConnection::default(), &mut ascending_client());
    let (view, mut out) = (&view(3, &[2, 3]), Vec::new());
    state.publish_changes(view, client, &mut Reply::new(&mut out, false));
    run(state, view, client, "subscribe +sdown +switch-master");
    assert!(state.has_changes(view));
    state.publish_changes(view, client, &mut Reply::new(&mut out, false));
    assert_eq!(words(&out), "*3 message +sdown sentinel h1:7301 h1 7301 @ m h2 7002");
    assert!(!state.has_changes(view));
}

#[test]
fn subscriber_is_switched_from_its_second_choice_only_if_its_host_has_connected_there() {
    let client = &mut ascending_client();
    let switch = "*3 message +switch-master m h2 7002 h1 7001";
    for (connected, expected) in [(client.address.clone(), switch), ("10.9.9.9:1".into(), "")] {
        let (state, mut out) = (&mut SentinelConnection::default(), Vec::new());
        // The client subscribes before a restarted Sentinel has received all reports.
        state.publish_changes(&view(3, &[1, 3]), client, &mut Reply::new(&mut out, false));
        run(state, &view(3, &[1, 3]), client, "subscribe +switch-master");
        for available in [&[1, 3][..], &[1, 2, 3], &[1, 3]] {
            assert_eq!(words(&out), "");
            let mut view = view(3, available);
            view.nodes[1].hosts = HostSet::of(&connected);
            state.publish_changes(&view, client, &mut Reply::new(&mut out, false));
        }
        assert_eq!(words(&out), expected);
    }
}

#[test]
fn client_has_few_subscriptions() {
    let (state, client) = (&mut SentinelConnection::default(), &mut ascending_client());
    let mut subscribe = |name: &str| {
        run(state, &view(3, &[]), client, &format!("subscribe {}", name.repeat(3_000)))
    };
    assert!(subscribe("a").ends_with(":1"));
    assert!(subscribe("b").contains("limited to 4 KiB"));
}

#[test]
fn full_nodes_come_last_without_events() {
    let (state, client) = (&mut SentinelConnection::default(), &mut ascending_client());
    let (mut view, mut out) = (view(3, &[1, 2, 3]), Vec::new());
    run(state, &view, client, "psubscribe *");
    state.publish_changes(&view, client, &mut Reply::new(&mut out, false));
    for (full, master) in [(0, 2), (1, 3), (2, 1)] {
        view.nodes[full].is_full = true;
        assert_eq!(view.master(client).unwrap().id, NodeId(master));
        state.publish_changes(&view, client, &mut Reply::new(&mut out, false));
    }
    assert_eq!(words(&out), "");
}

#[test]
fn only_possible_users_of_a_failed_node_are_switched() {
    let (state, client) = (&mut SentinelConnection::default(), &mut ascending_client());
    run(state, &view(3, &[]), client, "subscribe +switch-master");
    run(state, &view(3, &[]), client, "psubscribe [-+]sdown");
    let down = |event| format!("*4 pmessage [-+]sdown +sdown {event}");
    let switch = |old, new| {
        let (old, new) = (format!("h{old} 700{old}"), format!("h{new} 700{new}"));
        format!("{} *3 message +switch-master m {old} {new}", down(format!("master m {old}")))
    };
    let steps: [(&[u16], String); 9] = [
        (&[1, 2, 3], String::new()),
        (&[1, 2], down("sentinel h3:7303 h3 7303 @ m h1 7001".into())),
        (&[1, 2, 3], String::new()),
        (&[2, 3], switch(1, 2)),
        (&[1, 2, 3], String::new()),
        // The client may still be on node 2, although node 1 is its master again.
        (&[1, 3], switch(2, 1)),
        (&[1], down("sentinel h3:7303 h3 7303 @ m h1 7001".into())),
        (&[], down("master m h1 7001".into())),
        (&[2, 3], "*3 message +switch-master m h1 7001 h2 7002".into()),
    ];
    for (available, expected) in steps {
        let mut out = Vec::new();
        state.publish_changes(&view(3, available), client, &mut Reply::new(&mut out, false));
        assert_eq!(words(&out), expected, "{available:?}");
    }
    assert_eq!(
        run(state, &view(3, &[]), client, "unsubscribe"),
        "*3 unsubscribe +switch-master :1"
    );
}
