//! Tickets, which let the web console keep a login over a reload without storing a password.
//!
//! A ticket has the form `EXPIRY.TAG.USER`. The tag is an HMAC (RFC 2104) of the expiry. Each user
//! has its own key, which the node forgets when the user changes or the process ends. Switching a
//! user off and on again therefore does not revive its tickets.

use crate::hex;
use crate::password::PasswordHash;
use aws_lc_rs::hmac;

/// The lifetime of a ticket in ms.
const LIFETIME_MS: u64 = 12 * 3_600_000;

/// The key with which one process signs one user's tickets.
#[derive(Debug)]
pub struct TicketKey(hmac::Key);

impl TicketKey {
    /// Creates a key from random bytes.
    pub fn new(secret: &[u8; 32]) -> TicketKey {
        TicketKey(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// Returns a ticket for `user`, which is valid while `credentials` stay the same. `now` is the
    /// monotonic time in ms.
    pub fn issue(&self, user: &[u8], credentials: &[u8], now: u64) -> Vec<u8> {
        self.sign(user, credentials, now + LIFETIME_MS)
    }

    /// Returns whether a ticket is genuine and current, given the current `credentials`.
    pub fn accepts(&self, ticket: &[u8], credentials: &[u8], now: u64) -> bool {
        let expiry = ticket.split(|byte| *byte == b'.').next().unwrap_or_default();
        let expiry = str::from_utf8(expiry).ok().and_then(|digits| digits.parse().ok());
        // Hashes are compared in constant time.
        expiry.filter(|expiry| now < *expiry).is_some_and(|expiry| {
            let genuine = self.sign(user_of(ticket), credentials, expiry);
            PasswordHash::of(&genuine) == PasswordHash::of(ticket)
        })
    }

    fn sign(&self, user: &[u8], credentials: &[u8], expiry: u64) -> Vec<u8> {
        let tag = hmac::sign(&self.0, &[&expiry.to_le_bytes(), credentials].concat());
        [format!("{expiry}.{}.", hex(tag.as_ref())).as_bytes(), user].concat()
    }
}

/// Returns the user that a ticket claims to be for.
pub fn user_of(ticket: &[u8]) -> &[u8] {
    ticket.splitn(3, |byte| *byte == b'.').nth(2).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticket_needs_its_key_its_credentials_and_its_expiry() {
        let key = TicketKey::new(&[1; 32]);
        let ticket = key.issue(b"a.b", b"user a.b on", 0);
        assert_eq!(user_of(&ticket), b"a.b");
        assert!(key.accepts(&ticket, b"user a.b on", LIFETIME_MS - 1));
        assert!(!key.accepts(&ticket, b"user a.b on", LIFETIME_MS));
        assert!(!key.accepts(&ticket, b"user a.b off", 0));
        assert!(!key.accepts(&[b"9", &ticket[..]].concat(), b"user a.b on", 0));
        assert!(!TicketKey::new(&[2; 32]).accepts(&ticket, b"user a.b on", 0));
    }
}
