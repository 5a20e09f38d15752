//! A primary and its standby as `quorate init` writes them, and the users that they share.

use crate::harness::{Process, TIMEOUT, binary, eventually, run};
use base64::Engine;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

/// The directory of one site.
struct Site(PathBuf);

impl Site {
    fn init(&self, args: &[&str]) -> (Option<i32>, String, String) {
        run(&[&["init", "--dir", text(&self.0)], args].concat())
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.join(name)).unwrap()
    }

    /// Starts a node with only the files of its host. Its log is `ID.log` in the site's directory.
    fn start(&self, id: &str, host: &str, options: &[&str]) -> Process {
        let (config, data) = (self.0.join(format!("hosts/{host}/etc/cluster.yaml")), &self.0);
        let args = ["node", "--id", id, "--config", text(&config), "--data", text(data)];
        Process::start(&[&args[..], options].concat(), &self.0.join(format!("{id}.log")))
    }

    /// Runs the binary with the site's `env`, and returns whether it succeeds.
    fn succeeds(&self, args: &[&str]) -> bool {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#". "$0" && exec "$@""#]).arg(self.0.join("env")).arg(binary());
        shell.args(args).output().unwrap().status.success()
    }
}

#[test]
fn standby_of_init_accepts_the_applications_of_its_primary() {
    // All hosts use the same ports, so each run needs loopback addresses of its own.
    let network = format!("127.{}.{}", fastrand::u8(1..255), fastrand::u8(..));
    let [east_1, west_1, west_2, west_3] = [1, 2, 3, 4].map(|id| format!("{network}.{id}"));
    let temporary = TempDir::new().unwrap();
    let [plain, east, west] =
        ["plain", "east", "it's w@st"].map(|name| Site(temporary.path().join(name)));
    let archive = temporary.path().join("archive");
    fs::create_dir(&archive).unwrap();
    let options = ["--cluster", "shop", "--name", "db.test", "--archive", text(&archive), &east_1];
    assert_eq!([east.init(&options).0, plain.init(&[&east_1]).0], [Some(0); 2]);

    let written = east.read("cluster.yaml");
    let edit = |settings: &str| {
        for file in ["cluster.yaml", &format!("hosts/{east_1}/etc/cluster.yaml")] {
            fs::write(east.0.join(file), format!("{settings}\n{written}")).unwrap();
        }
    };
    for (primary, settings, host, problem) in [
        (&plain, "", &west_1, "no archive"),
        (&east, "", &east_1, "host of the primary"),
        (&east, "defaults: { durability: none }", &west_1, "table 0"),
        (&east, "http_token: { file: token }", &west_1, "cluster.yaml names this file"),
    ] {
        edit(settings);
        let (code, _, err) = west.init(&["--standby-of", text(&primary.0), host]);
        assert!(code == Some(2) && err.contains(problem) && !west.0.exists(), "{err}");
    }
    edit(
        "http_token: { file: token }\nsentinel_master: orders\nthreads: 1\npartitions: 1\n\
         tables:\n- { index: 2, mode: eventual, replicas: 1 }",
    );
    for dir in [east.0.clone(), east.0.join(format!("hosts/{east_1}/etc"))] {
        fs::write(dir.join("token"), "0123456789abcdef").unwrap();
    }
    fs::write(east.0.join(format!("hosts/{east_1}/etc/options")), "AWS_REGION=x\n").unwrap();
    let (code, advice, err) = west.init(&["--standby-of", text(&east.0), &west_1]);
    assert_eq!(code, Some(0), "{err}");
    assert!(advice.contains(&format!("{east_1}:7301,{west_1}:7301")), "{advice}");
    assert!(advice.contains("orders"), "{advice}");
    assert_eq!(west.read(&format!("hosts/{west_1}/etc/options")), "AWS_REGION=x\n");
    let certificate = x509_text(&west.read("certs/node-1.crt"));
    assert!(certificate.contains("db.test"));

    // The application has only the primary's files.
    let (password, ca) = (east.read("app.pass"), east.0.join("certs/ca.crt"));
    let app = |host: &str, command: &str| {
        let url =
            format!("rediss://app:{}@{host}:7001?ssl_ca_certs={}", password.trim(), text(&ca));
        let args = Vec::from_iter(["client", "-u", &url].into_iter().chain(command.split(' ')));
        run(&args).1.trim().to_owned()
    };
    let await_reply = |host: &str, command: &str, reply: &str| {
        eventually(command, 4 * TIMEOUT, || (app(host, command) == reply).then_some(()));
    };
    let _nodes = [east.start("1", &east_1, &[]), west.start("1", &west_1, &[])];
    await_reply(&east_1, "set a 1", "OK");
    await_reply(&east_1, "-n 2 set b 2", "OK");
    await_reply(&west_1, "get a", "1");
    assert!(app(&west_1, "incr a").starts_with("READONLY"));

    assert_eq!(west.init(&["--add", &west_2]).0, Some(0));
    let _joined = west.start("2", &west_2, &["--join", &format!("{west_1}:7101")]);
    await_reply(&west_2, "get a", "1");
    assert_eq!(west.init(&["--add", &west_3]).0, Some(0));
    let stray = west.start("3", &west_3, &["--join", &format!("{east_1}:7101")]);
    eventually("the other site rejects the node", TIMEOUT, || {
        east.read("1.log").contains("wrong cluster secret").then_some(())
    });
    drop(stray);

    // A URL with both sites would select whichever answers first, even if the other is only silent.
    for other in [&west_1, &west_3] {
        let (password, hosts) = (east.read("admin.pass"), format!("{east_1}:7001,{other}:7001"));
        let url = format!("rediss://admin:{}@{hosts}?ssl_ca_certs={}", password.trim(), text(&ca));
        let (code, _, err) = run(&["admin", "demote", "--yes", "--url", &url]);
        assert!(code == Some(2) && err.contains("may belong to another cluster"), "{err}");
    }
    assert!(east.succeeds(&["admin", "demote", "--yes"]));
    let (config, password) = (west.0.join("cluster.yaml"), west.0.join("admin.pass"));
    let login = ["--config", text(&config), "--user", "admin", "--password-file", text(&password)];
    let (code, _, err) = run(&[&["admin", "promote", "--yes"], &login[..]].concat());
    assert_eq!(code, Some(0), "{err}");
    assert_eq!([app(&west_1, "incr a"), app(&west_2, "-n 2 get b")], ["2", "2"]);
    assert!(west.succeeds(&["client", "acl", "users"]));
    await_reply(&east_1, "get a", "2");
}

/// Returns the bytes of a certificate as text, in which its DNS names are readable.
pub fn x509_text(pem: &str) -> String {
    let body = String::from_iter(pem.lines().filter(|line| !line.starts_with('-')));
    let der = base64::engine::general_purpose::STANDARD.decode(body).unwrap();
    String::from_utf8_lossy(&der).into_owned()
}
