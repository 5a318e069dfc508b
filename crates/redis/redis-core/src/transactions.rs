//! Whether a transaction may be sent in parts. Servers cannot commit together, so only one part is atomic.

/// What becomes of a transaction whose keys are in several partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Transactions {
    /// The transaction is refused.
    #[default]
    Strict,
    /// Each server gets its commands as one transaction. Clients can see one part without the others.
    Split,
}

impl Transactions {
    /// Whether a transaction is sent if this many of its parts have keys or change data.
    #[must_use]
    pub fn allows(self, parts: usize) -> bool {
        self == Self::Split || parts <= 1
    }
}
