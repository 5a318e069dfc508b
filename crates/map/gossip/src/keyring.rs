//! The secret keys that all members of a cluster share, and their rotation.

use std::fmt;
use std::str::FromStr;

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305, XNonce};
use thiserror::Error;

/// Largest number of keys in a ring. Rotation needs two.
pub const KEYS_MAX: usize = 8;
/// Length of a key, in bytes.
pub const KEY_BYTES: usize = 32;
/// Length of the purpose in [`Keyring::derive`], in bytes.
pub const PURPOSE_BYTES: usize = 16;
/// Length of a nonce, in bytes.
pub const NONCE_BYTES: usize = 24;
/// Number of bytes that [`Keyring::seal`] adds: the key's id, the nonce and the tag.
pub const SEAL_BYTES: usize = 2 + NONCE_BYTES + 16;
/// The nonce from whose keystream a key's id is taken. No message uses this nonce (see `seal.rs`).
const KEY_ID_NONCE: [u8; NONCE_BYTES] = [0xff; NONCE_BYTES];
/// The last bytes of the two nonces in [`Key::nonce`]. With the first, a digest of the message is computed; with the
/// second, the message's nonce is derived from that digest.
const DIGEST_NONCE_END: [u8; 8] = *b"digest 1";
const DRAW_NONCE_END: [u8; 8] = *b"nonces 1";
/// The last bytes of a nonce that derives a key. A message's nonce ends in 8 zero bytes (see `seal.rs`).
const SUBKEY_NONCE_END: [u8; 8] = *b"subkey 1";

/// The public name of a key: two bytes of its keystream, which reveal nothing about the key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u16);

impl FromStr for KeyId {
    type Err = &'static str;

    /// Parses exactly the form that `Display` writes.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        let id = u16::from_str_radix(text, 16).ok();
        let id = id.filter(|_| text.len() == 4 && text.bytes().all(digit));
        id.map(Self).ok_or("a key is named by 4 lower-case hex digits")
    }
}

/// Eight bytes of a key's keystream, which reveal nothing about the key. Members use marks to tell each other which
/// keys they have. The first two bytes are the [`KeyId`]; all eight distinguish any two keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyMark(pub u64);

impl KeyMark {
    /// The id of the key.
    #[must_use]
    pub fn id(self) -> KeyId {
        KeyId((self.0 >> 48) as u16)
    }
}

impl fmt::Debug for KeyMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyMark({:016x})", self.0)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}", self.0)
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyId({self})")
    }
}

/// One 32-byte secret key. Its `Debug` form shows only the [`KeyId`].
#[derive(Clone)]
pub struct Key {
    secret: [u8; KEY_BYTES],
    mark: KeyMark,
    cipher: XChaCha20Poly1305,
}

impl Key {
    /// A key from its bytes, which must come from a good random source.
    #[must_use]
    pub fn new(secret: [u8; KEY_BYTES]) -> Self {
        let cipher = XChaCha20Poly1305::new(&secret.into());
        let stream = cipher.encrypt(&KEY_ID_NONCE.into(), [0; 8].as_slice()).unwrap_or_default();
        let mark = KeyMark(stream.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes)));
        Self { secret, mark, cipher }
    }

    /// Parses 64 hex digits, or 43 or 44 characters of standard or URL-safe base64.
    ///
    /// # Errors
    /// [`KeyringError::Key`] with line 0. The error does not contain the text.
    pub fn parse(text: &str) -> Result<Self, KeyringError> {
        parse_hex(text).or_else(|| parse_base64(text)).map(Self::new).ok_or(KeyringError::Key { line: 0 })
    }

    /// The public name of the key.
    #[must_use]
    pub fn id(&self) -> KeyId {
        self.mark.id()
    }

    /// The key's mark, which distinguishes the key from every other key.
    #[must_use]
    pub fn mark(&self) -> KeyMark {
        self.mark
    }

    /// The key in hex, for a line of a keyring file.
    pub(crate) fn to_hex(&self) -> String {
        self.secret.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Derives a key for one purpose. The derived key is the start of this key's keystream under a nonce that contains
    /// the purpose. This key cannot be computed from the derived key. (`XChaCha20` is a pseudo-random function of key
    /// and nonce.)
    fn derive(&self, purpose: &[u8; PURPOSE_BYTES]) -> Self {
        let mut nonce = [0; NONCE_BYTES];
        nonce[..PURPOSE_BYTES].copy_from_slice(purpose);
        nonce[PURPOSE_BYTES..].copy_from_slice(&SUBKEY_NONCE_END);
        let stream = self.cipher.encrypt(&nonce.into(), [0; KEY_BYTES].as_slice()).unwrap_or_default();
        debug_assert!(stream.len() > KEY_BYTES, "the cipher takes every short text");
        let mut secret = [0; KEY_BYTES];
        secret.iter_mut().zip(&stream).for_each(|(byte, stream)| *byte = *stream);
        Self::new(secret)
    }

    /// The nonce of one gossip message: a pseudo-random function of `unique` and of `message`, the text to encrypt.
    /// `unique` differs between all messages of this process.
    ///
    /// `unique` alone is not enough for virtual machines. A machine that is cloned, or returned to a snapshot of its
    /// memory, repeats the same values of `unique`, and would encrypt a different message with a nonce that was already
    /// used.
    ///
    /// *Cost*: one pass of Poly1305 over the message, and two short keystreams.
    pub(crate) fn nonce(&self, unique: [u8; 16], message: &[u8]) -> [u8; 16] {
        let keystream_start = |start: [u8; 16], end: [u8; 8], payload: Payload<'_, '_>| {
            let mut nonce = [0; NONCE_BYTES];
            nonce[..16].copy_from_slice(&start);
            nonce[16..].copy_from_slice(&end);
            let stream = self.cipher.encrypt(&XNonce::from(nonce), payload).unwrap_or_default();
            debug_assert!(stream.len() >= 16, "the cipher takes every length we send");
            stream.first_chunk().copied().unwrap_or_default()
        };
        // The tag of an empty text. It must stay secret, because two tags with the same `unique` reveal the key with
        // which this digest is computed.
        let digest = keystream_start(unique, DIGEST_NONCE_END, Payload { msg: &[], aad: message });
        keystream_start(digest, DRAW_NONCE_END, Payload { msg: &[0; 16], aad: &[] })
    }

    pub(crate) fn cipher(&self) -> &XChaCha20Poly1305 {
        &self.cipher
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.secret == other.secret
    }
}

impl Eq for Key {}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

/// Why a keyring, or a change of a keyring, was refused. The keyring is unchanged. Errors never contain key material.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum KeyringError {
    /// A line is not a key.
    #[error("line {line} is not a 32-byte key in hex (64 digits) or base64 (43 or 44 characters)")]
    Key {
        /// Line number from 1; 0 if the key is not from a file.
        line: usize,
    },
    /// The key is in the keyring already.
    #[error("key {id} is in the keyring already")]
    Duplicate {
        /// The key's name.
        id: KeyId,
    },
    /// There are more keys than [`KEYS_MAX`].
    #[error("a keyring holds at most {KEYS_MAX} keys; remove old ones")]
    TooMany,
    /// The file contains no key.
    #[error("there is no key in it; delete the setting to run without encryption")]
    Empty,
    /// The keyring has no such key.
    #[error("there is no key {id} in the keyring")]
    Unknown {
        /// The requested id.
        id: KeyId,
    },
    /// The key in use cannot be removed.
    #[error("key {id} is in use; use another one first")]
    InUse {
        /// The key's name.
        id: KeyId,
    },
}

/// Why encrypted bytes were not decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Unopened {
    /// The bytes are too short for an encrypted text.
    #[error("it is too short to be sealed")]
    Truncated,
    /// The key is not in the keyring.
    #[error("it is sealed with key {id}, which is not in the keyring")]
    Key {
        /// The key's name.
        id: KeyId,
    },
    /// The bytes were changed on their way, or were encrypted for another context.
    #[error("it was changed on the way, or was sealed for another purpose")]
    Tag,
}

/// The shared keys of a cluster: the first key encrypts, and every key can decrypt. If there is no key, nothing is
/// encrypted.
///
/// To rotate, [`install`](Self::install) the new key, change to it with [`use_key`](Self::use_key), and
/// [`remove`](Self::remove) the old one. Each step must have reached every member before the next step begins. The
/// program is responsible for that.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Keyring {
    /// The keys, beginning with the key in use.
    keys: Vec<Key>,
    accepts_plain: bool,
}

impl Keyring {
    /// No encryption: every process that reaches the socket can take part. For loopback and private networks.
    #[must_use]
    pub fn none() -> Self {
        Self::default()
    }

    /// Parses a keyring file: one key per line (hex or base64). The first key encrypts. `#` begins a comment.
    ///
    /// # Errors
    /// [`KeyringError`], which names the line but never shows its text.
    pub fn parse(text: &str) -> Result<Self, KeyringError> {
        let mut ring = Self::none();
        for (index, line) in text.lines().enumerate() {
            // Each of several joined files may begin with a byte order mark.
            let line = line.trim_start_matches('\u{feff}').split('#').next().unwrap_or_default().trim();
            if line.is_empty() {
                continue;
            }
            ring.install(Key::parse(line).map_err(|_| KeyringError::Key { line: index + 1 })?)?;
        }
        if ring.is_empty() { Err(KeyringError::Empty) } else { Ok(ring) }
    }

    /// Adds a key for decryption. If the ring was empty, the key also encrypts.
    pub fn install(&mut self, key: Key) -> Result<(), KeyringError> {
        if self.keys.contains(&key) {
            return Err(KeyringError::Duplicate { id: key.id() });
        }
        if self.keys.len() >= KEYS_MAX {
            return Err(KeyringError::TooMany);
        }
        self.keys.push(key);
        Ok(())
    }

    /// Makes an installed key the key in use, which encrypts.
    pub fn use_key(&mut self, id: KeyId) -> Result<(), KeyringError> {
        let index = self.keys.iter().position(|k| k.id() == id).ok_or(KeyringError::Unknown { id })?;
        self.keys[..=index].rotate_right(1);
        Ok(())
    }

    /// Removes a key that is not in use.
    ///
    /// # Errors
    /// [`KeyringError::Unknown`], [`KeyringError::InUse`].
    pub fn remove(&mut self, id: KeyId) -> Result<(), KeyringError> {
        match self.keys.iter().position(|k| k.id() == id) {
            None => Err(KeyringError::Unknown { id }),
            Some(0) => Err(KeyringError::InUse { id }),
            Some(index) => {
                self.keys.remove(index);
                Ok(())
            }
        }
    }

    /// Also accepts plain messages, and answers them in plain form, while encryption is being switched on member by
    /// member. Until another keyring without this setting replaces this one, every process that reaches the socket can
    /// take part.
    #[must_use]
    pub fn accept_plain(self) -> Self {
        Self { accepts_plain: true, ..self }
    }

    /// Whether plain messages are accepted.
    #[must_use]
    pub fn accepts_plain(&self) -> bool {
        self.accepts_plain || self.is_empty()
    }

    /// Whether there is no key, so that nothing is encrypted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The ids of the keys, beginning with the one in use.
    pub fn ids(&self) -> impl Iterator<Item = KeyId> + '_ {
        self.keys.iter().map(Key::id)
    }

    /// The marks of the keys, beginning with the one in use.
    pub fn marks(&self) -> impl Iterator<Item = KeyMark> + '_ {
        self.keys.iter().map(Key::mark)
    }

    /// The mark of the key in use.
    #[must_use]
    pub fn in_use(&self) -> Option<KeyMark> {
        self.keys.first().map(Key::mark)
    }

    /// A copy of the keyring in which the key with this mark is in use, if the keyring has that key. Used for replies
    /// to a member that may have no other key.
    #[must_use]
    pub fn led_by(&self, mark: KeyMark) -> Self {
        let mut ring = self.clone();
        if let Some(index) = ring.keys.iter().position(|key| key.mark == mark) {
            ring.keys[..=index].rotate_right(1);
        }
        ring
    }

    /// The secret keys, for a record that is always sent encrypted: the number of keys, then 32 bytes per key,
    /// beginning with the key in use.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = vec![self.keys.len() as u8];
        self.keys.iter().for_each(|key| out.extend_from_slice(&key.secret));
        out
    }

    /// Derives a keyring for one purpose other than gossip. A text that was encrypted for one purpose cannot be
    /// decrypted for another.
    #[must_use]
    pub fn derive(&self, purpose: &[u8; PURPOSE_BYTES]) -> Self {
        let keys = self.keys.iter().map(|key| key.derive(purpose)).collect();
        Self { keys, accepts_plain: self.accepts_plain }
    }

    /// Encrypts (*seals*) a text with the key in use. The result consists of key id, nonce, ciphertext and tag.
    /// `context` is authenticated too, and the receiver must pass the same `context`. Returns `None` if there is no
    /// key.
    ///
    /// *Invariant*: a nonce must be used only once per key. 24 random bytes are enough: among 2^64 messages two share a
    /// nonce with a probability of 2^-65. Do not call this on the keyring of gossip itself, whose nonces follow another
    /// rule: call [`Self::derive`] first.
    #[must_use]
    pub fn seal(&self, nonce: [u8; NONCE_BYTES], context: &[u8], text: &[u8]) -> Option<Vec<u8>> {
        let key = self.keys.first()?;
        let sealed = key.cipher.encrypt(&XNonce::from(nonce), Payload { msg: text, aad: context });
        // Encryption fails only for texts of more than 256 GiB. The receiver would refuse the empty result.
        debug_assert!(sealed.is_ok(), "the cipher takes every length we send");
        let sealed = sealed.unwrap_or_default();
        Some([key.id().0.to_be_bytes().as_slice(), &nonce, &sealed].concat())
    }

    /// Decrypts the result of [`Self::seal`] with whichever key of the ring fits. `sealed` may contain arbitrary bytes.
    ///
    /// # Errors
    /// [`Unopened`]. In that case, no part of the text is returned.
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unopened> {
        self.open_by(context, sealed).map(|(text, _)| text)
    }

    /// Like [`Self::open`], but also returns the mark of the key. The sender can decrypt a reply that is encrypted with
    /// the same key.
    pub fn open_by(&self, context: &[u8], sealed: &[u8]) -> Result<(Vec<u8>, KeyMark), Unopened> {
        if sealed.len() < SEAL_BYTES {
            return Err(Unopened::Truncated);
        }
        let (id, rest) = sealed.split_first_chunk().ok_or(Unopened::Truncated)?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_BYTES>().ok_or(Unopened::Truncated)?;
        let id = KeyId(u16::from_be_bytes(*id));
        // Ids are short, and two keys may share one. So try every key with this id.
        let mut error = Unopened::Key { id };
        for key in self.keys.iter().filter(|key| key.id() == id) {
            match key.cipher.decrypt(&XNonce::from(*nonce), Payload { msg: sealed, aad: context }) {
                Ok(text) => return Ok((text, key.mark)),
                Err(_) => error = Unopened::Tag,
            }
        }
        Err(error)
    }

    pub(crate) fn keys(&self) -> &[Key] {
        &self.keys
    }
}

fn parse_hex(text: &str) -> Option<[u8; KEY_BYTES]> {
    let digits = text.as_bytes();
    if digits.len() != 2 * KEY_BYTES {
        return None;
    }
    let mut out = [0; KEY_BYTES];
    for (byte, pair) in out.iter_mut().zip(digits.chunks_exact(2)) {
        let high = char::from(pair[0]).to_digit(16)?;
        let low = char::from(pair[1]).to_digit(16)?;
        *byte = (high << 4 | low) as u8;
    }
    Some(out)
}

fn parse_base64(text: &str) -> Option<[u8; KEY_BYTES]> {
    let digits = text.strip_suffix('=').unwrap_or(text).as_bytes();
    // 32 bytes are 42 full base64 characters and one more character with the last 4 bits.
    if digits.len() != 43 {
        return None;
    }
    let mut bits = 0u32;
    let mut count = 0;
    let mut out = Vec::with_capacity(KEY_BYTES);
    for digit in digits {
        let sextet = match digit {
            b'A'..=b'Z' => digit - b'A',
            b'a'..=b'z' => digit - b'a' + 26,
            b'0'..=b'9' => digit - b'0' + 52,
            b'+' | b'-' => 62,
            b'/' | b'_' => 63,
            _ => return None,
        };
        bits = bits << 6 | u32::from(sextet);
        count += 6;
        if count >= 8 {
            count -= 8;
            out.push((bits >> count) as u8);
            bits &= (1 << count) - 1;
        }
    }
    if bits != 0 {
        return None;
    }
    out.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEX: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
    const BASE64: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    #[test]
    fn encryption_key_is_parsed_from_hex_or_base64() {
        let hex = Key::parse(HEX).unwrap();
        assert_eq!(hex, Key::parse(BASE64).unwrap());
        assert_eq!(hex, Key::parse(BASE64.trim_end_matches('=')).unwrap());
        let url = Key::parse("__________________________________________8").unwrap();
        assert_eq!(url, Key::new([0xff; 32]));
        for bad in ["", "00", &HEX[1..], "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh9=", "é"] {
            assert_eq!(Key::parse(bad), Err(KeyringError::Key { line: 0 }), "{bad}");
        }
    }

    #[test]
    fn keyring_file_has_one_key_per_line() {
        let ring = Keyring::parse(&format!("# old\n{HEX} # first\n\n{}\n", "11".repeat(32))).unwrap();
        let expected = [Key::parse(HEX).unwrap().id(), Key::new([0x11; 32]).id()];
        assert_eq!(ring.ids().collect::<Vec<_>>(), expected);
        assert_eq!(Keyring::parse("# nothing\n"), Err(KeyringError::Empty));
        assert_eq!(Keyring::parse(&format!("\n{HEX}x")), Err(KeyringError::Key { line: 2 }));
        assert!(matches!(Keyring::parse(&format!("{HEX}\n{BASE64}")), Err(KeyringError::Duplicate { .. })));
        let many: String = (0..=KEYS_MAX).map(|i| format!("{i:02x}").repeat(32) + "\n").collect();
        assert_eq!(Keyring::parse(&many), Err(KeyringError::TooMany));
    }

    #[test]
    fn debug_output_of_a_keyring_hides_the_keys() {
        let ring = Keyring::parse(HEX).unwrap();
        assert!(!format!("{ring:?}").contains("000102"), "keys are never shown");
    }

    #[test]
    fn gossip_key_can_be_removed_only_after_another_key_is_in_use() {
        let (old, new) = (Key::new([1; 32]), Key::new([2; 32]));
        let mut ring = Keyring::none();
        ring.install(old.clone()).unwrap();
        ring.install(new.clone()).unwrap();
        assert_eq!(ring.keys()[0], old);
        assert_eq!(ring.remove(old.id()), Err(KeyringError::InUse { id: old.id() }));
        ring.use_key(new.id()).unwrap();
        assert_eq!(ring.keys()[0], new);
        ring.remove(old.id()).unwrap();
        assert_eq!(ring.use_key(old.id()), Err(KeyringError::Unknown { id: old.id() }));
    }

    #[test]
    fn encoded_keyring_contains_the_keys_in_their_order() {
        let mut ring = Keyring::none();
        (1..=3).for_each(|byte| ring.install(Key::new([byte; 32])).unwrap());
        let bytes = ring.to_bytes();
        assert_eq!((bytes.len(), bytes[0], bytes[1], bytes[33]), (97, 3, 1, 2));
    }

    #[test]
    fn keyring_copy_for_replies_to_a_member_puts_the_key_of_that_member_first() {
        let mut ring = Keyring::none();
        (1..=3).for_each(|byte| ring.install(Key::new([byte; 32])).unwrap());
        let led = ring.led_by(Key::new([3; 32]).mark());
        let expected = [3, 1, 2].map(|b| Key::new([b; 32]).id());
        assert_eq!(led.marks().map(KeyMark::id).collect::<Vec<_>>(), expected);
        assert_eq!(ring.led_by(Key::new([4; 32]).mark()), ring, "never by a key that is not in it");
    }

    #[test]
    fn text_of_a_key_id_has_exactly_four_lowercase_hex_digits() {
        let key = Key::new([3; 32]);
        assert_eq!(key.mark().id(), key.id());
        assert_eq!(key.id().to_string().parse(), Ok(key.id()));
        for bad in ["", "12", "12G4", "12AB", "12345", "+123"] {
            assert!(bad.parse::<KeyId>().is_err(), "{bad}");
        }
    }

    #[test]
    fn message_encrypted_for_one_purpose_or_context_cannot_be_decrypted_for_another() {
        let mut ring = Keyring::none();
        ring.install(Key::new([1; 32])).unwrap();
        let peers = ring.derive(b"ringway purpose1");
        let others = ring.derive(b"ringway purpose2");
        let secrets = [&ring, &peers, &others].map(|ring| ring.keys()[0].secret);
        assert!(secrets[0] != secrets[1] && secrets[1] != secrets[2] && secrets[0] != secrets[2]);
        assert_eq!(ring.derive(b"ringway purpose1"), peers, "the same on every member");

        let sealed = peers.seal([7; NONCE_BYTES], b"from a to b", b"hello").unwrap();
        assert_eq!(sealed.len(), 5 + SEAL_BYTES);
        assert_eq!(peers.open(b"from a to b", &sealed).as_deref(), Ok(b"hello".as_slice()));
        assert_eq!(peers.open(b"from b to a", &sealed), Err(Unopened::Tag));
        assert!(matches!(others.open(b"from a to b", &sealed), Err(Unopened::Key { .. })));
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert!(peers.open(b"from a to b", &changed).is_err(), "byte {at}");
            assert!(peers.open(b"from a to b", &sealed[..at]).is_err(), "cut at {at}");
        }
        assert_eq!(Keyring::none().seal([7; NONCE_BYTES], b"", b"hello"), None);

        let mut rotated = ring.clone();
        rotated.install(Key::new([2; 32])).unwrap();
        rotated.use_key(Key::new([2; 32]).id()).unwrap();
        let rotated = rotated.derive(b"ringway purpose1");
        let opened = rotated.open(b"from a to b", &sealed);
        assert_eq!(opened.as_deref(), Ok(b"hello".as_slice()), "any key opens");
        let sealed = rotated.seal([8; NONCE_BYTES], b"", b"hello").unwrap();
        assert!(matches!(peers.open(b"", &sealed), Err(Unopened::Key { .. })), "the first one seals");
    }
}
