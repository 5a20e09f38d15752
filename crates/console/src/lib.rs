//! The data behind the web console.

#![forbid(unsafe_code)]

pub mod health;
