//! `/v1/explain?brief=true`: what a list of many keys needs of each [`Explanation`].

use serde::{Deserialize, Serialize};

use super::{Explanation, PlaceView};

/// Some fields of an [`Explanation`], under the same names.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BriefExplanation {
    /// The key's hash, 16 hex digits.
    pub hash: String,
    /// The name of the hash function.
    pub hashed_by: String,
    /// The key's partition.
    pub partition: u32,
    /// The epoch of the partition's claim.
    pub epoch: u64,
    /// The owners, primary first.
    pub owners: Vec<BriefOwner>,
    /// The backend that a request would go to; `None` if no owner can be tried.
    pub choice: Option<String>,
    /// The pool of the key. `None` if the pool does not depend on the key.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub place: Option<PlaceView>,
}

/// An owner in a [`BriefExplanation`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BriefOwner {
    /// The backend's id.
    pub id: String,
}

impl From<Explanation> for BriefExplanation {
    fn from(whole: Explanation) -> Self {
        let Explanation { hash, hashed_by, partition, epoch, owners, choice, place, .. } = whole;
        let owners = owners.into_iter().map(|owner| BriefOwner { id: owner.id }).collect();
        Self { hash, hashed_by, partition, epoch, owners, choice, place }
    }
}
