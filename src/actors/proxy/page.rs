//! A proxy's HTTP port: `/healthz`, `/readyz` and `/metrics`.

use super::{POLL, Proxy};
use crate::net::listen::Acceptor;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use quorate_config::host_and_port;
use quorate_proxy::directory::NodeFitness;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

/// The most open connections, and the longest life of one.
const CONNECTIONS_MAX: usize = 16;
const CONNECTION_TIME: Duration = Duration::from_secs(10);

pub(super) async fn serve(mut acceptor: Acceptor, proxy: Rc<Proxy>) {
    let open = Rc::new(());
    loop {
        match acceptor.accept().await {
            Ok(Some((socket, _))) if Rc::strong_count(&open) <= CONNECTIONS_MAX => {
                let (proxy, open) = (proxy.clone(), open.clone());
                let service = service_fn(move |request| {
                    std::future::ready(Ok::<_, Infallible>(respond(request.uri().path(), &proxy)))
                });
                spawn_local(async move {
                    let served = http1::Builder::new()
                        .keep_alive(false)
                        .serve_connection(TokioIo::new(socket), service);
                    // A client that fails gets no response.
                    let _ = timeout(CONNECTION_TIME, served).await;
                    drop(open);
                });
            }
            Ok(_) => {}
            Err(_) => sleep(POLL).await,
        }
    }
}

fn respond(path: &str, proxy: &Proxy) -> Response<String> {
    let (status, body) = match path {
        "/healthz" => (StatusCode::OK, "ok\n".into()),
        "/readyz" if proxy.directory.borrow().is_serving() => (StatusCode::OK, "ready\n".into()),
        "/readyz" => (StatusCode::SERVICE_UNAVAILABLE, "no node serves\n".into()),
        "/metrics" => (StatusCode::OK, metrics(proxy)),
        _ => (StatusCode::NOT_FOUND, "the pages are /healthz, /readyz and /metrics\n".into()),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(
        "content-type",
        hyper::header::HeaderValue::from_static("text/plain; version=0.0.4"),
    );
    response
}

/// Returns the metrics in Prometheus's text format.
fn metrics(proxy: &Proxy) -> String {
    let (counts, mut page) = (*proxy.counts.borrow(), String::new());
    let describe = |name: &str, help: &str| {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        format!("# HELP quorate_proxy_{name} {help}\n# TYPE quorate_proxy_{name} {kind}\n")
    };
    for (name, value, help) in [
        ("clients", proxy.clients.get() as u64, "Connected clients."),
        ("buffer_bytes", proxy.memory.borrow().total as u64, "Memory of the clients' buffers."),
        ("requests_total", counts.requests, "Requests that nodes have answered."),
        (
            "failovers_total",
            counts.failovers,
            "Connections to nodes that were lost or have failed.",
        ),
        ("recovered_writes_total", counts.recovered, "Writes whose replies came from receipts."),
        (
            "abandoned_clients_total",
            counts.abandoned,
            "Clients disconnected because no node could continue.",
        ),
    ] {
        page += &format!("{}quorate_proxy_{name} {value}\n", describe(name, help));
    }
    page += &describe("node_serving", "Whether a node responds and takes clients.");
    for ((host, port), condition) in proxy.directory.borrow().nodes() {
        let (address, value) =
            (host_and_port(host, *port), u8::from(condition == NodeFitness::Serving));
        page += &format!("quorate_proxy_node_serving{{address={address:?}}} {value}\n");
    }
    page
}
