//! Mutable access to the stream stored under a key.

use crate::collection::{Draft, Form};
use crate::stream::Stream;
use crate::value::Large;

/// A mutable view of a key's stream, which may not exist yet.
pub struct StreamMut<'e>(Draft<'e>);

impl<'e> StreamMut<'e> {
    /// Starts editing `draft`, which must contain a stream or be empty.
    pub(crate) fn new(draft: Draft<'e>) -> StreamMut<'e> {
        StreamMut(draft)
    }

    /// Finishes editing and returns the draft.
    pub(crate) fn end(self) -> Draft<'e> {
        self.0
    }
}

impl StreamMut<'_> {
    /// Returns the stream, if it exists.
    pub fn get(&self) -> Option<&Stream> {
        match &self.0.form {
            Form::Large(Large::Stream(stream)) => Some(stream),
            Form::Grown(large) => match &**large {
                Large::Stream(stream) => Some(stream),
                _ => None,
            },
            Form::Large(_) | Form::Packed(..) => None,
        }
    }

    /// Returns the stream for modification, if it exists, and marks the key as changed, which
    /// invalidates watches and wakes blocked clients.
    pub fn get_mut(&mut self) -> Option<&mut Stream> {
        self.0.changed = true;
        self.get_mut_untracked()
    }

    /// Returns the stream for modification without marking the key as changed. Use this for updates
    /// that must not affect `WATCH`, such as a consumer's seen time.
    pub fn get_mut_untracked(&mut self) -> Option<&mut Stream> {
        match &mut self.0.form {
            Form::Large(Large::Stream(stream)) => Some(stream),
            Form::Grown(large) => match &mut **large {
                Large::Stream(stream) => Some(stream),
                _ => None,
            },
            Form::Large(_) | Form::Packed(..) => None,
        }
    }

    /// Returns the stream for modification, creating it if necessary, and marks the key as changed.
    pub fn get_or_create(&mut self) -> &mut Stream {
        if let Form::Packed(..) = self.0.form {
            self.0.form = Form::Grown(Box::new(Large::Stream(Stream::new())));
        }
        match self.get_mut() {
            Some(stream) => stream,
            None => unreachable!("the draft of a stream holds no other type"),
        }
    }
}
