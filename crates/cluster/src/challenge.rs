//! Mutual authentication: two nodes prove that they know the cluster's secret before either
//! identifies itself.
//!
//! ```text
//! dialler  -> listener   MAGIC, nonce D
//! listener -> dialler    nonce L
//! dialler  -> listener   HMAC(secret, 0 | listener's id | D | L)
//! listener -> dialler    HMAC(secret, 1 | listener's id | D | L)
//! ```
//!
//! This is ISO/IEC 9798-4 with HMAC-SHA-256. The dialler sends its proof first, so an attacker that
//! dials receives only random bytes and cannot guess the secret offline. The nonces prevent replay,
//! the first byte prevents reflection, and the id prevents forwarding a proof to another node.
//!
//! A joining node does not know the listener's id, and uses [`ANY_NODE`], which every node accepts.
//!
//! Later traffic is not protected against an attacker on the network path. That requires TLS.

use aws_lc_rs::hmac;
use quorate_base::error::InvalidMessage;
use quorate_base::ids::NodeId;

/// The first bytes of a challenge. Read as a frame header, they exceed the size limit of a
/// handshake, so a node without a secret rejects them immediately.
const MAGIC: [u8; 8] = *b"\xffSECRET1";

/// The listener's id in the proofs of a node that dials an address to join the cluster.
pub const ANY_NODE: NodeId = NodeId(0);

/// The size of a nonce or a proof, in bytes.
const NONCE_BYTES: usize = 32;

/// The key with which nodes authenticate each other, derived from the shared secret and the
/// cluster's name.
#[derive(Clone, Debug)]
pub struct ClusterSecret(hmac::Key);

impl ClusterSecret {
    /// Derives the key of the named cluster from its secret.
    pub fn new(cluster: &str, secret: &[u8]) -> ClusterSecret {
        ClusterSecret(hmac::Key::new(hmac::HMAC_SHA256, secret)).bound_to(cluster.as_bytes())
    }

    /// Derives a key whose proofs are valid only if both sides use the same `context`, such as the
    /// cluster's name or a TLS channel binding.
    pub fn bound_to(&self, context: &[u8]) -> ClusterSecret {
        let bound = hmac::sign(&self.0, context);
        ClusterSecret(hmac::Key::new(hmac::HMAC_SHA256, bound.as_ref()))
    }
}

/// A node's role on a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChallengeSide {
    /// The node opened the connection.
    Dialler,
    /// The node accepted the connection.
    Listener,
}

/// One side's state in an authentication exchange.
#[derive(Debug)]
pub struct Challenge<'a> {
    secret: &'a ClusterSecret,
    side: ChallengeSide,
    listener: NodeId,
    own: [u8; NONCE_BYTES],
    /// The nonces of the dialler and of the listener, once both are known.
    nonces: Option<[[u8; NONCE_BYTES]; 2]>,
    is_authenticated: bool,
}

impl Challenge<'_> {
    /// Starts an exchange with the nonce `own`, which must be unpredictable. Also returns the first
    /// bytes to send.
    pub fn begin(
        secret: &ClusterSecret,
        side: ChallengeSide,
        listener: NodeId,
        own: [u8; NONCE_BYTES],
    ) -> (Challenge<'_>, Vec<u8>) {
        let first =
            if side == ChallengeSide::Dialler { [&MAGIC[..], &own].concat() } else { Vec::new() };
        (Challenge { secret, side, listener, own, nonces: None, is_authenticated: false }, first)
    }

    /// Returns the number of bytes to read next, or `None` once the other side is authenticated.
    pub fn bytes_needed(&self) -> Option<usize> {
        let is_first = self.side == ChallengeSide::Listener && self.nonces.is_none();
        (!self.is_authenticated).then_some(NONCE_BYTES + if is_first { MAGIC.len() } else { 0 })
    }

    /// Processes the bytes requested by [`Challenge::bytes_needed`], and returns the bytes to send.
    ///
    /// # Errors
    /// Returns a message for the local log if authentication fails. The caller must close the
    /// stream without a response.
    pub fn receive(&mut self, received: &[u8]) -> Result<Vec<u8>, InvalidMessage> {
        use ChallengeSide::{Dialler, Listener};
        const NO_CHALLENGE: &str = "the peer sent no challenge: check that `secret` is set on it";
        let nonce = |bytes: &[u8]| bytes.try_into().map_err(|_| NO_CHALLENGE);
        match (self.side, self.nonces) {
            (Listener, None) => {
                self.nonces =
                    Some([nonce(received.strip_prefix(&MAGIC).ok_or(NO_CHALLENGE)?)?, self.own]);
                Ok(self.own.to_vec())
            }
            (Dialler, None) => {
                self.nonces = Some([self.own, nonce(received)?]);
                Ok(self.proof())
            }
            (Listener, Some(_)) => {
                if self.verify(Dialler, received).is_err() {
                    self.listener = ANY_NODE;
                    self.verify(Dialler, received)?;
                }
                Ok(self.proof())
            }
            (Dialler, Some(_)) => self.verify(Listener, received).map(|()| Vec::new()),
        }
    }

    fn proof(&self) -> Vec<u8> {
        hmac::sign(&self.secret.0, &self.signed_by(self.side)).as_ref().to_vec()
    }

    /// Verifies a proof in constant time.
    fn verify(&mut self, side: ChallengeSide, proof: &[u8]) -> Result<(), InvalidMessage> {
        self.is_authenticated = hmac::verify(&self.secret.0, &self.signed_by(side), proof).is_ok();
        let wrong = || "authentication failed: wrong cluster secret".into();
        self.is_authenticated.then_some(()).ok_or_else(wrong)
    }

    fn signed_by(&self, side: ChallengeSide) -> Vec<u8> {
        [
            &[side as u8][..],
            &self.listener.0.to_le_bytes(),
            self.nonces.unwrap_or_default().as_flattened(),
        ]
        .concat()
    }
}

#[cfg(test)]
mod tests {
    use super::ChallengeSide::{Dialler, Listener};
    use super::*;

    /// Returns a dialler and the two messages that it sends to node `to`, whose nonce is all twos.
    fn dialled(secret: &ClusterSecret, to: u16) -> (Challenge<'_>, [Vec<u8>; 2]) {
        let (mut dialler, first) = Challenge::begin(secret, Dialler, NodeId(to), [1; 32]);
        let proof = dialler.receive(&[2; 32]).unwrap();
        (dialler, [first, proof])
    }

    #[test]
    fn proof_is_bound_to_secret_node_nonce_and_direction() {
        let secret = ClusterSecret::new("c", b"right");
        let listen = |nonce, [first, proof]: &[Vec<u8>; 2]| {
            let (mut listener, message) =
                Challenge::begin(&secret, Listener, NodeId(2), [nonce; 32]);
            assert_eq!((message, listener.receive(first)), (vec![], Ok(vec![nonce; 32])));
            let answer = listener.receive(proof);
            assert_eq!(listener.bytes_needed().is_none(), answer.is_ok());
            answer
        };
        let (mut dialler, message) = dialled(&secret, 2);
        assert!(listen(3, &message).is_err(), "replayed");
        assert!(listen(2, &dialled(&secret, 3).1).is_err(), "relayed");
        assert!(listen(2, &dialled(&ClusterSecret::new("c", b"wrong"), 2).1).is_err());
        assert!(listen(2, &dialled(&ClusterSecret::new("other", b"right"), 2).1).is_err());
        assert!(dialler.receive(&message[1]).is_err(), "reflected");
        dialler.receive(&listen(2, &message).unwrap()).unwrap();
        assert_eq!(dialler.bytes_needed(), None);
    }
}
