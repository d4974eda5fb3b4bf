//! The address of a stored message. The state machine keeps it for the engine and does not read from it.

/// Where a body lies. Stays valid until its segment is trimmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Location {
    pub segment: u32,
    /// Bytes from the start of the segment.
    pub offset: u32,
    /// Bytes of the body.
    pub length: u32,
}
