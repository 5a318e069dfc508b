//! Encoding and encryption of the traffic between storage nodes.
//!
//! ```text
//! a request:  head (version, cluster, from, to) | 0 = plain, 1 = sealed | the text, or the sealed text
//! a stream:   frames: u32 length | the text, or the sealed text
//! sealed:     u16 key id | 24 bytes nonce | ciphertext (XChaCha20-Poly1305) | 16 bytes tag
//! ```
//!
//! The authenticated data of a request are its purpose, its head and the byte 1. The authenticated data of a frame
//! are its purpose, a head (from the sender of the frame to its receiver), the 16 random bytes of the request that it
//! responds to, and the frame's number. So frames cannot be changed, reordered, omitted, repeated or moved to another
//! stream. A stream that was cut short lacks its end frame.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use bytes::Bytes;
use ringway_member::{KeyMark, Keyring, NONCE_BYTES, PURPOSE_BYTES, SEAL_BYTES};
use ringway_ownership::wire::{Head, put_export, read_export};
use ringway_ownership::{CopyTag, Position};
use ringway_topology::{ClusterName, Epoch, Owner, Partition};

use super::refusal::PeerRefusal;
use super::stream::LENGTH_BYTES;
use crate::replica::{ExportedValue, FRAME_BYTES_MAX};

/// The purpose for which the keys of peer traffic are derived from the gossip keyring.
const KEY_PURPOSE: &[u8; PURPOSE_BYTES] = b"ringway peers v1";
/// Longest frame of a stream, in bytes, without the length in front of it.
pub(crate) const STREAM_FRAME_BYTES_MAX: usize = FRAME_BYTES_MAX + SEAL_BYTES;
/// The maximum number of peers that are remembered as encrypting their requests.
const NODES_MAX: usize = 16_384;
/// Number of random bytes that bind a stream of frames to its request.
pub(crate) const REQUEST_RANDOM_BYTES: usize = 16;

/// The purpose of a request. The purpose is authenticated, so that no request can be used for another purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Messages of the ownership protocol.
    Messages,
    /// A request for a copy of a partition.
    Export,
    /// A request for one value.
    Value,
}

impl Purpose {
    fn label(self) -> &'static [u8] {
        match self {
            Self::Messages => b"messages",
            Self::Export => b"export",
            Self::Value => b"value",
        }
    }
}

/// The purpose of the frames of a copy.
const FRAME_LABEL: &[u8] = b"frame";

/// Encrypts the requests of this node and decrypts those of its peers. All clones share the keys.
#[derive(Debug, Clone)]
pub(crate) struct Sealer {
    pub(crate) cluster: ClusterName,
    pub(crate) me: Owner,
    /// The derived keys; empty when nothing is encrypted. They change with the cluster's keyring.
    keys: Arc<RwLock<Arc<Keyring>>>,
    /// Peers that encrypt their requests. Used only while the keyring accepts plain requests.
    encrypting_peers: Arc<Mutex<BTreeSet<Owner>>>,
}

/// A decrypted request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OpenedRequest {
    pub(crate) from: Owner,
    pub(crate) plaintext: Vec<u8>,
    /// The key that encrypted the request. The response uses the same key, as the sender may have no other.
    pub(crate) key: Option<KeyMark>,
}

impl Sealer {
    pub(crate) fn new(cluster: ClusterName, me: Owner, keyring: &Keyring) -> Self {
        let keys = Arc::new(RwLock::new(Arc::new(keyring.derive(KEY_PURPOSE))));
        Self { cluster, me, keys, encrypting_peers: Arc::default() }
    }

    /// Derives new keys from a gossip keyring. Copies in flight continue under their old keys.
    pub(crate) fn set_keyring(&self, keyring: &Keyring) {
        let keys = Arc::new(keyring.derive(KEY_PURPOSE));
        *self.keys.write().unwrap_or_else(PoisonError::into_inner) = keys;
    }

    fn keys(&self) -> Arc<Keyring> {
        Arc::clone(&self.keys.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Builds the body of a request. It is encrypted with the key in use or, for a receiver that lacks that key, with
    /// the key `key_offset` places after it in the keyring.
    ///
    /// *Errors*: the operating system returned no random bytes.
    ///
    /// *Cost*: one copy of `plaintext`, and its encryption if there is a keyring.
    pub(crate) fn request(
        &self,
        purpose: Purpose,
        to: &Owner,
        key_offset: usize,
        plaintext: &[u8],
    ) -> Result<Vec<u8>, getrandom::Error> {
        let head = self.head(to);
        let keys = self.keys();
        let mut out = Vec::with_capacity(head.len() + 1 + plaintext.len() + SEAL_BYTES);
        out.extend_from_slice(&head);
        let is_sealed = !keys.accepts_plain() || self.encrypts_for(to, key_offset);
        let key = keys.marks().nth(key_offset % keys.marks().count().max(1));
        let Some(key) = key.filter(|_| is_sealed) else {
            out.push(0);
            out.extend_from_slice(plaintext);
            return Ok(out);
        };
        out.push(1);
        let context = [purpose.label(), &out].concat();
        let nonce = random()?;
        // The keyring is copied only for a peer that has missed a change of keys.
        let sealed = match keys.in_use() {
            Some(first) if first == key => keys.seal(nonce, &context, plaintext),
            _ => keys.led_by(key).seal(nonce, &context, plaintext),
        };
        out.extend(sealed.unwrap_or_default());
        Ok(out)
    }

    /// Checks and decrypts the body of a request. The bytes are untrusted.
    pub(crate) fn open(&self, purpose: Purpose, bytes: &[u8]) -> Result<OpenedRequest, PeerRefusal> {
        let (Head { cluster, from, to }, rest) = Head::read(bytes)?;
        if cluster != self.cluster {
            return Err(PeerRefusal::Cluster { theirs: cluster, ours: self.cluster.clone() });
        }
        if to != self.me {
            return Err(PeerRefusal::Receiver { to, me: self.me.clone() });
        }
        let (mode, body) = rest.split_first().ok_or_else(|| PeerRefusal::Malformed("it is empty".into()))?;
        let keys = self.keys();
        match (mode, keys.is_empty()) {
            (0, _) if keys.accepts_plain() => {
                self.remember_encryption(&keys, &from, false);
                Ok(OpenedRequest { from, plaintext: body.to_vec(), key: None })
            }
            (0, _) => Err(PeerRefusal::Unsealed),
            (1, true) => Err(PeerRefusal::NoKeyring),
            (1, false) => {
                let header = &bytes[..bytes.len() - body.len()];
                let context = [purpose.label(), header].concat();
                let (plaintext, key) = keys.open_by(&context, body).map_err(PeerRefusal::Seal)?;
                self.remember_encryption(&keys, &from, true);
                Ok(OpenedRequest { from, plaintext, key: Some(key) })
            }
            _ => Err(PeerRefusal::Malformed("it is neither plain nor sealed".into())),
        }
    }

    /// Whether to encrypt a request to a peer while some nodes have no keyring yet. If `key_offset` is even, this
    /// node does what the peer does in its own requests; if it is odd, the opposite. Each 401 increases the offset.
    fn encrypts_for(&self, to: &Owner, key_offset: usize) -> bool {
        let encrypting_peers = self.encrypting_peers.lock().unwrap_or_else(PoisonError::into_inner);
        encrypting_peers.contains(to) == key_offset.is_multiple_of(2)
    }

    fn remember_encryption(&self, keys: &Keyring, from: &Owner, is_sealed: bool) {
        if keys.is_empty() || !keys.accepts_plain() {
            return;
        }
        let mut encrypting_peers = self.encrypting_peers.lock().unwrap_or_else(PoisonError::into_inner);
        if !is_sealed {
            encrypting_peers.remove(from);
        } else if encrypting_peers.len() < NODES_MAX {
            encrypting_peers.insert(from.clone());
        }
    }

    /// The keys and the numbering of the frames that `from` sends to `to` in response to the request with these random
    /// bytes. The sender of the frames passes the key that encrypted the request, or `None` if the request was plain.
    /// The receiver passes `None`, and accepts every key of its keyring.
    pub(crate) fn stream(
        &self,
        from: &Owner,
        to: &Owner,
        random: &[u8; REQUEST_RANDOM_BYTES],
        key: Option<KeyMark>,
    ) -> FrameSeal {
        let head = Head { cluster: self.cluster.clone(), from: from.clone(), to: to.clone() };
        let mut context = FRAME_LABEL.to_vec();
        head.put(&mut context);
        context.extend_from_slice(random);
        let keys = self.keys();
        let is_plain = key.is_none() && keys.accepts_plain();
        let keys = key.map_or_else(|| Keyring::clone(&keys), |key| keys.led_by(key));
        FrameSeal { keys, is_plain, context, frame_number: 0 }
    }

    fn head(&self, to: &Owner) -> Vec<u8> {
        let mut out = Vec::new();
        Head { cluster: self.cluster.clone(), from: self.me.clone(), to: to.clone() }.put(&mut out);
        out
    }
}

/// A request for a copy of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CopyRequest {
    pub(crate) random: [u8; REQUEST_RANDOM_BYTES],
    pub(crate) partition: Partition,
    pub(crate) tag: CopyTag,
    /// The seq up to which the receiver has applied the log. `None` in a request for all values.
    pub(crate) applied: Option<u64>,
}

impl CopyRequest {
    /// A request with new random bytes.
    pub(crate) fn new(partition: Partition, tag: CopyTag) -> Result<Self, getrandom::Error> {
        Ok(Self { random: random()?, partition, tag, applied: None })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = self.random.to_vec();
        put_export(&mut out, self.partition, &self.tag);
        out.extend(self.applied.into_iter().flat_map(u64::to_be_bytes));
        out
    }

    /// Reads a request for the changes.
    pub(crate) fn decode_with_applied(bytes: &[u8]) -> Result<Self, PeerRefusal> {
        let split = bytes.split_last_chunk();
        let (request, applied) = split.ok_or_else(|| PeerRefusal::Malformed("it ends too early".into()))?;
        Ok(Self { applied: Some(u64::from_be_bytes(*applied)), ..Self::decode(request)? })
    }

    /// Whether the frame of a value has no bytes of it, because the receiver has the value.
    pub(crate) fn omits(&self, value: &ExportedValue) -> bool {
        self.applied.is_some_and(|applied| value.etag.version <= applied)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, PeerRefusal> {
        let split = bytes.split_first_chunk::<REQUEST_RANDOM_BYTES>();
        let (random, rest) = split.ok_or_else(|| PeerRefusal::Malformed("it ends too early".into()))?;
        let (partition, tag) = read_export(rest)?;
        Ok(Self { random: *random, partition, tag, applied: None })
    }
}

/// A request for one value, as it is after a position of the partition's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ValueRequest {
    pub(crate) random: [u8; REQUEST_RANDOM_BYTES],
    pub(crate) partition: Partition,
    /// The responding owner must have applied the log up to this position.
    pub(crate) position: Position,
    pub(crate) key: Bytes,
}

impl ValueRequest {
    /// A request with new random bytes.
    pub(crate) fn new(
        partition: Partition,
        position: Position,
        key: Bytes,
    ) -> Result<Self, getrandom::Error> {
        Ok(Self { random: random()?, partition, position, key })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self { random, partition, position, key } = self;
        let mut out = random.to_vec();
        out.extend_from_slice(&partition.0.to_be_bytes());
        out.extend_from_slice(&position.epoch.0.to_be_bytes());
        out.extend_from_slice(&position.seq.to_be_bytes());
        out.extend_from_slice(key);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, PeerRefusal> {
        let read = || {
            let (random, rest) = bytes.split_first_chunk()?;
            let (partition, rest) = rest.split_first_chunk()?;
            let (epoch, rest) = rest.split_first_chunk()?;
            let (seq, key) = rest.split_first_chunk()?;
            let position =
                Position { epoch: Epoch(u64::from_be_bytes(*epoch)), seq: u64::from_be_bytes(*seq) };
            let (partition, key) = (Partition(u32::from_be_bytes(*partition)), Bytes::copy_from_slice(key));
            Some(Self { random: *random, partition, position, key })
        };
        read().ok_or_else(|| PeerRefusal::Malformed("it ends too early".into()))
    }
}

/// Encrypts or decrypts the frames of one stream, in their order.
#[derive(Debug)]
pub(crate) struct FrameSeal {
    keys: Keyring,
    /// Whether the request was plain, or may have been. Then frames are sent plain, and accepted plain or encrypted.
    is_plain: bool,
    context: Vec<u8>,
    frame_number: u64,
}

impl FrameSeal {
    /// Encrypts the next frame, which `encode` appends to a buffer, and appends it to `out` after its length.
    pub(crate) fn seal(
        &mut self,
        out: &mut Vec<u8>,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), getrandom::Error> {
        let context = self.next_context();
        let start = out.len();
        out.extend_from_slice(&[0; LENGTH_BYTES]);
        if self.is_plain {
            encode(out);
        } else {
            let mut plaintext = Vec::new();
            encode(&mut plaintext);
            out.extend(self.keys.seal(random()?, &context, &plaintext).unwrap_or_default());
        }
        let (length, frame) = out[start..].split_at_mut(LENGTH_BYTES);
        length.copy_from_slice(&(frame.len() as u32).to_be_bytes());
        Ok(())
    }

    /// Decrypts the next frame, which comes without its length.
    pub(crate) fn open(&mut self, sealed: Bytes) -> Result<Bytes, ringway_member::Unopened> {
        let context = self.next_context();
        match self.keys.open(&context, &sealed) {
            // A plain frame has no valid tag, so a frame that does not decrypt counts as plain.
            Err(_) if self.is_plain => Ok(sealed),
            opened => opened.map(Bytes::from),
        }
    }

    fn next_context(&mut self) -> Vec<u8> {
        let context = [self.context.as_slice(), &self.frame_number.to_be_bytes()].concat();
        self.frame_number += 1;
        context
    }
}

fn random<const N: usize>() -> Result<[u8; N], getrandom::Error> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)?;
    Ok(bytes)
}

const _: () = assert!(NONCE_BYTES == 24, "drawn above and in docs/reference/node-contract.md");

#[cfg(test)]
mod tests {
    use ringway_member::{Key, Unopened};
    use ringway_topology::StoreId;

    use super::*;
    use ringway_testkit::document::{NODE_CONTRACT, hex};

    fn owner(name: &str, store: u128) -> Owner {
        Owner { node: name.parse().unwrap(), store: StoreId(store) }
    }

    fn sealer(cluster: &str, me: Owner, key: Option<u8>) -> Sealer {
        let mut ring = Keyring::none();
        if let Some(key) = key {
            ring.install(Key::new([key; 32])).unwrap();
        }
        Sealer::new(cluster.parse().unwrap(), me, &ring)
    }

    #[test]
    fn sealed_message_is_refused_if_the_receiver_the_cluster_or_the_key_is_wrong() {
        let (a, b) = (owner("a", 1), owner("b", 2));
        let ours = sealer("shop", a.clone(), Some(1));
        let theirs = sealer("shop", b.clone(), Some(1));
        let sealed = ours.request(Purpose::Messages, &b, 0, b"hello").unwrap();
        let opened = theirs.open(Purpose::Messages, &sealed).unwrap();
        assert_eq!((&opened.from, opened.plaintext.as_slice()), (&a, b"hello".as_slice()));
        let refused = theirs.open(Purpose::Export, &sealed);
        assert_eq!(refused, Err(PeerRefusal::Seal(Unopened::Tag)), "a batch is no export");

        let label = |me: Owner, cluster: &str, key: Option<u8>| {
            sealer(cluster, me, key).open(Purpose::Messages, &sealed).unwrap_err().label()
        };
        assert_eq!(label(b.clone(), "shop2", Some(1)), "wrong_cluster");
        assert_eq!(label(owner("b", 3), "shop", Some(1)), "wrong_receiver", "another disk");
        assert_eq!(label(b.clone(), "shop", Some(2)), "seal_broken");
        assert_eq!(label(b.clone(), "shop", None), "no_keyring");
        let plain = sealer("shop", a, None).request(Purpose::Messages, &b, 0, b"hello").unwrap();
        assert_eq!(theirs.open(Purpose::Messages, &plain), Err(PeerRefusal::Unsealed));
        assert!(sealer("shop", b, None).open(Purpose::Messages, &plain).is_ok());

        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert!(theirs.open(Purpose::Messages, &changed).is_err(), "byte {at}");
            assert!(theirs.open(Purpose::Messages, &sealed[..at]).is_err(), "cut at {at}");
        }
    }

    fn seal_text(seal: &mut FrameSeal, text: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        seal.seal(&mut out, |frame| frame.extend_from_slice(text)).unwrap();
        out
    }

    #[test]
    fn sealed_copy_frames_open_only_in_order_and_in_their_stream() {
        let (a, b) = (owner("a", 1), owner("b", 2));
        let sealer = sealer("shop", a.clone(), Some(1));
        let tag = CopyTag { epoch: Epoch(1), source: a.clone(), import: 1 };
        let copy_request = CopyRequest::new(Partition(7), tag.clone()).unwrap();
        assert_eq!(CopyRequest::decode(&copy_request.encode()), Ok(copy_request.clone()));
        let mut out = sealer.stream(&a, &b, &copy_request.random, None);
        let frames: Vec<Vec<u8>> = [b"one", b"two"].map(|text| seal_text(&mut out, text)).to_vec();
        let bare = |at: usize| Bytes::copy_from_slice(&frames[at][4..]);

        let mut receiver = sealer.stream(&a, &b, &copy_request.random, None);
        assert_eq!(receiver.open(bare(0)), Ok(Bytes::from_static(b"one")));
        assert_eq!(receiver.open(bare(1)), Ok(Bytes::from_static(b"two")));
        let opened = sealer.stream(&a, &b, &copy_request.random, None).open(bare(1));
        assert_eq!(opened, Err(Unopened::Tag), "the first frame is missing");
        let mut doubled = sealer.stream(&a, &b, &copy_request.random, None);
        assert!(doubled.open(bare(0)).is_ok());
        assert_eq!(doubled.open(bare(0)), Err(Unopened::Tag));
        let other = CopyRequest::new(Partition(7), tag).unwrap();
        assert_eq!(
            sealer.stream(&a, &b, &other.random, None).open(bare(0)),
            Err(Unopened::Tag),
            "another request"
        );
        let opened = sealer.stream(&b, &a, &copy_request.random, None).open(bare(0));
        assert_eq!(opened, Err(Unopened::Tag), "another direction");
    }

    #[test]
    fn request_for_a_value_survives_an_encoding_round_trip() {
        let position = Position { epoch: Epoch(8), seq: 301 };
        let request = ValueRequest::new(Partition(4_711), position, Bytes::from_static(b"cart/7")).unwrap();
        let encoded = request.encode();
        assert_eq!(ValueRequest::decode(&encoded), Ok(request));
        assert_eq!(encoded.len(), 16 + 4 + 8 + 8 + 6);
        assert!((0..36).all(|length| ValueRequest::decode(&encoded[..length]).is_err()));
    }

    #[test]
    fn peer_without_the_new_key_is_reached_with_its_old_key() {
        let (a, b) = (owner("a", 1), owner("b", 2));
        let (ours, theirs) = (sealer("shop", a.clone(), Some(1)), sealer("shop", b.clone(), Some(1)));
        let shared = ours.clone();
        let mut rotated = Keyring::none();
        [2, 1].into_iter().for_each(|key| rotated.install(Key::new([key; 32])).unwrap());
        shared.set_keyring(&rotated);
        let sealed_with_offset = |turn| ours.request(Purpose::Messages, &b, turn, b"hello").unwrap();
        let refused = theirs.open(Purpose::Messages, &sealed_with_offset(0)).unwrap_err();
        assert_eq!((refused.label(), refused.status().as_u16()), ("seal_broken", 401));
        assert!(theirs.open(Purpose::Messages, &sealed_with_offset(1)).is_ok());
        let is_refused = theirs.open(Purpose::Messages, &sealed_with_offset(2)).is_err();
        assert!(is_refused, "with two keys, turn 2 is the key in use again");

        let tag = CopyTag { epoch: Epoch(1), source: a.clone(), import: 1 };
        let copy_request = CopyRequest::new(Partition(7), tag).unwrap();
        let request = theirs.request(Purpose::Export, &a, 0, &copy_request.encode()).unwrap();
        let opened = ours.open(Purpose::Export, &request).unwrap();
        let frame = seal_text(&mut ours.stream(&a, &b, &copy_request.random, opened.key), b"one");
        let opened =
            theirs.stream(&a, &b, &copy_request.random, None).open(Bytes::copy_from_slice(&frame[4..]));
        assert_eq!(opened, Ok(Bytes::from_static(b"one")));
        let fresh = seal_text(&mut ours.stream(&a, &b, &copy_request.random, None), b"one");
        assert!(
            theirs
                .stream(&a, &b, &copy_request.random, None)
                .open(Bytes::copy_from_slice(&fresh[4..]))
                .is_err()
        );
        // After the old key is removed, it neither decrypts nor encrypts any request.
        let mut new = Keyring::none();
        new.install(Key::new([2; 32])).unwrap();
        shared.set_keyring(&new);
        assert_eq!(ours.open(Purpose::Export, &request).unwrap_err().label(), "seal_broken");
        assert!((0..3).all(|turn| theirs.open(Purpose::Messages, &sealed_with_offset(turn)).is_err()));
    }

    /// The keyring of the examples in docs/reference/node-contract.md, their sender `n1` and their receiver `n4`.
    fn documented() -> (Keyring, Owner, Owner) {
        let ring = Keyring::parse(NODE_CONTRACT.value("sealing", "key")).unwrap();
        (ring, owner("n1", 0x3f9c << 112), owner("n4", 0x09aa << 112))
    }

    fn nonce(block: &str) -> [u8; NONCE_BYTES] {
        NODE_CONTRACT.bytes(block, "nonce").try_into().unwrap()
    }

    #[test]
    fn sealed_batch_of_peer_messages_equals_the_documented_example_bytes() {
        let (ring, n1, n4) = documented();
        let mine = Sealer::new("shop".parse().unwrap(), n1.clone(), &ring);
        let theirs = Sealer::new("shop".parse().unwrap(), n4.clone(), &ring);
        let derived = Keyring::parse(NODE_CONTRACT.value("sealing", "derived key")).unwrap();
        assert_eq!(*mine.keys(), derived, "the key is derived as documented");

        let text = NODE_CONTRACT.bytes("sealing", "text");
        let clear = [mine.head(&n4).as_slice(), &[1]].concat();
        let context = [Purpose::Messages.label(), &clear].concat();
        let sealed = mine.keys().seal(nonce("sealing"), &context, &text).unwrap();
        let body = [clear, sealed].concat();
        let derivation = [KEY_PURPOSE.as_slice(), b"subkey 1"].concat();
        let ids: Vec<String> = mine.keys().ids().map(|id| id.to_string()).collect();
        NODE_CONTRACT.shows(
            "sealing",
            &[
                ("key", NODE_CONTRACT.value("sealing", "key").to_owned()),
                ("nonce of the derivation", hex(&derivation)),
                ("derived key", NODE_CONTRACT.value("sealing", "derived key").to_owned()),
                ("its id", ids.concat()),
                ("text", hex(&text)),
                ("nonce", hex(&nonce("sealing"))),
                ("associated data", hex(&context)),
                ("body", hex(&body)),
            ],
        );
        let opened = theirs.open(Purpose::Messages, &body).unwrap();
        assert_eq!((opened.from, opened.plaintext), (n1, text), "and it opens");
    }

    #[test]
    fn request_and_first_frame_of_a_partition_copy_equal_the_documented_bytes() {
        let (ring, n1, n4) = documented();
        let sealer = Sealer::new("shop".parse().unwrap(), n1.clone(), &ring);
        let copy_request = CopyRequest::decode(&NODE_CONTRACT.bytes("export", "text")).unwrap();
        let tag = CopyTag { epoch: Epoch(8), source: n1.clone(), import: 5 };
        assert_eq!((copy_request.partition, &copy_request.tag), (Partition(4_711), &tag));
        NODE_CONTRACT.shows("export", &[("text", hex(&copy_request.encode()))]);

        let mut frames = sealer.stream(&n1, &n4, &copy_request.random, None);
        let text = NODE_CONTRACT.bytes("frames", "start");
        let context = frames.next_context();
        let sealed = sealer.keys().seal(nonce("sealed frame"), &context, &text).unwrap();
        let frame = [(sealed.len() as u32).to_be_bytes().as_slice(), &sealed].concat();
        NODE_CONTRACT.shows(
            "sealed frame",
            &[
                ("nonce", hex(&nonce("sealed frame"))),
                ("associated data", hex(&context)),
                ("frame", hex(&frame)),
            ],
        );
        let opened =
            sealer.stream(&n1, &n4, &copy_request.random, None).open(Bytes::copy_from_slice(&frame[4..]));
        assert_eq!(opened, Ok(Bytes::from(text)), "and it opens");
    }
}
