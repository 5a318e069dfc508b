//! The scripts that clients have sent. A client that has sent a script once names it by its digest for keys on all
//! servers, so the proxy loads it where it may be missing.

use std::collections::BTreeMap;
use std::rc::Rc;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use ringway_resp::write;

/// Bytes of scripts that a worker remembers. Then it forgets all; clients send a script again after `NOSCRIPT`.
const SCRIPT_BYTES_MAX: usize = 8 << 20;
/// Number of scripts that a worker or a connection remembers.
pub(crate) const SCRIPTS_MAX: usize = 1_024;

/// The SHA-1 of a script.
pub(crate) type ScriptDigest = [u8; 20];

/// The scripts that one worker has seen.
#[derive(Debug, Default)]
pub(crate) struct Scripts {
    /// The command that loads each script.
    loads: BTreeMap<ScriptDigest, Rc<[u8]>>,
    bytes: usize,
}

impl Scripts {
    pub(crate) fn remember(&mut self, script: &[u8]) {
        let Ok(name) = digest(&SHA1_FOR_LEGACY_USE_ONLY, script).as_ref().try_into() else { return };
        if self.loads.contains_key::<ScriptDigest>(&name) || script.len() > SCRIPT_BYTES_MAX {
            return;
        }
        if self.bytes + script.len() > SCRIPT_BYTES_MAX || self.loads.len() >= SCRIPTS_MAX {
            *self = Self::default();
        }
        self.bytes += script.len();
        self.loads.insert(name, write::command([b"SCRIPT".as_slice(), b"LOAD", script]).into());
    }

    /// The digest that `EVALSHA` names in hex, and the command that loads its script.
    pub(crate) fn find(&self, hex: &[u8]) -> Option<(ScriptDigest, &[u8])> {
        let hex: &[u8; 40] = hex.try_into().ok()?;
        let digit = |position: usize| char::from(hex[position]).to_digit(16).map(|value| value as u8);
        let mut name = ScriptDigest::default();
        for (position, byte) in name.iter_mut().enumerate() {
            *byte = digit(position * 2)? << 4 | digit(position * 2 + 1)?;
        }
        Some((name, self.loads.get(&name)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_is_found_by_its_digest_until_too_many_others_follow() {
        let (mut scripts, name) = (Scripts::default(), b"E0E1F9FABFC9D4800C877A703B823AC0578FF8DB");
        scripts.remember(b"return 1");
        assert_eq!(scripts.find(name).unwrap().1, write::command(["SCRIPT", "LOAD", "return 1"]));
        (0..SCRIPTS_MAX).for_each(|number| scripts.remember(format!("return -{number}").as_bytes()));
        assert!(scripts.find(name).is_none());
    }
}
