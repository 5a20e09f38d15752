//! Both sides of a request to join the cluster. The request takes one short connection to the peer
//! port of any member, with the same authentication as a link.

use super::Address;
use super::first_packet::{connect, invalid_data, read_first_packet, write_packet};
use crate::actors::messages::map_store::JoinRequested;
use crate::actors::router::Router;
use crate::net::credentials::Credentials;
use quorate_base::error::Declined;
use quorate_base::ids::ClusterId;
use quorate_cluster::barrier::printable;
use quorate_cluster::challenge::ANY_NODE;
use quorate_cluster::version::VersionRange;
use quorate_config::{Config, Node};
use quorate_transport::stream::Stream;
use quorate_wire::{JoinRequest, JoinResponse, Packet};
use std::io;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The time for which a member waits for the map to change. It must answer before the timeout of
/// the handshake closes the connection.
const EDIT_WAIT: Duration = Duration::from_millis(1_500);

/// The maximum size of a response, which contains the cluster map.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// Asks the member at `address` to list `node` in the cluster map. `cluster_id` identifies the
/// cluster of the node's data, if it has any.
pub fn request_join(
    address: Address,
    config: &Config,
    node: Node,
    cluster_id: Option<ClusterId>,
    versions: VersionRange,
) -> impl Future<Output = JoinResponse> + use<> {
    let request = JoinRequest {
        version: versions.active,
        newest_version: versions.newest,
        cluster: config.cluster().to_owned(),
        cluster_id,
        settings: config.shared_settings(),
        node,
    };
    let exchange = async move {
        let mut stream = connect(&address, ANY_NODE, &Packet::Join(Box::new(request))).await?;
        match read_first_packet(&mut stream, RESPONSE_BYTES_MAX).await? {
            (Packet::Joined(response), _) => Ok(response),
            _ => Err(invalid_data("the response is invalid")),
        }
    };
    async move {
        match timeout(TIMEOUT, exchange).await {
            Ok(Ok(JoinResponse::Accepted(map))) => JoinResponse::Accepted(map),
            Ok(Ok(JoinResponse::Postponed(reason))) => JoinResponse::Postponed(one_line(&reason)),
            Ok(Ok(JoinResponse::Refused(reason))) => JoinResponse::Refused(one_line(&reason)),
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                JoinResponse::Postponed("nothing listens there".into())
            }
            // A member closes the connection of an unauthenticated node without giving a reason.
            Ok(Err(error)) => JoinResponse::Postponed(format!(
                "{error}; check that this is a peer port, and that `secret` and `tls` match"
            )),
            Err(_) => JoinResponse::Postponed(
                "the request timed out; check that this is a peer port".into(),
            ),
        }
    }
}

/// Removes the characters with which another process could forge log lines.
fn one_line(text: &str) -> String {
    const CHARS_MAX: usize = 1024;
    text.chars().filter(|char| !char.is_control()).take(CHARS_MAX).collect()
}

/// Passes an authenticated request to the MapStore, and sends its response.
///
/// # Errors
/// When the connection fails or the request is refused.
pub(super) async fn answer_join(
    mut stream: Stream,
    request: JoinRequest,
    router: &Router,
    config: &Config,
    credentials: &Credentials,
) -> io::Result<()> {
    let id = request.node.id;
    let response = match check_certificate(&stream, &request.node, router, config, credentials) {
        Err(reason) => JoinResponse::Refused(reason.0),
        Ok(()) => {
            let (sender, response) = oneshot::channel();
            router
                .map_store
                .send(JoinRequested(request, sender))
                .await
                .map_err(io::Error::other)?;
            match timeout(EDIT_WAIT, response).await {
                Ok(response) => response.map_err(io::Error::other)?,
                Err(_) => JoinResponse::Postponed(
                    "the cluster map cannot change at the moment: check `admin status`".into(),
                ),
            }
        }
    };
    write_packet(&mut stream, &Packet::Joined(response.clone())).await?;
    match response {
        JoinResponse::Refused(reason) => {
            Err(invalid_data(&format!("node {id} cannot join: {reason}")))
        }
        JoinResponse::Accepted(_) | JoinResponse::Postponed(_) => Ok(()),
    }
}

/// Checks that the certificate of a joining node proves its membership. The same authority may sign
/// the certificates of clients, so without a secret, an operator must have listed the node's host.
fn check_certificate(
    stream: &Stream,
    node: &Node,
    router: &Router,
    config: &Config,
    credentials: &Credentials,
) -> Result<(), Declined> {
    let (host, map) = (printable(&node.host), router.map());
    let mut listed = map.members.values().map(|member| &member.node).chain(config.nodes());
    if credentials.peers.is_none() {
        Ok(())
    } else if !stream.is_certified_for(&node.host) {
        Err(Declined(format!("its certificate is not for {host}")))
    } else if credentials.secret.is_none() && !listed.any(|other| other.host == node.host) {
        Err(Declined(format!(
            "the cluster has no `secret`, so host {host} must be added with `admin apply` first"
        )))
    } else {
        Ok(())
    }
}
