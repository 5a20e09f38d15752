//! What an operator types: shortcuts, URLs, exit codes, confirmations, `init` and `doctor`.

use crate::harness::{Cluster, Process, TIMEOUT, binary, eventually, run};
use crate::sites::x509_text;
use serde_json::{Value as Json, json};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::Instant;

const SECRET: &str = "s3cret-Pa55";

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

/// Runs the binary with `--json`, and returns its exit code and its output.
#[track_caller]
fn run_json(args: &[&str]) -> (i32, Json) {
    let (code, out, err) = run(&[args, &["--json"]].concat());
    (code.unwrap(), serde_json::from_str(&out).unwrap_or_else(|_| panic!("no JSON: {out}{err}")))
}

/// Returns the paths and the contents of all files below a directory.
fn files(dir: &Path) -> Vec<(PathBuf, String)> {
    let mut paths = Vec::from_iter(fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()));
    paths.sort();
    let read = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => vec![(path.clone(), fs::read_to_string(path).unwrap())],
    };
    paths.into_iter().flat_map(read).collect()
}

#[test]
fn help_version_completions_and_manual_pages_exist() {
    for (args, expected) in [
        (&["help"][..], "Shortcuts:"),
        (&["help", "local"], "--nodes"),
        (&["--role", "local", "--help"], "--nodes"),
        (&["help", "admin", "restore"], "--drop-ttls"),
        (&["help", "status"], "--verify"),
        (&["version"], concat!("quorate ", env!("CARGO_PKG_VERSION"))),
        (&["completions", "zsh"], "transfer-leader"),
    ] {
        let (code, out, err) = run(args);
        assert!(code == Some(0) && out.contains(expected), "{args:?}: {out}{err}");
    }
    for word in ["help", "--help", "-h"] {
        let out = run(&[word]).1;
        assert!(out.starts_with("Quorate is ") && !out.contains("--nodes"), "{out}");
    }
    let dir = TempDir::new().unwrap();
    assert_eq!(run(&["man", text(dir.path())]).0, Some(0));
    let page = fs::read_to_string(dir.path().join("quorate-admin-restore.1")).unwrap();
    assert!(page.contains(r"\-\-drop\-ttls"), "{page}");
}

#[test]
fn one_url_reaches_all_nodes_and_no_error_prints_its_password() {
    let cluster = Cluster::start();
    let mut admin = cluster.connect(1);
    assert_eq!(admin.call(&format!("ACL SETUSER ann on >{SECRET} ~* +@all")), "OK");
    assert_eq!(admin.call(&format!("ACL SETUSER bob on >{SECRET} +ping +cluster|status")), "OK");
    let port = cluster.ports(2).client.to_string();
    let [ann, bob, eve] =
        ["ann", "bob", "eve"].map(|user| format!("redis://{user}:{SECRET}@127.0.0.1:{port}"));

    let status = eventually("the cluster is healthy", TIMEOUT, || {
        Some(run_json(&["status", "--url", &bob])).filter(|(code, _)| *code == 0)
    });
    assert_eq!(status.1["nodes"][2]["status"]["node"], 3);
    let mut whoami = Command::new(binary());
    whoami.args(["client", "acl", "whoami"]).env("QUORATE_URL", &ann);
    assert_eq!(whoami.output().unwrap().stdout, b"ann\n");
    assert_eq!(run(&["client", "-p", &port, "--user", "bob", "-a", SECRET, "ping"]).1, "PONG\n");

    for (args, code, kind) in [
        (&["status", "--url", &eve][..], 5, "refused"),
        (&["admin", "--url", &bob, "snapshot"], 5, "refused"),
        (&["admin", "--url", &bob, "audit"], 5, "refused"),
        (&["admin", "--url", &ann, "drain", "9"], 1, "failed"),
        (&["admin", "--url", &ann, "import", "NOPERM WRONGPASS .rdb"], 1, "failed"),
        (&["admin", "--url", &ann, "compare", &bob], 5, "refused"),
        (&["admin", "--url", &ann, "compare", "redis://127.0.0.1:1"], 4, "unreachable"),
        (&["admin", &ann, "status"], 2, "usage"),
        (&["status", "--url", &format!("http://:{SECRET}@host")], 2, "usage"),
    ] {
        let ((plain_code, out, err), (json_code, json)) = (run(args), run_json(args));
        assert_eq!((plain_code, json_code), (Some(code), code), "{args:?}: {err}");
        assert_eq!((&json["ok"], &json["error"]["kind"]), (&json!(false), &json!(kind)));
        assert!(!format!("{out}{err}{json}").contains(SECRET), "{args:?}: {err}");
    }
    for args in [&["client", "--password", SECRET, "ping"][..], &["client", "-z", SECRET], &[&ann]]
    {
        let (code, _, err) = run(args);
        assert!(code == Some(2) && !err.contains(SECRET), "{args:?}: {err}");
    }
}

#[test]
fn tools_use_the_first_host_of_a_url_that_answers() {
    let mut cluster = Cluster::start();
    let [first, second] = [1, 2].map(|id| format!("127.0.0.1:{}", cluster.ports(id).client));
    assert_eq!(cluster.connect(2).call(&format!("ACL SETUSER ann on >{SECRET} ~* +@all")), "OK");
    // Ten frozen hosts in a row would take 30 seconds if each had to time out.
    let frozen = format!("{first},").repeat(5).replace(',', ",127.0.0.1:1,");
    let url = format!("redis://ann:{SECRET}@{frozen}{frozen}{second}/3");
    let short = format!("redis://ann:{SECRET}@{first},{second}");
    cluster.pause(1);
    eventually("the other nodes serve", TIMEOUT, || {
        (run(&["client", "-u", &short, "config", "set", "timeout", "0"]).1 == "OK\n").then_some(())
    });
    let begun = Instant::now();
    assert!(run(&["client", "-u", &url, "client", "info"]).1.contains(" db=3 "));
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
    let (code, json) = run_json(&["status", "--url", &short]);
    assert!(code == 3 && json["nodes"][2]["status"]["node"] == 3, "{json}");

    cluster.kill(1);
    assert_eq!(level(&run_json(&["doctor", "--url", &short]).1, "clocks"), "ok");
    let (code, _, err) =
        run(&["bench", "--url", &short, "--requests", "10", "--clients", "1", "--threads", "1"]);
    assert_eq!(code, Some(0), "{err}");
    let wrong = short.replace(SECRET, "wrong");
    assert_eq!(run(&["status", "--url", &wrong]).0, Some(5));
    assert!(run(&["client", "-u", &wrong, "ping"]).2.contains("WRONGPASS"));
    let (code, _, err) = run(&["status", "--url", &format!("redis://{first},127.0.0.1:1")]);
    assert!(code == Some(4) && err.contains(&first) && err.contains("other addresses"), "{err}");
}

#[test]
fn destructive_command_asks_on_a_terminal_and_refuses_without_one() {
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    let (mut client, dir) = (cluster.connect(1), TempDir::new().unwrap());
    let url = format!("redis://127.0.0.1:{}", cluster.ports(1).client);
    assert_eq!(client.call("SET old 1"), "OK");
    assert_eq!(run_json(&["admin", "--url", &url, "backup", text(dir.path())]).1["keys"], 1);
    assert_eq!(client.call("SET new 1"), "OK");

    let restore = ["admin", "--url", &url, "restore", text(dir.path()), "--force"];
    let (code, _, err) = run(&restore);
    assert!(code == Some(2) && err.contains("now 2;") && err.contains("--yes"), "{err}");
    for (answer, remains) in [("y", "1"), ("yes", "0")] {
        // script(1) runs the command on a pseudo-terminal.
        let line = format!("{} {}", binary().display(), restore.join(" "));
        let typed = format!("echo {answer} | script -qc '{line}' /dev/null");
        let shown = Command::new("sh").args(["-c", &typed]).output().unwrap().stdout;
        assert!(String::from_utf8_lossy(&shown).contains("This will delete all keys"));
        assert_eq!(client.call("EXISTS new"), remains, "after {answer}");
    }
}

#[test]
fn init_writes_a_secure_cluster_that_can_grow() {
    // All hosts use the same ports, so each run needs loopback addresses of its own.
    let network = format!("127.{}.{}", fastrand::u8(1..255), fastrand::u8(..));
    let host = |id: u16| format!("{network}.{id}");
    let (temporary, hosts) = (TempDir::new().unwrap(), [1, 2, 3, 4].map(host));
    let dir = temporary.path().join("cluster");
    assert_eq!(run(&["init", "--dir", text(&dir), "--name", "bälancer", &hosts[0]]).0, Some(2));
    let init = ["init", "--dir", text(&dir), "--name", "db.test", &hosts[0], &hosts[1], &hosts[2]];
    assert_eq!(run(&init).0, Some(0));
    let written = files(&dir);
    assert_eq!(run(&init).0, Some(2));
    assert_eq!(run(&["init", "--dir", text(&dir), "--add", &hosts[2]]).0, Some(2));
    assert_eq!(files(&dir), written);
    assert_eq!(run(&["init", "--dir", text(&dir), "--add", &hosts[3]]).0, Some(0));

    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap().trim().to_owned();
    assert!(x509_text(&read("certs/node-4.crt")).contains("db.test"), "--name is inherited");
    let start = |id: usize| {
        let own = dir.join("hosts").join(&hosts[id - 1]);
        let others =
            (1..=4).filter(|other| *other != id).map(|other| format!("certs/node-{other}.key"));
        for name in others.chain(["certs/ca.key", "admin.pass", "app.pass"].map(String::from)) {
            assert!(
                files(&own).iter().all(|(_, content)| !content.contains(&read(&name))),
                "{name}"
            );
        }
        for (file, _) in files(&own.join("etc")) {
            assert_eq!(file.metadata().unwrap().permissions().mode() & 0o077, 0, "{file:?}");
        }
        let options = fs::read_to_string(own.join("etc/options")).unwrap_or_default();
        let (id, config) = (id.to_string(), own.join("etc/cluster.yaml"));
        let mut args = vec!["node", "--id", &id, "--config", text(&config), "--threads", "1"];
        args.extend(["--data", text(temporary.path())]);
        args.extend(options.trim_start_matches("OPTIONS=").split_whitespace());
        Process::start(&args, &temporary.path().join(format!("{id}.log")))
    };
    let ca = dir.join("certs/ca.crt");
    let url = |user: &str| {
        let password = read(&format!("{user}.pass"));
        format!("rediss://{user}:{password}@{}:7001?ssl_ca_certs={}", hosts[1], text(&ca))
    };
    let await_healthy = |count: usize| {
        eventually("the cluster is healthy", 4 * TIMEOUT, || {
            let (code, json) = run_json(&["status", "--url", &url("admin")]);
            (code == 0 && json["nodes"].as_array()?.len() == count).then_some(())
        })
    };
    let _nodes = [1, 2, 3].map(start);
    await_healthy(3);
    assert_eq!(run(&["client", "-u", &url("app"), "set", "a", "1"]).1, "OK\n");
    let call = |user, words: &[&str]| run(&[&["client", "-u", &url(user)], words].concat()).1;
    let library = "#!lua name=l\nredis.register_function('f', function() return 7 end)";
    assert_eq!(call("admin", &["function", "load", library]), "l\n");
    for words in [
        &["flushall"][..],
        &["function", "load", "replace", library],
        &["function", "restore", "payload", "replace"],
        &["function", "delete", "l"],
        &["function", "flush"],
        &["function", "kill"],
        &["function", "stats"],
        &["script", "flush"],
        &["script", "kill"],
    ] {
        assert!(call("app", words).starts_with("NOPERM"), "{words:?}");
    }
    let digest = call("app", &["script", "load", "return 7"]);
    for words in [["fcall", "f", "0"], ["eval", "return 7", "0"], ["evalsha", digest.trim(), "0"]] {
        assert_eq!(call("app", &words), "7\n");
    }
    for url in ["redis", "rediss"].map(|scheme| format!("{scheme}://{}:7001", hosts[0])) {
        assert_eq!(run(&["status", "--url", &url]).0, Some(5), "{url}");
    }
    let _joined = start(4);
    await_healthy(4);

    let bundle = temporary.path().join("bundle.json");
    let (_, report) = run_json(&["doctor", "--url", &url("admin"), "--bundle", text(&bundle)]);
    assert_eq!([level(&report, "peers"), level(&report, "clocks")], ["ok", "ok"], "{report}");
    assert_eq!(bundle.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let bundle = fs::read_to_string(bundle).unwrap();
    assert!(bundle.contains("\"replicas\""), "{bundle}");
    for name in ["admin.pass", "app.pass", "secret"] {
        let hash = quorate_acl::password::PasswordHash::of(read(name).as_bytes()).hex();
        assert!(!bundle.contains(&read(name)) && !bundle.contains(&hash), "{name}");
    }
}

/// Returns the level of the first finding of a check.
fn level<'a>(report: &'a Json, check: &str) -> &'a str {
    let found = report["findings"].as_array().unwrap().iter().find(|one| one["check"] == check);
    found.and_then(|one| one["level"].as_str()).unwrap_or("absent")
}

#[test]
fn doctor_warns_of_few_descriptors_a_short_certificate_and_a_readable_key() {
    let cluster = Cluster::new(1);
    // The paths are relative to the file, and not to the working directory.
    let yaml = format!("{}tls: {{ dir: certs }}\n", cluster.yaml("sick", 1));
    let file = cluster.write("sick.yaml", &yaml);
    let certs = file.with_file_name("certs");
    let examine = |descriptors: u32, days: &str, mode: u32| {
        assert_eq!(
            run(&["certs", text(&certs), "--config", text(&file), "--days", days]).0,
            Some(0)
        );
        fs::set_permissions(certs.join("node-1.key"), fs::Permissions::from_mode(mode)).unwrap();
        let line =
            format!("ulimit -n {descriptors}; exec \"$0\" doctor --json --id 1 --config \"$1\"");
        let done =
            Command::new("sh").args(["-c", &line]).arg(binary()).arg(&file).output().unwrap();
        let report: Json = serde_json::from_slice(&done.stdout).unwrap();
        let levels =
            ["open files", "certificate", "permissions"].map(|check| level(&report, check));
        (done.status.code(), levels.join(" "))
    };
    assert_eq!(examine(256, "1", 0o644), (Some(3), "warning warning warning".into()));
    assert_eq!(examine(2048, "90", 0o640).1, "ok ok ok");
    for (path, unsafe_mode) in [(certs.join("ca.key"), 0o644), (file.clone(), 0o666)] {
        fs::set_permissions(&path, fs::Permissions::from_mode(unsafe_mode)).unwrap();
        assert_eq!(examine(2048, "90", 0o600).1, "ok ok warning", "{path:?}");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    }
}

#[test]
fn doctor_fails_for_a_wrong_password_and_for_a_stopped_cluster() {
    let mut cluster = Cluster::new(1);
    let file = cluster.write("cluster.yaml", &cluster.yaml(cluster.name(), 1));
    let wrong = cluster.write("wrong.pass", "wrong");
    let examine = |options: &[&str]| {
        let (code, report) = run_json(&[&["doctor", "--config", text(&file)], options].concat());
        (code, level(&report, "cluster").to_owned())
    };
    assert_eq!(examine(&[]), (0, "skipped".into()), "before the first start");
    cluster.start_all();
    assert_eq!(cluster.connect(1).call(&format!("ACL SETUSER ann on >{SECRET} +@all")), "OK");
    assert_eq!(examine(&["--user", "ann", "--password-file", text(&wrong)]), (5, "error".into()));
    cluster.kill(1);
    assert_eq!(examine(&[]), (3, "warning".into()));
}

#[test]
fn fixture_stops_and_deletes_its_data_when_its_input_closes() {
    let mut command = Command::new(binary());
    command.args(["local", "--fixture"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let (input, output) = (child.stdin.take(), child.stdout.take().unwrap());
    let mut process = Process::adopt(child);
    let line = BufReader::new(output).lines().next().unwrap().unwrap();
    let ready: Json = serde_json::from_str(&line).unwrap();
    assert_eq!(
        run(&["client", "-u", ready["urls"][2].as_str().unwrap(), "set", "a", "1"]).1,
        "OK\n"
    );
    let data = Path::new(ready["data"].as_str().unwrap());
    assert!(data.is_dir());
    drop(input);
    assert!(process.wait().success() && !data.exists());
}

/// Runs the binary with one more environment variable, and returns its exit code and its output.
fn run_with(variable: (&str, &str), args: &[&str]) -> (Option<i32>, String) {
    let done = Command::new(binary()).args(args).env(variable.0, variable.1).output().unwrap();
    (done.status.code(), String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into())
}

#[test]
fn environment_of_another_cluster_does_not_redirect_a_file() {
    let (mut running, other) = (Cluster::new(1), Cluster::new(1));
    running.start_all();
    let url = format!("redis://127.0.0.1:{}", running.ports(1).client);
    let file = other.write("other.yaml", &other.yaml(running.name(), 1));
    let renamed = other.write("renamed.yaml", &running.yaml("staging", 1));
    for (file, problem) in [(&file, "lists no member"), (&renamed, "is for cluster 'staging'")] {
        let (code, output) = run_with(("QUORATE_URL", &url), &["admin", "apply", text(file), "-y"]);
        assert!(code == Some(2) && output.contains(problem), "{output}");
    }
    let (_, output) = run_with(("QUORATE_URL", &url), &["doctor", "--config", text(&file)]);
    assert!(output.contains("no node is running"), "{output}");
}

#[test]
fn frozen_tls_server_is_unreachable_and_has_refused_nothing() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("rediss://{}", listener.local_addr().unwrap());
    assert_eq!(run_json(&["status", "--url", &url]).1["error"]["kind"], "unreachable");
}

/// As through a tunnel, the advertised address of node 1 leads to a cluster of the same name.
#[test]
fn url_does_not_follow_an_advertised_address_into_another_cluster() {
    let (mut wanted, mut other) = (Cluster::new(3), Cluster::new(3));
    let (own, foreign) = (wanted.ports(1).client, other.ports(1).client);
    let advertised = format!("client: {own}, advertise: {{ client: {foreign} }},");
    let yaml = wanted.yaml("twin", 1).replace(&format!("client: {own},"), &advertised);
    wanted.write("cluster.yaml", &yaml);
    other.write("cluster.yaml", &other.yaml("twin", 1));
    other.start_all();

    // Until its cluster has formed, node 2 has no id by which to recognise the other members.
    wanted.spawn(2);
    let url = format!("redis://127.0.0.1:{}", wanted.ports(2).client);
    eventually("node 2 listens", TIMEOUT, || wanted.status(2));
    let (code, json) = run_json(&["admin", "--url", &url, "audit"]);
    assert!(code != 0 && json.to_string().contains("has not joined"), "{json}");

    // Nor can node 1 recognise itself at its advertised address, so the tool keeps to the URL.
    wanted.kill(2);
    wanted.spawn(1);
    eventually("node 1 listens", TIMEOUT, || wanted.status(1));
    let (code, json) = run_json(&["status", "--url", &format!("redis://127.0.0.1:{own}")]);
    assert!(code != 0 && json["nodes"][0]["status"]["formed"] == false, "{json}");

    wanted.kill(1);
    wanted.start_all();
    for (seed, count) in [(1, 3), (2, 2)] {
        let url = format!("redis://127.0.0.1:{}", wanted.ports(seed).client);
        eventually("only the wanted nodes report", TIMEOUT, || {
            let (_, json) = run_json(&["status", "--url", &url]);
            let nodes = json["nodes"].as_array()?.iter();
            let ids = Vec::from_iter(nodes.filter_map(|one| one["status"]["cluster_id"].as_str()));
            (ids.len() == count && ids.iter().all(|id| *id == ids[0])).then_some(())
        });
    }
}

/// Runs a restore until it has found its cluster and waits for `yes`. The returned function types
/// that answer, and returns the exit code and the output.
fn begin_restore(url: &str, backup: &Path) -> impl FnOnce() -> (Option<i32>, String) + use<> {
    let (program, backup) = (binary().display().to_string(), text(backup));
    let line = format!("{program} admin --url {url} restore {backup} --force --timeout 2s");
    let mut command = Command::new("script");
    command.args(["-qec", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let (mut input, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
    let (mut restore, mut lines) = (Process::adopt(child), BufReader::new(output).lines());
    assert!(lines.any(|line| line.unwrap().contains("Type yes")));
    move || {
        input.write_all(b"yes\n").unwrap();
        let shown = String::from_iter(lines.map(Result::unwrap));
        (restore.wait().code(), shown)
    }
}

#[test]
fn losing_all_nodes_during_a_command_exits_as_unreachable() {
    let (mut cluster, dir) = (Cluster::new(1), TempDir::new().unwrap());
    cluster.start_all();
    let url = format!("redis://127.0.0.1:{}", cluster.ports(1).client);
    assert_eq!(run_json(&["admin", "--url", &url, "backup", text(dir.path())]).0, 0);
    let finish_restore = begin_restore(&url, dir.path());
    cluster.kill(1);
    let (code, shown) = finish_restore();
    assert_eq!(code, Some(4), "{shown}");
}

/// The restore has found its cluster, and waits for `yes`. Then another cluster takes the address.
#[test]
fn url_does_not_reach_a_cluster_that_takes_over_its_address() {
    let (mut cluster, dir) = (Cluster::new(1), TempDir::new().unwrap());
    cluster.start_all();
    let url = format!("redis://127.0.0.1:{}", cluster.ports(1).client);
    assert_eq!(run_json(&["admin", "--url", &url, "backup", text(dir.path())]).0, 0);
    let finish_restore = begin_restore(&url, dir.path());

    cluster.kill(1);
    fs::remove_dir_all(cluster.data(1)).unwrap();
    cluster.start_all();
    assert_eq!(cluster.connect(1).call("SET foreign 1"), "OK");
    let (code, shown) = finish_restore();
    assert!(code == Some(1) && shown.contains("not a member"), "{shown}");
    assert_eq!(cluster.connect(1).call("EXISTS foreign"), "1");
}

#[test]
fn credentials_in_a_location_are_rejected_without_being_repeated() {
    let cluster = Cluster::new(1);
    for url in [
        format!("s3://key:a/{SECRET}@bucket/path"),
        format!("s3://key:{SECRET}/bucket"),
        format!("az://container/path?sig={SECRET}"),
        format!("https://host/path#{SECRET}"),
        format!("s3:/key:{SECRET}@bucket"),
        format!("account.example/container?sig={SECRET}"),
    ] {
        let yaml = format!("{}archive: {{ url: '{url}' }}\n", cluster.yaml("leaky", 1));
        let file = cluster.write("leaky.yaml", &yaml);
        for args in [
            &["node", "--id", "1", "--config", text(&file)][..],
            &["doctor", "--config", text(&file)],
            &["admin", "history", &url],
        ] {
            let (code, out, err) = run(args);
            let output = out + &err;
            assert!(code != Some(0) && output.contains("without a login"), "{args:?}: {output}");
            assert!(!output.contains(SECRET), "{args:?}: {output}");
        }
    }
}

#[test]
fn credentials_in_an_endpoint_reach_neither_the_log_nor_the_bundle() {
    let endpoint = format!("127.0.0.1:1?sig={SECRET}");
    let mut history = Command::new(binary());
    history.args(["admin", "history", "az://container"]).env("AZURE_STORAGE_ENDPOINT", endpoint);
    let err = history.env("AZURE_STORAGE_ACCOUNT_NAME", "account").output().unwrap().stderr;
    let err = String::from_utf8_lossy(&err);
    assert!(err.contains("$AZURE_STORAGE_ENDPOINT") && !err.contains(SECRET), "{err}");

    for variable in ["AWS_ENDPOINT", "AWS_PROXY_URL"] {
        let (mut cluster, dir) = (Cluster::new(1), TempDir::new().unwrap());
        let yaml = cluster.yaml(cluster.name(), 1) + "archive: { url: 's3://bucket' }\n";
        cluster.write("cluster.yaml", &yaml);
        cluster.spawn_customised(1, |node| {
            node.envs([
                ("AWS_ENDPOINT", "http://127.0.0.1:1"),
                ("AWS_ALLOW_HTTP", "true"),
                ("AWS_SKIP_SIGNATURE", "true"),
                ("QUORATE_LOG_LEVEL", "debug"),
                (variable, &format!("http://ann:{SECRET}@127.0.0.1:1")),
            ]);
        });
        cluster.wait_log(1, &["Error performing"]);
        let (url, bundle) =
            (format!("redis://127.0.0.1:{}", cluster.ports(1).client), dir.path().join("bundle"));
        let report = run_json(&["doctor", "--url", &url, "--bundle", text(&bundle)]).1;
        let bundle = fs::read_to_string(bundle).unwrap();
        assert!(bundle.contains("Error performing"), "{bundle}");
        for output in [bundle, report.to_string(), cluster.log(1)] {
            assert!(!output.contains(SECRET), "{output}");
        }
    }
}
