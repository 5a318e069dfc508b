//! Claims that nodes named in a 421, on their way to the control plane.

use ringway_dispatch::ClaimQueue;

use crate::attempts::claim::Claim;

/// A bounded queue of claims: the newest one of each partition. Clones share it. The claims must not be trusted
/// ([`ClaimQueue`]).
#[derive(Debug, Clone, Default)]
pub struct ClaimHints(pub(crate) ClaimQueue);

impl ClaimHints {
    /// Removes and returns a claim; waits until there is one.
    pub async fn next(&self) -> Claim {
        self.0.next().await.into()
    }
}
