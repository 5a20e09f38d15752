//! The messages that actors send to each other, and the addresses that accept them.
//!
//! An actix `Addr<Bucket>` names the actor's type, so its user imports the actor. Most actors send
//! to each other in both directions, so they would all form one import cycle. An [`Address`]
//! instead names only the messages that an actor accepts. Sender and receiver both import this
//! module instead of each other.
//!
//! To add a message, define it in the receiver's submodule and list it in that `address!`. The
//! compiler then requires a `Handler`. Messages that an actor sends only to itself, or receives
//! only at startup, stay with the actor. So do all messages for the WalWriter and the Sentinel.

/// Declares the address type of an actor that handles the listed messages, and its conversion from
/// that actor's `Addr`.
macro_rules! address {
    ($(#[$doc:meta])* $name:ident: $($message:ty,)+) => {
        $(#[$doc])*
        pub type $name = super::Address<dyn Mailbox>;

        /// A mailbox that accepts all of the actor's messages.
        pub trait Mailbox: $(super::Accepts<$message> +)+ {}

        impl<T: $(super::Accepts<$message> +)+> Mailbox for T {}

        impl<A: actix::Actor> From<actix::Addr<A>> for $name
        where
            actix::Addr<A>: Mailbox,
        {
            fn from(addr: actix::Addr<A>) -> $name {
                super::Address(std::sync::Arc::new(addr))
            }
        }
    };
}

pub mod bucket;
pub mod console;
pub mod coordinator;
pub mod execute;
pub mod link;
pub mod lock_manager;
pub mod map_store;
pub mod metrics;
pub mod peer;
pub mod replica_manager;
pub mod report;
pub mod snapshot_store;
pub mod users;

use actix::prelude::SendError;
use actix::{Actor, Addr, Context, Handler, MailboxError, Message, Recipient};
use futures::future::BoxFuture;
use std::fmt::Debug;
use std::sync::Arc;

/// The address of an actor whose type is hidden behind the trait `T`. It has the methods of actix's
/// `Addr`, each at the cost of one dynamic call.
#[derive(Debug)]
pub struct Address<T: ?Sized>(Arc<T>);

/// The future reply to the message `M`.
pub type Response<M> = BoxFuture<'static, Result<<M as Message>::Result, MailboxError>>;

/// A mailbox that accepts the message `M`.
pub trait Accepts<M: Message<Result: Send> + Send>: Debug + Send + Sync {
    /// See [`Address::do_send`].
    fn do_send(&self, message: M);
    /// See [`Address::try_send`].
    fn try_send(&self, message: M) -> Result<(), SendError<M>>;
    /// See [`Address::send`].
    fn send(&self, message: M) -> Response<M>;
    /// See [`Address::recipient`].
    fn recipient(&self) -> Recipient<M>;
}

impl<T: ?Sized> Address<T> {
    /// Sends a message even if the mailbox is full. It is dropped if the actor has stopped.
    #[inline]
    pub fn do_send<M: Message<Result: Send> + Send>(&self, message: M)
    where
        T: Accepts<M>,
    {
        self.0.do_send(message);
    }

    /// Sends a message if the mailbox has room.
    ///
    /// # Errors
    /// The message, if the mailbox is full or the actor has stopped.
    pub fn try_send<M: Message<Result: Send> + Send>(&self, message: M) -> Result<(), SendError<M>>
    where
        T: Accepts<M>,
    {
        self.0.try_send(message)
    }

    /// Sends a message once the mailbox has room, and returns the actor's reply.
    pub fn send<M: Message<Result: Send> + Send>(&self, message: M) -> Response<M>
    where
        T: Accepts<M>,
    {
        self.0.send(message)
    }

    /// Returns an address for one type of message, which takes a few instructions less to call.
    pub fn recipient<M: Message<Result: Send> + Send>(&self) -> Recipient<M>
    where
        T: Accepts<M>,
    {
        self.0.recipient()
    }
}

impl<T: ?Sized> Clone for Address<T> {
    fn clone(&self) -> Address<T> {
        Address(self.0.clone())
    }
}

impl<A, M> Accepts<M> for Addr<A>
where
    A: Actor<Context = Context<A>> + Handler<M>,
    M: Message<Result: Send> + Send + 'static,
{
    fn do_send(&self, message: M) {
        Addr::do_send(self, message);
    }

    fn try_send(&self, message: M) -> Result<(), SendError<M>> {
        Addr::try_send(self, message)
    }

    fn send(&self, message: M) -> Response<M> {
        Box::pin(Addr::send(self, message))
    }

    fn recipient(&self) -> Recipient<M> {
        self.clone().into()
    }
}
