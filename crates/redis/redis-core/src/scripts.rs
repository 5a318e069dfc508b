//! The scripts that clients have sent. A client that has sent a script once names it by its digest for keys on all
//! servers, so the proxy loads it where it may be missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringway_resp::request::{self, Request};
use ringway_resp::script::{Reach, key_arguments, literal_prefixes, may_build_keys, may_change_database};
use ringway_resp::write;

/// Bytes of scripts that a pool remembers. Then it forgets all; clients send a script again after `NOSCRIPT`.
const SCRIPT_BYTES_MAX: usize = 32 << 20;
/// Number of scripts that a pool or a connection remembers.
pub(crate) const SCRIPTS_MAX: usize = 4_096;

/// The SHA-1 of a script.
pub type ScriptDigest = [u8; 20];

/// The scripts that the clients of a pool have sent to any worker.
#[derive(Debug, Default)]
pub struct Scripts {
    known: BTreeMap<ScriptDigest, Arc<Script>>,
    bytes: usize,
    last_serial: u64,
}

/// A script that a connection can load.
#[derive(Debug)]
pub struct Script {
    /// A script gets a new number when it is sent after `SCRIPT FLUSH`, so every connection loads it again.
    pub(crate) serial: u64,
    /// The command that loads the script.
    pub(crate) load: Vec<u8>,
    /// Which data the script uses.
    pub reach: Reach,
    /// The script may use keys that it does not declare.
    pub may_build_keys: bool,
    /// The starts of such keys that stand in its text.
    pub literal_prefixes: Vec<String>,
    /// The numbers of the items of `ARGV` that it uses as keys.
    pub key_arguments: BTreeSet<usize>,
    /// The script may use another database than that of its call.
    pub may_change_database: bool,
}

impl Scripts {
    /// Whether a script is known.
    #[must_use]
    pub fn has(&self, digest: &ScriptDigest) -> bool {
        self.known.contains_key(digest)
    }

    /// The script with this digest.
    #[must_use]
    pub fn get(&self, digest: &ScriptDigest) -> Option<&Arc<Script>> {
        self.known.get(digest)
    }

    /// Remembers a script.
    pub fn add(&mut self, digest: ScriptDigest, text: &[u8]) {
        if self.has(&digest) || text.len() > SCRIPT_BYTES_MAX {
            return;
        }
        if self.bytes + text.len() > SCRIPT_BYTES_MAX || self.known.len() >= SCRIPTS_MAX {
            self.flush();
        }
        (self.bytes, self.last_serial) = (self.bytes + text.len(), self.last_serial + 1);
        let load = write::command([b"SCRIPT".as_slice(), b"LOAD", text]);
        let reach = Reach::of(text);
        let script = Script {
            serial: self.last_serial,
            load,
            reach,
            may_build_keys: reach != Reach::Nothing && may_build_keys(text),
            literal_prefixes: literal_prefixes(text),
            key_arguments: key_arguments(text),
            may_change_database: may_change_database(text),
        };
        self.known.insert(digest, Arc::new(script));
    }

    /// Forgets all scripts, and so what the connections have loaded.
    pub fn flush(&mut self) {
        *self = Self { last_serial: self.last_serial, ..Self::default() };
    }

    /// The script that a command names by its digest.
    #[must_use]
    pub fn named_by(&self, request: Request<'_>) -> Option<&Arc<Script>> {
        let is_by_digest = request.has_word(0, "EVALSHA") || request.has_word(0, "EVALSHA_RO");
        if is_by_digest { self.by_hex_digest(request.word(1)) } else { None }
    }

    /// The script with this digest, as clients write it.
    #[must_use]
    pub fn by_hex_digest(&self, hex: &[u8]) -> Option<&Arc<Script>> {
        let hex: &[u8; 40] = hex.try_into().ok()?;
        let digit = |position: usize| char::from(hex[position]).to_digit(16).map(|value| value as u8);
        let mut digest = ScriptDigest::default();
        for (position, byte) in digest.iter_mut().enumerate() {
            *byte = digit(position * 2)? << 4 | digit(position * 2 + 1)?;
        }
        self.known.get(&digest)
    }

    /// The scripts that a command or a transaction names.
    pub(crate) fn named_in(&self, commands: &[u8]) -> Vec<&Script> {
        let mut named = Vec::new();
        request::for_each(commands, |request| named.extend(self.named_by(request).map(|script| &**script)));
        named
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_is_found_by_its_digest_until_too_many_others_follow_and_then_has_a_new_serial() {
        let (mut scripts, command) = (Scripts::default(), write::command(["evalsha", &"aB".repeat(20), "0"]));
        scripts.add([0xab; 20], b"return 1");
        assert_eq!(scripts.named_in(&command)[0].load, write::command(["SCRIPT", "LOAD", "return 1"]));
        for number in 0..SCRIPTS_MAX {
            scripts.add(std::array::from_fn(|at| (number >> (at % 2 * 8)) as u8), b"return 2");
        }
        assert!(scripts.named_in(&command).is_empty());
        scripts.add([0xab; 20], b"return 1");
        assert!(scripts.named_in(&command)[0].serial > 1);
    }
}
