//! The memory budget for HTTP request and response bodies.
//!
//! A body can stay in memory for as long as its client is slow. All HTTP connections share one
//! limit on such bodies, above which requests are rejected. A small body, or the only one in
//! memory, is always accepted.

use super::error::HttpError;
use axum::http::StatusCode;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size in bytes up to which a body is never rejected. The number of connections bounds these.
const SMALL_BODY_BYTES: usize = 16 << 10;

/// The byte budget shared by all HTTP connections.
#[derive(Clone, Debug)]
pub(super) struct BodyBudget {
    total: Arc<AtomicUsize>,
    max: usize,
}

/// A reservation from the budget, released on drop.
#[derive(Debug)]
pub(super) struct BodyReservation {
    all: BodyBudget,
    bytes: usize,
}

impl BodyBudget {
    pub(super) fn new(max: usize) -> BodyBudget {
        BodyBudget { total: Arc::default(), max }
    }

    /// Returns an empty reservation for a new request.
    pub(super) fn begin(&self) -> BodyReservation {
        BodyReservation { all: self.clone(), bytes: 0 }
    }
}

impl BodyReservation {
    /// Charges a response body to the budget until it has been sent. Fails like `grow`.
    pub(super) fn charge(mut self, answer: Vec<u8>) -> Result<Bytes, HttpError> {
        self.grow(answer.len())?;
        Ok(Bytes::from_owner(ReservedBody { answer, _held: self }))
    }

    /// Reserves `bytes` more bytes. Fails if that exceeds the budget, unless the body is small or
    /// the only one.
    pub(super) fn grow(&mut self, bytes: usize) -> Result<(), HttpError> {
        let before = self.all.total.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
        let total = before.saturating_add(bytes);
        if total <= self.all.max || total == self.bytes || self.bytes <= SMALL_BODY_BYTES {
            return Ok(());
        }
        let text = "TRYAGAIN too much HTTP data is in flight: the request was not executed";
        Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, text))
    }
}

impl Drop for BodyReservation {
    fn drop(&mut self) {
        self.all.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

struct ReservedBody {
    answer: Vec<u8>,
    _held: BodyReservation,
}

impl AsRef<[u8]> for ReservedBody {
    fn as_ref(&self) -> &[u8] {
        &self.answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_is_released_when_response_is_sent() {
        let all = BodyBudget::new(10 << 20);
        let charge = |mib: usize| all.begin().charge(vec![0; mib << 20]);
        let answer = charge(6).expect("room");
        let part = answer.slice(2..3);
        assert!(charge(5).is_err());
        let mut request = all.begin();
        request.grow(4 << 20).expect("a rejected charge uses no budget");
        assert!(request.grow(1).is_err());
        all.begin().grow(SMALL_BODY_BYTES).expect("a small body needs no room");
        drop((answer, request));
        assert!(charge(5).is_err(), "part of the response remains");
        drop(part);
        charge(11).expect("the only body may exceed the budget");
    }
}
