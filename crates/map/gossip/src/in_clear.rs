//! Plain and encrypted messages in one group, while encryption is being switched on member by member.
//!
//! A member whose keyring allows it ([`Keyring::accept_plain`](crate::Keyring::accept_plain)) also accepts plain
//! messages. To each address, it sends messages in the form (plain or encrypted) of the last message from that address.
//! To an address from which no message has come yet, it sends plain and encrypted messages in turn. The record that
//! holds the keys is always encrypted, even if the receiver cannot read it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Largest number of addresses remembered. If there are more, all are forgotten and learned again.
const ADDRESSES_MAX: usize = 32_768;

/// Whether messages to an address are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EncryptionMode {
    Sealed,
    Plain,
    /// No message has come from the address yet. `was_sealed` tells whether the last message to the address was
    /// encrypted.
    Unknown {
        was_sealed: bool,
    },
}

/// Which addresses understand encryption.
#[derive(Debug, Default)]
pub(crate) struct PeerEncryption {
    modes: BTreeMap<SocketAddr, EncryptionMode>,
    /// The first bytes, as they appear in a message, of the record that is always encrypted.
    secret_record: Vec<u8>,
}

impl PeerEncryption {
    /// Sets the record that is always encrypted.
    pub(crate) fn always_seal(&mut self, record: &str) {
        self.secret_record = [&[record.len() as u8], record.as_bytes()].concat();
    }

    /// Notes a message from an address, and whether it was encrypted.
    pub(crate) fn record_mode(&mut self, from: SocketAddr, is_sealed: bool) {
        self.set(from, if is_sealed { EncryptionMode::Sealed } else { EncryptionMode::Plain });
    }

    /// Whether to encrypt this payload for an address.
    ///
    /// *Cost*: one pass over the payload.
    pub(crate) fn should_seal(&mut self, to: SocketAddr, payload: &[u8]) -> bool {
        let length = self.secret_record.len();
        if length > 0 && payload.windows(length).any(|part| part == self.secret_record) {
            return true;
        }
        match self.modes.get(&to) {
            Some(EncryptionMode::Sealed) => true,
            Some(EncryptionMode::Plain) => false,
            unknown => {
                // Send the plain form first, because most members understand it while encryption is being switched on.
                let was_sealed =
                    !matches!(unknown, None | Some(EncryptionMode::Unknown { was_sealed: true }));
                self.set(to, EncryptionMode::Unknown { was_sealed });
                was_sealed
            }
        }
    }

    fn set(&mut self, address: SocketAddr, mode: EncryptionMode) {
        if self.modes.len() >= ADDRESSES_MAX && !self.modes.contains_key(&address) {
            self.modes.clear();
        }
        self.modes.insert(address, mode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_to_a_plaintext_member_are_unencrypted_except_those_with_a_keyring() {
        let mut others = PeerEncryption::default();
        others.always_seal("keyring");
        let at = |port: u16| SocketAddr::from(([10, 0, 0, 1], port));
        let sealed = [0; 4].map(|_| others.should_seal(at(1), b"x"));
        assert_eq!(sealed, [false, true, false, true], "both forms in turn");
        others.record_mode(at(1), true);
        others.record_mode(at(2), false);
        let sealed = [0; 2].map(|_| (others.should_seal(at(1), b"x"), others.should_seal(at(2), b"x")));
        assert_eq!(sealed, [(true, false); 2]);
        others.record_mode(at(2), true);
        assert!(others.should_seal(at(2), b"x"), "the member has a keyring since its restart");
        others.record_mode(at(2), false);
        assert!(others.should_seal(at(2), b"..\x07keyring\x03\x21.."));
        let seals = others.should_seal(at(2), b"..\x0akeyring/n1\x03..");
        assert!(!seals, "the record of a member's key marks is no secret");
        for port in 0..u16::MAX {
            others.record_mode(at(port), true);
        }
        assert!(others.modes.len() <= ADDRESSES_MAX);
    }
}
