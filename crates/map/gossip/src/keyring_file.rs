//! The keyring file, which a person or a member writes. A member rewrites it when the cluster's keys change.
//!
//! ```text
//! # ringway keyring: version 3, check 5b1a9c02d4e7f610
//! # (what to know about the file)
//! 9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08 # 1c7e, seals
//! 60303ae22b998861bce3b28f33eec1be758a213c86c93c076dbe9f558c11c752 # a90b
//! ```
//!
//! The version in the first line is valid only if the checksum after `check` matches the version and the keys below. A
//! file whose keys were changed by hand therefore has no version, and does not change the keys of other members.

use std::str::FromStr;

use xxhash_rust::xxh3::xxh3_64;

use crate::keyring::{Keyring, KeyringError};

/// Start of the line with the version of the cluster's keyring.
const VERSION_LINE: &str = "# ringway keyring: version ";
/// The text between the version and the checksum.
const CHECK: &str = ", check ";
/// Advice for a person who reads the file.
const NOTE: &str = "\
# The first key seals (encrypts), and every key opens (decrypts). Change the keys with `ringway keys` at any member.
# A change by hand applies to this member only, until the cluster's keyring replaces this file and its comments.
";

/// The content of a keyring file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyringFile {
    /// The keys.
    pub keyring: Keyring,
    /// The version of the cluster's keyring; 0 if a person wrote or changed the file.
    pub version: u64,
}

impl KeyringFile {
    /// Parses a file that a person or a member wrote.
    pub fn parse(text: &str) -> Result<Self, KeyringError> {
        let text = text.trim_start_matches('\u{feff}');
        let keyring = Keyring::parse(text)?;
        let version_and_check =
            text.lines().find_map(|line| line.strip_prefix(VERSION_LINE)?.split_once(CHECK));
        let version = version_and_check.and_then(|(version, check)| {
            let version = u64::from_str(version).ok()?;
            let is_valid = u64::from_str_radix(check.trim(), 16).ok()? == self::check(version, &keyring);
            is_valid.then_some(version)
        });
        Ok(Self { keyring, version: version.unwrap_or(0) })
    }

    /// The text of the file that a member writes. It contains the secret keys, so only the member may have permission
    /// to read the file.
    #[must_use]
    pub fn text(&self) -> String {
        let Self { keyring, version } = self;
        let mut out = format!("{VERSION_LINE}{version}{CHECK}{:016x}\n{NOTE}", check(*version, keyring));
        for (index, key) in keyring.keys().iter().enumerate() {
            let role = if index == 0 { ", seals" } else { "" };
            out.push_str(&format!("{} # {}{role}\n", key.to_hex(), key.id()));
        }
        out
    }
}

/// A checksum that detects changes by hand. It does not detect forgery: anyone who can write the file can
/// compute it.
fn check(version: u64, keyring: &Keyring) -> u64 {
    let mut bytes = version.to_be_bytes().to_vec();
    keyring.marks().for_each(|mark| bytes.extend_from_slice(&mark.0.to_be_bytes()));
    xxh3_64(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyring::Key;

    fn ring(keys: &[u8]) -> Keyring {
        let mut ring = Keyring::none();
        keys.iter().for_each(|key| ring.install(Key::new([*key; 32])).unwrap());
        ring
    }

    #[test]
    fn written_keyring_file_is_read_back_with_its_version() {
        let file = KeyringFile { keyring: ring(&[2, 1]), version: 7 };
        let text = file.text();
        assert_eq!(KeyringFile::parse(&text), Ok(file.clone()));
        assert_eq!(Keyring::parse(&text), Ok(file.keyring), "and any older reader reads the keys");
        assert!(text.starts_with("# ringway keyring: version 7, check "), "{text}");
    }

    #[test]
    fn keyring_file_changed_by_hand_has_no_version() {
        let text = KeyringFile { keyring: ring(&[2, 1]), version: 7 }.text();
        let lines: Vec<&str> = text.lines().collect();
        let keys = [lines[3], lines[4]];
        let swapped = format!("{}\n{}\n{}\n", lines[0], keys[1], keys[0]);
        let fewer = format!("{}\n{}\n", lines[0], keys[0]);
        let more = format!("{text}{}\n", "03".repeat(32));
        let later = text.replacen("version 7", "version 8", 1);
        let bare = format!("{}\n", "02".repeat(32));
        let odd = text.replacen("check ", "check x", 1);
        for changed in [swapped, fewer, more, later, bare, odd] {
            assert_eq!(KeyringFile::parse(&changed).unwrap().version, 0, "{changed}");
        }
        let commented = format!("# mine\n{text}# more\n");
        assert_eq!(KeyringFile::parse(&commented).unwrap().version, 7, "comments change nothing");
        assert_eq!(KeyringFile::parse("# nothing\n"), Err(KeyringError::Empty));
    }
}
