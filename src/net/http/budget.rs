//! The memory budget for HTTP request and response bodies.
//!
//! Each Redis protocol connection has its own limit. HTTP connections are few, so they all share
//! one.

use super::response::HttpError;
use axum::http::StatusCode;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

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

    /// Charges a response body to the budget until it has been sent. Fails if the budget is
    /// exhausted.
    pub(super) fn charge(&self, answer: Vec<u8>) -> Result<Bytes, HttpError> {
        let mut held = self.begin();
        held.grow(answer.len())?;
        Ok(Bytes::from_owner(ReservedBody { answer, _held: held }))
    }
}

impl BodyReservation {
    /// Reserves `bytes` more bytes. Fails if that exceeds the budget.
    pub(super) fn grow(&mut self, bytes: usize) -> Result<(), HttpError> {
        let before = self.all.total.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
        if before.saturating_add(bytes) <= self.all.max {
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
        let all = BodyBudget::new(10);
        let answer = all.charge(vec![0; 6]).expect("room");
        let part = answer.slice(2..3);
        assert!(all.charge(vec![0; 5]).is_err());
        let mut request = all.begin();
        request.grow(4).expect("a rejected charge uses no budget");
        assert!(request.grow(1).is_err());
        drop((answer, request));
        assert!(all.charge(vec![0; 5]).is_err(), "part of the response remains");
        drop(part);
        all.charge(vec![0; 10]).expect("the whole budget is free");
    }
}
