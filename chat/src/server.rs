//! Runs a chat server until the process receives a stop signal.

use crate::http::{ChatHttpState, ChatRequester, ClientInput, router};
use crate::protocol::ChatError;
use crate::service::ChatServer;
use crate::settings::Settings;
use crate::socket::handle_socket;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::io::{self, Write};
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::sleep;
use tokio_io_timeout::TimeoutStream;

/// The capacity of the queue from the HTTP handlers to the dispatch task.
const ARRIVALS_MAX: usize = 4_096;

/// The timeout for receiving the headers of each request, including the idle time between requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a write may stay blocked because the client is not reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay after a failed accept, for example when descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The response to connections over the limit.
const TOO_MANY_CONNECTIONS: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

/// Binds the listener for clients.
///
/// # Errors
/// Fails if the address is invalid or in use.
pub fn listen(address: &str) -> Result<std::net::TcpListener, String> {
    let listener = std::net::TcpListener::bind(address);
    listener.map_err(|error| format!("cannot listen on {address}: {error}"))
}

/// Serves until SIGINT or SIGTERM. Calls `ready` with the server's URL once it accepts clients.
///
/// # Errors
/// Fails if the advertised URL or the address of a node is invalid.
pub fn serve(
    listener: std::net::TcpListener,
    settings: &Settings,
    // A generic parameter would compile the whole server again for each caller.
    ready: &dyn Fn(&str),
) -> Result<(), String> {
    actix_rt::System::new().block_on(async {
        let listen =
            |kind| signal(kind).map_err(|error| format!("cannot install signal handlers: {error}"));
        let (mut interrupt, mut terminate) =
            (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
        let cannot = |error: io::Error| format!("cannot listen: {error}");
        listener.set_nonblocking(true).map_err(cannot)?;
        let listener = TcpListener::from_std(listener).map_err(cannot)?;
        let own = listener.local_addr().map_err(cannot)?;
        let address = match &settings.advertise {
            None => format!("http://{own}"),
            Some(address) if address.starts_with("http://") || address.starts_with("https://") => {
                address.trim_end_matches('/').to_owned()
            }
            Some(address) => {
                return Err(format!("invalid server address {address}: expected http://HOST:PORT"));
            }
        };
        let (origins_sender, origins) = watch::channel(Arc::default());
        let site = ChatServer::start(settings, address.clone(), origins_sender)?;
        let (arrivals, arrived) = mpsc::channel(ARRIVALS_MAX);
        actix_rt::spawn(receive(site, arrived));
        let permits = Arc::new(Semaphore::new(settings.connections));
        actix_rt::spawn(accept(listener, router(ChatHttpState { arrivals, origins }), permits));
        ready(&address);
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        Ok(())
    })
}

async fn receive(site: Rc<ChatServer>, mut arrivals: mpsc::Receiver<ClientInput>) {
    let mut last = 0;
    while let Some(arrival) = arrivals.recv().await {
        let site = site.clone();
        match arrival {
            ClientInput::Socket(from, socket) => {
                last += 1;
                actix_rt::spawn(handle_socket(site, *socket, (last, from)));
            }
            ClientInput::Call(ChatRequester { token, from }, call, reply) => {
                drop(actix_rt::spawn(async move {
                    let outcome = async {
                        if call.is_login() {
                            return site
                                .authenticate(call, from, false)
                                .await
                                .map(|(answer, _)| answer);
                        }
                        let log_in = || ChatError::unauthorized("log in: POST /api/sessions");
                        let session = site.session(&token.ok_or_else(log_in)?).await?;
                        site.call(&session, (None, from), call).await
                    };
                    // The client may have disconnected.
                    let _ = reply.send(outcome.await);
                }))
            }
        }
    }
}

async fn accept(listener: TcpListener, router: axum::Router, permits: Arc<Semaphore>) {
    loop {
        let (stream, from) = match listener.accept().await {
            Ok((stream, from)) => (stream, from.ip()),
            Err(error) => {
                log::warn!(target: "chat", "cannot accept a connection: {error}");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        match permits.clone().try_acquire_owned() {
            Ok(permit) => {
                drop(actix_rt::spawn(handle_connection((stream, from), router.clone(), permit)))
            }
            Err(_) => reject(stream),
        }
    }
}

/// Rejects a connection over the limit, with a best-effort 503 response.
fn reject(stream: TcpStream) {
    if let Ok(mut stream) = stream.into_std() {
        let _ = stream.write(TOO_MANY_CONNECTIONS);
    }
}

/// Returns the client address that a local proxy appended to `X-Forwarded-For`. The header is
/// trusted only on connections from loopback.
fn forwarded_address(from: IpAddr, headers: &hyper::HeaderMap) -> Option<IpAddr> {
    let named = headers.get_all("x-forwarded-for").iter().next_back()?.to_str().ok()?;
    let last = named.rsplit(',').next()?.trim().parse().ok();
    last.filter(|_| from.is_loopback())
}

async fn handle_connection(
    (stream, from): (TcpStream, IpAddr),
    router: axum::Router,
    permit: OwnedSemaphorePermit,
) {
    // Messages are short and latency-sensitive, so disable Nagle's algorithm.
    let _ = stream.set_nodelay(true);
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(WRITE_TIMEOUT));
    let stream = CountedStream { stream: Box::pin(stream), _permit: permit };
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        let from = forwarded_address(from, request.headers()).unwrap_or(from);
        request.extensions_mut().insert(from);
        router.call(request)
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(16 << 10)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    if let Err(error) = served.await {
        log::debug!(target: "chat", "connection closed: {error}");
    }
}

/// A client's TCP stream, with a permit that counts it towards the connection limit until it is
/// dropped, even after a WebSocket upgrade.
struct CountedStream {
    stream: Pin<Box<TimeoutStream<TcpStream>>>,
    _permit: OwnedSemaphorePermit,
}

impl AsyncRead for CountedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_read(context, buffer)
    }
}

impl AsyncWrite for CountedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(context)
    }
}
