//! How Google's libraries differ in the way they read a stream.

use super::flow_control::Limits;

/// The library behind a stream, as far as its request tells.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ClientLibrary {
    /// Its messages simply expire.
    #[default]
    Other,
    /// The generated client has the same headers.
    CSharp,
    Go,
    Java,
    /// Version 6. It announces its whole limit on each of five streams, and stops reading all of them at that limit. Each stream has a new
    /// `client_id`.
    NodeJs,
    /// It stops reading only while a handler blocks the event loop.
    NodeJs5,
    Python,
    /// A version that sends no routing header, or a program that uses the generated client and a UUID.
    PythonOrGenerated,
    Ruby,
    Rust,
}

/// Whether the client extends each message as soon as it has read it. While this is unknown, the first check decides it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Receipts {
    Unknown,
    Missing,
    Sent,
}

/// What shows that a live client has a reason not to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    None,
    /// Its read messages are near the stream's limit. A program that extends only its long jobs rarely has that many.
    ReadMessagesNearLimit,
    /// It holds a read message. Its streams can share one limit, so a single message can be enough to stop this stream.
    ReadMessage,
    /// The same, or it has read nothing since the stream was at its limit, because a seek ends the leases of jobs that keep running.
    /// This suits only a library that reads on when it stops extending a job.
    ReadMessageOrLimit,
    /// The missing receipt. The client's other streams cannot always be found.
    MissingReceipt,
}

/// What becomes of the unread responses of a stream that the node closes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnClose {
    /// The client reads them, and only then notices the close.
    Reads,
    /// It can read them until its next heartbeat reopens the stream.
    DropsOnReopen,
    /// It drops them when the stream's status arrives. That can wait behind them, if they exceed the HTTP/2 window.
    Drops,
}

/// When a client stops reading, as far as the node can tell in advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pause {
    Unknown,
    /// It stops reading all streams of its connection together, so one unread message shows that.
    WholeConnection,
    /// It stops at the stream's limit, as [`is_python_paused`] describes.
    AtLimit,
}

/// What the `client_id` of a stream identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdScope {
    /// Only that stream. The client's other streams are recognized by their address.
    Stream,
    /// The process, and no later one.
    Process,
    /// The client, and perhaps a process that replaces it.
    Client,
}

pub(crate) struct Habits {
    pub name: &'static str,
    /// How to keep the library from being sent more than it reads.
    pub remedy: &'static str,
    pub evidence: Evidence,
    /// What is known of a new stream.
    pub receipts: Receipts,
    /// A job cannot be running for seconds without a receipt, even while the subscriber stops.
    pub has_prompt_receipts: bool,
    /// Every version writes to each stream at least every 30 seconds, even at its limit.
    pub has_heartbeat: bool,
    pub on_close: OnClose,
    /// With exactly-once delivery, it does not run a message whose receipt is rejected.
    pub discards_rejected: bool,
    /// It sends each receipt before it starts the handler, so a message without one cannot have crashed it.
    pub sends_receipt_first: bool,
    pub pause: Pause,
    pub id_scope: IdScope,
}

const OTHER: Habits = Habits {
    name: "other",
    remedy: "",
    evidence: Evidence::None,
    receipts: Receipts::Missing,
    has_prompt_receipts: false,
    has_heartbeat: true,
    on_close: OnClose::Reads,
    discards_rejected: false,
    sends_receipt_first: false,
    pause: Pause::Unknown,
    id_scope: IdScope::Client,
};
/// A library that no other program can be mistaken for.
const CERTAIN: Habits = Habits { evidence: Evidence::ReadMessage, receipts: Receipts::Sent, ..OTHER };
const PROMPT: Habits = Habits { has_prompt_receipts: true, discards_rejected: true, ..CERTAIN };

impl ClientLibrary {
    pub(crate) const fn habits(self) -> &'static Habits {
        match self {
            Self::Other => &OTHER,
            Self::CSharp => &Habits { name: "C#", remedy: "set ClientCount to 1", evidence: Evidence::ReadMessage, ..OTHER },
            Self::Go => &Habits {
                name: "Go",
                remedy: "set NumGoroutines to 1",
                on_close: OnClose::DropsOnReopen,
                id_scope: IdScope::Process,
                ..PROMPT
            },
            Self::Java => &Habits {
                name: "Java",
                remedy: "set the parallel pull count to 1",
                has_heartbeat: false,
                discards_rejected: true,
                ..CERTAIN
            },
            Self::NodeJs => &Habits {
                name: "Node.js",
                remedy: "set streamingOptions.maxStreams to 1",
                evidence: Evidence::MissingReceipt,
                on_close: OnClose::Drops,
                pause: Pause::WholeConnection,
                id_scope: IdScope::Stream,
                ..PROMPT
            },
            Self::NodeJs5 => &Habits { name: "Node.js 5", remedy: "move blocking work to a worker thread", ..CERTAIN },
            // A program can copy the library's request, so its first receipt is awaited.
            Self::Python => &Habits {
                name: "Python",
                remedy: "set max_messages to the number of threads, and do not use use_legacy_flow_control",
                evidence: Evidence::ReadMessageOrLimit,
                receipts: Receipts::Unknown,
                sends_receipt_first: true,
                pause: Pause::AtLimit,
                ..PROMPT
            },
            Self::PythonOrGenerated => &Habits {
                name: "Python (old or generated)",
                remedy: "upgrade the library",
                evidence: Evidence::ReadMessagesNearLimit,
                ..OTHER
            },
            Self::Ruby => &Habits {
                name: "Ruby",
                remedy: "set inventory to the number of callback threads",
                evidence: Evidence::ReadMessageOrLimit,
                ..CERTAIN
            },
            Self::Rust => &Habits {
                name: "Rust",
                remedy: "call set_max_outstanding_messages with the number of jobs that it runs at once",
                ..CERTAIN
            },
        }
    }
}

/// Python stops reading at its limit, and resumes only below 80% of it. Returns whether it has stopped.
pub(crate) fn is_python_paused(was_paused: bool, limits: &Limits, messages: u64, bytes: u64) -> bool {
    let reaches = |percent: u128| {
        let reaches = |used: u64, limit: u64| u128::from(used) * 100 >= u128::from(limit) * percent;
        reaches(messages, limits.max_messages()) || limits.max_bytes().is_some_and(|limit| reaches(bytes, limit))
    };
    messages > 0 && reaches(if was_paused { 80 } else { 100 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn python_pauses_at_either_limit_until_both_are_below_80_percent() {
        let limits = Limits::new(10, 1000, 1);
        let steps =
            [(9, 0, false), (10, 0, true), (8, 0, true), (7, 800, true), (7, 799, false), (9, 999, false), (1, 1000, true)];

        let mut is_paused = false;
        for (messages, bytes, expected) in steps {
            is_paused = is_python_paused(is_paused, &limits, messages, bytes);
            assert_eq!(is_paused, expected, "{messages} messages and {bytes} bytes");
        }
    }
}
