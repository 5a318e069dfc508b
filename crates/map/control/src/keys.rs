//! Orders of operators about the cluster's encryption keys, and the conditions for each.
//!
//! A rotation takes three orders: install the new key, use it, remove the old one. An order is safe only after the
//! previous one has reached the *disks* of the members concerned, because a restarted member starts from its keyring
//! file.
//!
//! | order | condition | otherwise |
//! |---|---|---|
//! | install | no living member has a key that the new keyring lacks | that member would lose its key unnoticed |
//! | use | every living member has the key on disk | a member without the key could open no messages |
//! | remove | every member that may return would seal with a remaining key | the others could not open its messages |
//!
//! These may return: members that are alive, suspect, or dead and not yet forgotten, and all nodes without an order
//! to leave, even if they left the group. Routers that left do not count, nor do evicted members that are dead or
//! left.
//!
//! A forced order skips the condition. Members that it leaves behind must be given the keyring file of another member
//! by hand.

use ringway_gossip::{KEYS_MAX, Key, KeyId, KeyMark, Keyring};
use thiserror::Error;

use crate::records::KeptKeys;

/// An operator's order about the keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyOrder {
    /// Makes all members accept messages that are sealed with this new key.
    Install(Key),
    /// Makes all members seal with this key, which must be installed already.
    Use(KeyId),
    /// Makes all members reject messages that are sealed with this key.
    Remove(KeyId),
}

impl KeyOrder {
    /// The key that the order concerns.
    #[must_use]
    pub fn key(&self) -> KeyId {
        match self {
            Self::Install(key) => key.id(),
            Self::Use(id) | Self::Remove(id) => *id,
        }
    }
}

/// The result of an order: the new keyring of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysOrdered {
    /// The version of the keyring.
    pub version: u64,
    /// The names of the keyring's keys. Members seal with the first one.
    pub keys: Vec<KeyId>,
    /// Members that a forced order may leave behind, ascending. A member that does not get the new keys must be given
    /// the keyring file by hand.
    pub left_behind: Vec<String>,
}

/// The reason why an order about the keys is refused. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum KeyRefusal {
    /// This member has no key at all.
    #[error("this cluster has no keyring: its members do not encrypt their messages")]
    NoKeyring,
    /// Encryption is being switched on.
    #[error("this member still accepts unencrypted messages, and others may have no key yet")]
    AcceptsPlain,
    /// This member is not ready and may not know earlier orders.
    #[error("this member is not ready, and may not know earlier admin commands")]
    NotReady,
    /// A newer keyring is known and not in use here yet.
    #[error("version {version} of the keyring is newer, and not in use here yet")]
    Newer {
        /// The newer version.
        version: u64,
    },
    /// The keyring is full.
    #[error("the keyring is full: it holds {KEYS_MAX} keys")]
    TooMany,
    /// The key is in the keyring already.
    #[error("key {id} is in the keyring already")]
    Installed {
        /// The name of the key.
        id: KeyId,
    },
    /// Another key has the same name.
    #[error("another key of the keyring is named {id} too, and admin commands could not tell them apart")]
    SameName {
        /// The name of both keys.
        id: KeyId,
    },
    /// There is no such key.
    #[error("there is no key {id} in the keyring, which holds {}", listed(known))]
    Unknown {
        /// The requested name.
        id: KeyId,
        /// The names of the installed keys.
        known: Vec<KeyId>,
    },
    /// The key is in use already.
    #[error("key {id} is in use already")]
    UsedAlready {
        /// The name of the key.
        id: KeyId,
    },
    /// The key in use cannot be removed.
    #[error("key {id} is in use: everything is sealed with it")]
    InUse {
        /// The name of the key.
        id: KeyId,
    },
    /// Members that are alive have keys that the new keyring would not hold.
    #[error("{} would lose a key that is not in the keyring here", members.join(", "))]
    KeysDiffer {
        /// The members, ascending.
        members: Vec<String>,
    },
    /// Living members do not have the key on disk.
    #[error("key {id} is not yet in the keyring files of {}", members.join(", "))]
    NotEverywhere {
        /// The key.
        id: KeyId,
        /// The members, ascending.
        members: Vec<String>,
    },
    /// Members may return that would still seal with the key, or with an unknown one.
    #[error("after a restart, {} may still seal with key {id} or with an unknown key", members.join(", "))]
    StillNeeded {
        /// The key.
        id: KeyId,
        /// The members, ascending.
        members: Vec<String>,
    },
    /// Gossip refused the new keyring.
    #[error("the new keyring cannot be sent to the other members: {0}")]
    NotSpread(String),
}

fn listed(ids: &[KeyId]) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// The cluster's keys as a member sees them: names and marks, never the keys themselves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyringView {
    /// The version in use at this member; 0 when a person wrote its keyring file.
    pub version: u64,
    /// A newer version that is being written to this member's disk.
    pub coming: Option<u64>,
    /// The keys in use at this member, which seals with the first one.
    pub marks: Vec<KeyMark>,
    /// Whether this member's keyring file holds these keys, so that the member would use them again after a restart.
    pub kept_here: bool,
    /// All members that have the keys or may return with them, ascending by id, this member included.
    pub holders: Vec<KeyHolder>,
}

/// A member, and the keys that it has on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyHolder {
    /// The member id.
    pub id: String,
    /// Whether the member is alive or suspect.
    pub living: bool,
    /// The keys on the member's disk, as it reported them; `None` when it never did.
    pub kept: Option<KeptKeys>,
}

impl KeyHolder {
    /// Whether the member would start with exactly these keys.
    #[must_use]
    pub fn has(&self, marks: &[KeyMark]) -> bool {
        self.kept.as_ref().is_some_and(|kept| kept.marks == marks)
    }

    fn holds(&self, mark: KeyMark) -> bool {
        self.kept.as_ref().is_some_and(|kept| kept.holds(mark))
    }
}

impl KeyringView {
    /// The members that have not reported that exactly these keys, in this order, are on their disk. With
    /// `only_living`, members that are neither alive nor suspect are left out.
    pub fn unconfirmed(&self, only_living: bool) -> impl Iterator<Item = &str> {
        let holders = self.holders.iter().filter(move |holder| holder.living || !only_living);
        holders.filter(|holder| !holder.has(&self.marks)).map(|holder| holder.id.as_str())
    }

    /// Applies an order to `ring`, the keyring in use here. Returns the new keyring, and the members that the order may
    /// leave behind if it is forced.
    pub fn after(
        &self,
        ring: &Keyring,
        order: &KeyOrder,
        force: bool,
    ) -> Result<(Keyring, Vec<String>), KeyRefusal> {
        let mut next = ring.clone();
        let blocking_members = match order {
            KeyOrder::Install(key) => {
                if ring.marks().any(|mark| mark == key.mark()) {
                    return Err(KeyRefusal::Installed { id: key.id() });
                }
                if ring.ids().any(|id| id == key.id()) {
                    return Err(KeyRefusal::SameName { id: key.id() });
                }
                next.install(key.clone()).map_err(|_| KeyRefusal::TooMany)?;
                self.members_with_other_keys(&next)
            }
            KeyOrder::Use(id) => {
                let mark = find_mark(ring, *id)?;
                if ring.in_use() == Some(mark) {
                    return Err(KeyRefusal::UsedAlready { id: *id });
                }
                next = ring.led_by(mark);
                self.holder_ids(|holder| holder.living && !holder.holds(mark))
            }
            KeyOrder::Remove(id) => {
                if ring.in_use() == Some(find_mark(ring, *id)?) {
                    return Err(KeyRefusal::InUse { id: *id });
                }
                next.remove(*id).map_err(|_| KeyRefusal::InUse { id: *id })?;
                self.members_locked_out(&next)
            }
        };
        if blocking_members.is_empty() || force {
            return Ok((next, blocking_members));
        }
        let (id, members) = (order.key(), blocking_members);
        Err(match order {
            KeyOrder::Install(_) => KeyRefusal::KeysDiffer { members },
            KeyOrder::Use(_) => KeyRefusal::NotEverywhere { id, members },
            KeyOrder::Remove(_) => KeyRefusal::StillNeeded { id, members },
        })
    }

    /// Living members that have a key that `ring` lacks.
    fn members_with_other_keys(&self, ring: &Keyring) -> Vec<String> {
        let has_other_key =
            |kept: &KeptKeys| kept.marks.iter().any(|mark| !ring.marks().any(|ours| ours == *mark));
        self.holder_ids(|holder| holder.living && holder.kept.as_ref().is_some_and(has_other_key))
    }

    /// Members that may seal with a key that `ring` lacks when they return: the first key on their disk is not in
    /// `ring`, or is unknown.
    fn members_locked_out(&self, ring: &Keyring) -> Vec<String> {
        self.holder_ids(|holder| {
            let seals_with = holder.kept.as_ref().and_then(KeptKeys::seals_with);
            !seals_with.is_some_and(|mark| ring.marks().any(|ours| ours == mark))
        })
    }

    fn holder_ids(&self, is_selected: impl Fn(&KeyHolder) -> bool) -> Vec<String> {
        self.holders.iter().filter(|holder| is_selected(holder)).map(|holder| holder.id.clone()).collect()
    }
}

/// The mark of the key with this name.
fn find_mark(ring: &Keyring, id: KeyId) -> Result<KeyMark, KeyRefusal> {
    let mark = ring.marks().find(|mark| mark.id() == id);
    mark.ok_or_else(|| KeyRefusal::Unknown { id, known: ring.ids().collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> Key {
        Key::new([byte; 32])
    }

    fn ring(keys: &[u8]) -> Keyring {
        let mut ring = Keyring::none();
        keys.iter().for_each(|byte| ring.install(key(*byte)).unwrap());
        ring
    }

    fn keys_on_disk(keys: &[u8]) -> Option<KeptKeys> {
        Some(KeptKeys { version: 1, marks: ring(keys).marks().collect() })
    }

    /// The keyring as member `n1` sees it. `n1` has `keys` in use and on disk. `others` are the other holders: id,
    /// whether alive, and the reported keys.
    fn view(keys: &[u8], others: &[(&str, bool, Option<KeptKeys>)]) -> KeyringView {
        let holder = |(id, living, kept): &(&str, bool, Option<KeptKeys>)| KeyHolder {
            id: (*id).to_owned(),
            living: *living,
            kept: kept.clone(),
        };
        let me = ("n1", true, keys_on_disk(keys));
        let holders = [&me].into_iter().chain(others).map(holder).collect();
        KeyringView {
            version: 1,
            coming: None,
            marks: ring(keys).marks().collect(),
            kept_here: true,
            holders,
        }
    }

    fn members(names: &[&str]) -> Vec<String> {
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn operator_commands_install_use_and_remove_rotate_the_gossip_key() {
        let view = |keys| view(keys, &[]);
        let (both, _) = view(&[1]).after(&ring(&[1]), &KeyOrder::Install(key(2)), false).unwrap();
        assert_eq!(both, ring(&[1, 2]));
        let (used, _) = view(&[1, 2]).after(&both, &KeyOrder::Use(key(2).id()), false).unwrap();
        assert_eq!(used, ring(&[2, 1]));
        let (done, _) = view(&[2, 1]).after(&used, &KeyOrder::Remove(key(1).id()), false).unwrap();
        assert_eq!(done, ring(&[2]));
    }

    #[test]
    fn invalid_key_rotation_command_is_refused_even_if_forced() {
        let (two, view) = (ring(&[1, 2]), view(&[1, 2], &[]));
        let refused = |order| [false, true].map(|force| view.after(&two, &order, force).unwrap_err());
        let (id, known) = (key(9).id(), two.ids().collect::<Vec<_>>());
        let both = |refusal: KeyRefusal| [refusal.clone(), refusal];
        assert_eq!(refused(KeyOrder::Install(key(2))), both(KeyRefusal::Installed { id: key(2).id() }));
        assert_eq!(refused(KeyOrder::Use(key(1).id())), both(KeyRefusal::UsedAlready { id: key(1).id() }));
        assert_eq!(refused(KeyOrder::Remove(key(1).id())), both(KeyRefusal::InUse { id: key(1).id() }));
        let unknown = both(KeyRefusal::Unknown { id, known });
        assert_eq!(refused(KeyOrder::Use(id)), unknown);
        assert_eq!(refused(KeyOrder::Remove(id)), unknown);
        let full = ring(&(1..=KEYS_MAX as u8).collect::<Vec<_>>());
        assert_eq!(view.after(&full, &KeyOrder::Install(key(99)), true), Err(KeyRefusal::TooMany));
        // A key's name has only two bytes, so different keys can share a name. No key that repeats a single byte has
        // the same name as key 1, so the test searches other keys for that name.
        let twin = (0u32..).map(|n| Key::new([&n.to_be_bytes()[..], &[5; 28]].concat().try_into().unwrap()));
        let twin = twin.into_iter().find(|twin| twin.id() == key(1).id()).unwrap();
        assert_eq!(refused(KeyOrder::Install(twin)), both(KeyRefusal::SameName { id: key(1).id() }));
    }

    #[test]
    fn new_keyring_that_lacks_a_key_of_a_live_member_is_installed_only_with_force() {
        let others =
            [("n2", true, keys_on_disk(&[1, 7])), ("n3", false, keys_on_disk(&[8])), ("n4", true, None)];
        let (one, order) = (ring(&[1]), KeyOrder::Install(key(2)));
        let refused = view(&[1], &others).after(&one, &order, false);
        assert_eq!(refused, Err(KeyRefusal::KeysDiffer { members: members(&["n2"]) }));
        assert_eq!(view(&[1], &others).after(&one, &order, true), Ok((ring(&[1, 2]), members(&["n2"]))));
        // An install loses no key if it adds exactly the key that the other members have.
        let theirs = view(&[1], &others).after(&one, &KeyOrder::Install(key(7)), false);
        assert_eq!(theirs, Ok((ring(&[1, 7]), vec![])));
    }

    #[test]
    fn new_gossip_key_is_used_only_if_every_live_member_has_stored_it() {
        let order = KeyOrder::Use(key(2).id());
        let two = ring(&[1, 2]);
        let others = [
            ("n2", true, keys_on_disk(&[1, 2])),
            ("n3", true, keys_on_disk(&[1])),
            ("n4", true, None),
            ("n5", false, keys_on_disk(&[1])),
        ];
        let refused = view(&[1, 2], &others).after(&two, &order, false);
        let missing = members(&["n3", "n4"]);
        let expected = Err(KeyRefusal::NotEverywhere { id: key(2).id(), members: missing.clone() });
        // A dead member does not count: after its return it gets replies under the key that it uses.
        assert_eq!(refused, expected);
        assert_eq!(view(&[1, 2], &others).after(&two, &order, true), Ok((ring(&[2, 1]), missing)));
        let all = [("n2", true, keys_on_disk(&[1, 2])), ("n5", false, None)];
        assert_eq!(view(&[1, 2], &all).after(&two, &order, false), Ok((ring(&[2, 1]), vec![])));
        // The keys on this member's own disk count too.
        let mut without_key_on_disk = view(&[1, 2], &[]);
        without_key_on_disk.holders[0].kept = keys_on_disk(&[1]);
        assert!(matches!(
            without_key_on_disk.after(&two, &order, false),
            Err(KeyRefusal::NotEverywhere { .. })
        ));
    }

    #[test]
    fn gossip_key_cannot_be_removed_while_a_member_may_still_use_it() {
        let order = KeyOrder::Remove(key(1).id());
        let two = ring(&[2, 1]);
        let others = [
            ("n2", true, keys_on_disk(&[2, 1])),
            ("n3", false, keys_on_disk(&[1, 2])),
            ("n4", false, None),
            ("n5", false, keys_on_disk(&[2])),
            ("n6", true, keys_on_disk(&[9, 1])),
        ];
        let refused = view(&[2, 1], &others).after(&two, &order, false);
        let missing = members(&["n3", "n4", "n6"]);
        assert_eq!(refused, Err(KeyRefusal::StillNeeded { id: key(1).id(), members: missing.clone() }));
        assert_eq!(view(&[2, 1], &others).after(&two, &order, true), Ok((ring(&[2]), missing)));
    }

    #[test]
    fn member_with_the_gossip_keys_in_another_order_is_listed_as_unconfirmed() {
        let others =
            [("n2", true, keys_on_disk(&[2, 1])), ("n3", false, None), ("n4", true, keys_on_disk(&[1, 2]))];
        let view = view(&[1, 2], &others);
        assert_eq!(view.unconfirmed(true).collect::<Vec<_>>(), ["n2"]);
        assert_eq!(view.unconfirmed(false).collect::<Vec<_>>(), ["n2", "n3"]);
    }

    #[test]
    fn refused_key_removal_names_the_members_that_need_the_key() {
        let refusal = KeyRefusal::StillNeeded { id: KeyId(0xa1b2), members: members(&["n3", "n4"]) };
        assert_eq!(
            refusal.to_string(),
            "after a restart, n3, n4 may still seal with key a1b2 or with an unknown key"
        );
    }

    #[test]
    fn debug_output_of_an_order_to_install_a_key_hides_the_key() {
        assert!(!format!("{:?}", KeyOrder::Install(key(0xab))).contains("abab"));
    }
}
