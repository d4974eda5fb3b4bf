//! The requests and responses of the Lua functions. Only this module knows their names, encodings and error codes.
//!
//! A request's fields are its function's arguments. To add one, add a field here, before any list, and `name:TYPE` at the same
//! position after `functions.NAME` in `lua/`. Unit tests that make the call check the names and their order, but not the types.
//!
//! Each build calls only its own library, so arguments and responses can change freely, unless a function stores them or forwards
//! them to another node.

mod arguments;
mod bulk;
mod catalog;
mod clients;
mod delay;
mod errors;
mod lease;
mod notification;
mod outages;
mod publish;
mod queue;
mod seek;
mod settle;
mod streams;
mod unread;
mod values;
mod verify;

use redis::{Cmd, cmd};

use super::{codec::Part, connection::Request, keys, library};
use crate::broker::common::outages::Knowledge;

pub use self::{
    arguments::Argument,
    bulk::*,
    catalog::*,
    clients::*,
    delay::*,
    errors::CallError,
    lease::*,
    notification::*,
    publish::*,
    queue::*,
    seek::*,
    settle::*,
    streams::*,
    unread::*,
    values::{Response, Values},
    verify::*,
};

/// The largest integer that Lua represents exactly. As a time, it means never.
pub const NEVER: u64 = (1 << 53) - 1;

/// A request that the executor can run.
pub trait Call {
    type Response: Response;
    /// [`Awaited`], [`AwaitedOnDelivery`] or [`NotAwaited`].
    type Replicas;

    fn on_lost_response(&self) -> Recovery;

    fn encode(self, context: &Context) -> Request;
}

/// The call must reach the replicas before its result is reported. Only a `Writer` can run it.
pub enum Awaited {}

/// The call leases messages, which a consumer gets only through `UnconfirmedLeases::confirm`. That waits for the replicas, so the next
/// lease call does not have to.
pub enum AwaitedOnDelivery {}

/// The call only reads, or a failover may lose it.
pub enum NotAwaited {}

/// The calls that can run without a `Writer`.
#[diagnostic::on_unimplemented(message = "this call must reach the replicas; run it with the `Writer` of `Executor::durably`")]
pub trait NeedsNoWriter {}

impl NeedsNoWriter for AwaitedOnDelivery {}
impl NeedsNoWriter for NotAwaited {}

/// What the executor does if a call was sent and no response arrived.
#[derive(Clone, Copy)]
pub enum Recovery {
    /// Returns an error, although the call may have taken effect.
    Fail,
    /// Sends the call again, because running it twice does no harm.
    Retry,
    /// Calls this function with the call's number. It returns the lost response, or nothing if the call has to be sent again.
    RetryUnlessFound(fn(u64, &Context) -> Request, u64),
}

/// What every call has in addition to its own arguments.
pub struct Context<'a> {
    pub key: &'a str,
    /// Replaces the default keys, which are `key` and the one that never exists.
    pub keys: Option<&'a [&'a str]>,
    pub outages: Knowledge,
    /// A test's time, or 0 for the server's.
    pub clock_ms: u64,
    pub node: [u8; 4],
    /// The highest operation number of the queue that the node has seen.
    pub seen: u64,
    /// The highest that it knows the replicas to have.
    pub confirmed: u64,
}

impl Context<'_> {
    /// A function uses more keys than it names, all in one hash slot. While a Cluster moves that slot, the function would take
    /// the keys on the other server for empty. So it also names a key that never exists: a server that has only some of the
    /// named keys rejects the call until the slot has moved.
    fn function(&self, name: &str) -> Cmd {
        let mut command = match self.keys {
            Some(keys) => library::function_over(name, keys),
            None => library::function_over(name, &[self.key, &keys::absent(self.key)]),
        };

        let header = [&self.clock_ms.to_le_bytes()[..], &self.node, &self.seen.to_le_bytes(), &self.confirmed.to_le_bytes()];
        let mut header = header.concat();
        outages::append(&mut header, &self.outages);
        command.arg(header);
        command
    }
}

/// Defines a request type and implements [`Call`] for it.
macro_rules! call {
    (
        $(#[$doc:meta])*
        pub struct $name:ident $(<$life:lifetime>)? {
            $($(#[$field_doc:meta])* pub $field:ident: $type:ty,)*
        }
        function: $function:literal,
        response: $response:ty,
        on_lost_response: $recovery:ident $(($lookup:ident { $number:ident }))?,
        replicas: $replicas:ident,
    ) => {
        $(#[$doc])*
        #[derive(Clone, Copy)]
        pub struct $name $(<$life>)? {
            $($(#[$field_doc])* pub $field: $type,)*
        }

        impl $(<$life>)? super::Call for $name $(<$life>)? {
            type Response = $response;
            type Replicas = super::$replicas;

            fn on_lost_response(&self) -> super::Recovery {
                super::Recovery::$recovery $((|$number, context| $lookup { $number }.encode(context), self.$number))?
            }

            fn encode(self, context: &super::Context) -> super::Request {
                #[cfg(test)]
                crate::broker::redis::tests::declarations::check($function, &[$(stringify!($field)),*]);

                self.encode_for($function, context)
            }
        }

        impl $(<$life>)? $name $(<$life>)? {
            fn encode_for(self, function: &str, context: &super::Context) -> super::Request {
                super::encode(context, function, &[$(&self.$field),*])
            }
        }
    };
}
pub(super) use call;

/// Defines the item type of a list in a request. Its fields are arguments, like those of the request.
macro_rules! record {
    (
        $(#[$doc:meta])*
        pub struct $name:ident $(<$life:lifetime>)? {
            $($(#[$field_doc:meta])* pub $field:ident: $type:ty,)*
        }
    ) => {
        $(#[$doc])*
        pub struct $name $(<$life>)? {
            $($(#[$field_doc])* pub $field: $type,)*
        }

        impl $(<$life>)? super::Argument for $name $(<$life>)? {
            fn write(&self, command: &mut redis::Cmd) {
                #[cfg(test)]
                crate::broker::redis::tests::declarations::check_record(&[$(stringify!($field)),*]);

                $(super::Argument::write(&self.$field, command);)*
            }
        }
    };
}
pub(super) use record;

/// Defines a response type whose fields are a function's results, in order.
macro_rules! response {
    (
        $(#[$doc:meta])*
        pub struct $name:ident {
            $($(#[$field_doc:meta])* pub $field:ident: $type:ty,)*
        }
    ) => {
        $(#[$doc])*
        pub struct $name {
            $($(#[$field_doc])* pub $field: $type,)*
        }

        impl super::Response for $name {
            fn decode(values: &mut super::Values) -> Result<Self, crate::broker::EngineError> {
                Ok(Self { $($field: values.take()?),* })
            }
        }
    };
}
pub(super) use response;

fn encode(context: &Context, function: &str, arguments: &[&dyn Argument]) -> Request {
    let mut command = context.function(function);
    for argument in arguments {
        argument.write(&mut command);
    }
    Request::One(command)
}

/// A call in one transaction with the native commands that store its payloads. Copying those through Lua would be slow.
pub struct WithPayloads<C> {
    pub payloads: Vec<Cmd>,
    pub call: C,
}

impl<C> WithPayloads<C> {
    pub fn one(base: &str, part: &Part, call: C) -> Self {
        Self { payloads: vec![set_payload(base, part)], call }
    }
}

impl<C: Call> Call for WithPayloads<C> {
    type Response = C::Response;
    type Replicas = C::Replicas;

    fn on_lost_response(&self) -> Recovery {
        self.call.on_lost_response()
    }

    fn encode(mut self, context: &Context) -> Request {
        let call = self.call.encode(context);
        if self.payloads.is_empty() {
            return call;
        }

        self.payloads.extend(call.into_commands());
        Request::atomic(self.payloads)
    }
}

/// Several calls in one transaction, with the response of the last.
impl<C: Call> Call for Vec<C> {
    type Response = C::Response;
    type Replicas = C::Replicas;

    fn on_lost_response(&self) -> Recovery {
        Recovery::Fail
    }

    fn encode(self, context: &Context) -> Request {
        Request::atomic(self.into_iter().flat_map(|call| call.encode(context).into_commands()).collect())
    }
}

/// The command that stores a chunk's payload under a topic or queue.
pub fn set_payload(base: &str, part: &Part) -> Cmd {
    let mut set = cmd("SET");
    set.arg(keys::payload(base, part.id)).arg(&part.payload);
    set
}

/// Stores payloads ahead of the call that indexes them and removes their expiry. That call fails if one has been lost.
pub struct StagePayloads {
    /// Results of [`set_payload`].
    pub payloads: Vec<Cmd>,
    pub expiry_ms: u64,
}

impl Call for StagePayloads {
    type Response = ();
    type Replicas = NotAwaited;

    fn on_lost_response(&self) -> Recovery {
        Recovery::Retry
    }

    fn encode(mut self, _: &Context) -> Request {
        for set in &mut self.payloads {
            // With NX, a command that arrives twice cannot give an indexed payload its expiry back.
            set.arg("NX").arg("PX").arg(self.expiry_ms);
        }
        Request::atomic(self.payloads)
    }
}
