//! The envelope of every message: wire version, cluster, and authenticated encryption.
//!
//! ```text
//! 0      version, 1
//! 1      0 = plain, 1 = sealed
//! 2..6   hash of the cluster's name
//! plain:   6..     the payload
//! sealed:  6..8    key id
//!          8..24   nonce
//!          24..    the payload, encrypted (XChaCha20-Poly1305)
//!          last 16 tag; bytes 0..24 are authenticated with it
//! ```
//!
//! # Why no nonce is used twice under one key
//! All members share the key, so nonces must differ between processes and within each one. A nonce is drawn
//! from a pseudo-random function ([`Key::nonce`]) of three inputs:
//!
//! - A 48-bit counter differs between the messages of one process. At a million messages a second, the counter lasts
//!   nine years; then a new prefix begins.
//! - An 80-bit prefix differs between processes. It is a hash of the program's random seed and the member's
//!   id, generation and address.
//! - The message is needed because a virtual machine that is cloned, or returned to a snapshot, repeats counter and
//!   prefix. If it repeats the message, too, it sends the same bytes again, which reveals nothing new.
//!
//! Among 2^48 messages two share a nonce with a probability of 2^-33. XChaCha20 takes 24 bytes: the 16 bytes
//! of the nonce are followed by 8 zero bytes.

use std::borrow::Cow;
use std::net::IpAddr;
use std::time::Duration;

use chacha20poly1305::XNonce;
use chacha20poly1305::aead::{Aead, Payload};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::event::Identity;
use crate::keyring::{Key, KeyId, KeyMark, Keyring};

/// The wire version that this member speaks.
pub(crate) const WIRE_VERSION: u8 = 1;
/// Length of the header before a plain payload, in bytes.
const HEADER_BYTES: usize = 6;
/// Length of the header before an encrypted payload, in bytes.
const SEALED_HEADER_BYTES: usize = 24;
/// Length of the tag, in bytes.
const TAG_BYTES: usize = 16;
/// Largest number of bytes that the envelope takes from a datagram: header and tag of an encrypted message.
pub(crate) const ENVELOPE_BYTES: usize = SEALED_HEADER_BYTES + TAG_BYTES;
/// Number of messages under one nonce prefix.
const COUNTER_END: u64 = 1 << 48;

/// Why an envelope was not opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenError {
    Truncated,
    Version,
    Cluster,
    Unsealed,
    Key,
    Tag,
    Malformed,
}

impl OpenError {
    /// Whether a member of this cluster with another keyring may have sent the message.
    pub(crate) fn is_of_keys(self) -> bool {
        matches!(self, Self::Unsealed | Self::Key | Self::Tag)
    }
}

/// A message that this member's keyring does not decrypt. A member with another keyring, or none, may have sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Undecrypted {
    /// The sender's address. Any process can forge it in a datagram.
    pub from: IpAddr,
    /// When the message arrived.
    pub at: Duration,
}

/// An opened envelope.
#[derive(Debug)]
pub(crate) struct Opened<'a> {
    pub(crate) payload: Cow<'a, [u8]>,
    /// Whether the envelope names another cluster. If so, only a join or the refusal of a join is accepted.
    pub(crate) is_foreign: bool,
    /// The key with which the message was encrypted.
    pub(crate) key: Option<KeyMark>,
}

/// Puts payloads into envelopes, and takes payloads out of envelopes.
#[derive(Debug)]
pub(crate) struct Sealer {
    cluster: [u8; 4],
    pub(crate) keyring: Keyring,
    prefix: u128,
    counter: u64,
}

impl Sealer {
    pub(crate) fn new(cluster: &str, keyring: Keyring, identity: &Identity, seed: u64) -> Self {
        let mut name = identity.id.as_bytes().to_vec();
        name.extend_from_slice(&identity.generation.to_be_bytes());
        name.extend_from_slice(identity.addr.to_string().as_bytes());
        let prefix = xxh3_128_with_seed(&name, seed);
        let cluster = (xxh3_64(cluster.as_bytes()) as u32).to_be_bytes();
        Self { cluster, keyring, prefix, counter: 0 }
    }

    /// Encrypts with the key `key_mark`, or with the key in use if `key_mark` is `None` or not in the keyring.
    ///
    /// *Cost*: one copy of the payload; plus encryption if there is a key.
    pub(crate) fn seal(&mut self, key_mark: Option<KeyMark>, payload: &[u8]) -> Vec<u8> {
        let unique = self.next_unique();
        let keys = self.keyring.keys();
        let requested = keys.iter().find(|key| Some(key.mark()) == key_mark);
        let key = requested.or(keys.first());
        let mut out = Vec::with_capacity(payload.len() + ENVELOPE_BYTES);
        out.extend_from_slice(&[WIRE_VERSION, u8::from(key.is_some())]);
        out.extend_from_slice(&self.cluster);
        let Some(key) = key else {
            out.extend_from_slice(payload);
            return out;
        };
        out.extend_from_slice(&key.id().0.to_be_bytes());
        let mut nonce = [0; 24];
        nonce[..16].copy_from_slice(&key.nonce(unique, payload));
        out.extend_from_slice(&nonce[..16]);
        let sealed = key.cipher().encrypt(&XNonce::from(nonce), Payload { msg: payload, aad: &out });
        // Encryption fails only for payloads of more than 256 GiB. The receiver would drop the empty result.
        debug_assert!(sealed.is_ok(), "the cipher takes every length we send");
        out.extend_from_slice(&sealed.unwrap_or_default());
        out
    }

    /// Wraps a payload without encryption, for a member that has no key.
    pub(crate) fn wrap_plain(&self, payload: &[u8]) -> Vec<u8> {
        [&[WIRE_VERSION, 0][..], &self.cluster, payload].concat()
    }

    /// Checks and opens an envelope. The bytes may be arbitrary.
    pub(crate) fn open<'a>(&self, bytes: &'a [u8]) -> Result<Opened<'a>, OpenError> {
        let header = bytes.get(..HEADER_BYTES);
        if let Some(version) = bytes.first()
            && *version != WIRE_VERSION
        {
            return Err(OpenError::Version);
        }
        let header = header.ok_or(OpenError::Truncated)?;
        let is_foreign = header[2..] != self.cluster;
        let opened = match header[1] {
            0 if self.keyring.accepts_plain() => Ok((Cow::Borrowed(&bytes[HEADER_BYTES..]), None)),
            0 => Err(OpenError::Unsealed),
            1 => self.decrypt(bytes).map(|(payload, key)| (Cow::Owned(payload), Some(key.mark()))),
            _ => Err(OpenError::Malformed),
        };
        match opened {
            Ok((payload, key)) => Ok(Opened { payload, is_foreign, key }),
            Err(_) if is_foreign => Err(OpenError::Cluster),
            Err(error) => Err(error),
        }
    }

    fn decrypt(&self, bytes: &[u8]) -> Result<(Vec<u8>, &Key), OpenError> {
        if bytes.len() < ENVELOPE_BYTES {
            return Err(OpenError::Truncated);
        }
        let (header, sealed) = bytes.split_at(SEALED_HEADER_BYTES);
        let id = KeyId(u16::from_be_bytes([header[6], header[7]]));
        let mut nonce = [0; 24];
        nonce[..16].copy_from_slice(&header[8..]);
        // Ids are short, and two keys may share one. So try every key with this id.
        let mut error = OpenError::Key;
        for key in self.keyring.keys().iter().filter(|key| key.id() == id) {
            let sealed = Payload { msg: sealed, aad: header };
            match key.cipher().decrypt(&XNonce::from(nonce), sealed) {
                Ok(payload) => return Ok((payload, key)),
                Err(_) => error = OpenError::Tag,
            }
        }
        Err(error)
    }

    /// Returns 16 bytes that no other message has, neither of this process nor of another one.
    fn next_unique(&mut self) -> [u8; 16] {
        self.counter += 1;
        if self.counter == COUNTER_END {
            self.prefix = xxh3_128_with_seed(&self.prefix.to_be_bytes(), self.counter);
            self.counter = 1;
        }
        let mut unique = [0; 16];
        unique[..10].copy_from_slice(&self.prefix.to_be_bytes()[..10]);
        unique[10..].copy_from_slice(&self.counter.to_be_bytes()[2..]);
        unique
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::keyring::Key;

    fn sealer(id: &str, keys: &[u8], seed: u64) -> Sealer {
        let mut keyring = Keyring::none();
        for key in keys {
            keyring.install(Key::new([*key; 32])).unwrap();
        }
        let identity = Identity { id: id.into(), generation: 1, addr: "10.0.0.1:7946".parse().unwrap() };
        Sealer::new("shop", keyring, &identity, seed)
    }

    #[test]
    fn sealed_packet_opens_and_any_changed_byte_is_detected() {
        let mut ours = sealer("a", &[1], 7);
        let sealed = ours.seal(None, b"hello");
        assert_eq!(sealed.len(), 5 + ENVELOPE_BYTES);
        assert_eq!(&*ours.open(&sealed).unwrap().payload, b"hello");
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 0x40;
            assert!(ours.open(&changed).is_err(), "byte {at}");
            assert!(ours.open(&sealed[..at]).is_err(), "cut at {at}");
        }
        let other = sealer("b", &[2], 7);
        assert_eq!(other.open(&sealed).unwrap_err(), OpenError::Key);
        assert_eq!(sealer("b", &[], 7).open(&sealed).unwrap_err(), OpenError::Key);
        let plain = sealer("c", &[], 7).seal(None, b"hello");
        assert_eq!(ours.open(&plain).unwrap_err(), OpenError::Unsealed);
    }

    #[test]
    fn reply_is_sealed_with_the_requested_key_if_the_keyring_has_it() {
        let (mut ours, old) = (sealer("a", &[2, 1], 7), sealer("b", &[1], 7));
        let new = ours.seal(None, b"hello");
        assert_eq!(old.open(&new).unwrap_err(), OpenError::Key);
        let reply = ours.seal(Some(Key::new([1; 32]).mark()), b"hello");
        let opened = old.open(&reply).unwrap();
        assert_eq!((&*opened.payload, opened.key), (b"hello".as_slice(), Some(Key::new([1; 32]).mark())));
        let with_missing_key = ours.seal(Some(Key::new([3; 32]).mark()), b"hello");
        let key = ours.open(&with_missing_key).unwrap().key;
        assert_eq!(key, ours.keyring.in_use(), "a missing key is replaced by the key in use");
    }

    /// If a virtual machine is cloned, or returned to a snapshot of its memory, it continues with the same state.
    #[test]
    fn cloned_virtual_machines_encrypt_different_messages_with_different_nonces() {
        let (mut one, mut other) = (sealer("a", &[1], 7), sealer("a", &[1], 7));
        let nonce = |sealed: &[u8]| sealed[8..24].to_vec();
        let mut seen = BTreeSet::new();
        for n in 0..50u8 {
            let (ours, theirs) = (one.seal(None, &[n, 1]), other.seal(None, &[n, 2]));
            assert!(seen.insert(nonce(&ours)) && seen.insert(nonce(&theirs)), "message {n}");
            assert_eq!(&*one.open(&theirs).unwrap().payload, &[n, 2]);
        }
        assert_eq!(one.seal(None, b"same"), other.seal(None, b"same"), "equal bytes reveal nothing new");
    }

    #[test]
    fn processes_with_different_ids_or_random_seeds_never_share_a_nonce() {
        let mut seen = BTreeSet::new();
        for id in ["a", "b"] {
            for seed in 0..50 {
                let mut sealer = sealer(id, &[1], seed);
                for _ in 0..20 {
                    assert!(seen.insert(sealer.next_unique()));
                }
                sealer.counter = COUNTER_END - 1;
                assert!(seen.insert(sealer.next_unique()), "a worn-out prefix is replaced");
            }
        }
        assert!(!seen.contains(&[0xff; 16]), "the nonce that names keys begins so");
    }
}
