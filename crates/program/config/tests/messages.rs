//! Compares the messages about invalid files word for word.
//!
//! Each `tests/rejected/NAME.yaml` is loaded, and its problems are compared with `NAME.expected`. After a change of
//! messages, `RINGWAY_REGENERATE=1 cargo test -p ringway-config --test messages` writes the expected files for review.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::{Path, PathBuf};

/// Files that are accepted with warnings. All other files are refused.
const WARNED: [&str; 14] = [
    "backends-placed-by-lookup",
    "backends-read-anywhere",
    "bootstrap-misspelt",
    "claimed-claims-beyond-gossip",
    "claimed-one-replica",
    "claimed-warnings",
    "haproxy-numbers",
    "haproxy-numbers-of-pods",
    "keys-of-a-former-proxy",
    "warnings",
    "warning-of-a-missing-list",
    "warnings-of-a-proxy",
    "warnings-of-backends",
    "seeds-elsewhere-and-gossip-on-loopback",
];

#[test]
fn invalid_configuration_files_give_their_recorded_messages() {
    let files = fixtures();
    assert!(files.len() > 30, "the fixtures are gone: {} left", files.len());
    let mut differences = Vec::new();
    for file in files {
        let message = said_about(&file);
        let expected = file.with_extension("expected");
        if std::env::var_os("RINGWAY_REGENERATE").is_some() {
            fs::write(&expected, &message).unwrap();
        }
        if fs::read_to_string(&expected).unwrap_or_default() != message {
            differences.push(format!("{}:\n{message}", expected.display()));
        }
    }
    assert!(differences.is_empty(), "messages differ from what is expected:\n{}", differences.join("\n"));
}

#[test]
fn every_configuration_problem_has_a_position_a_remedy_and_accepted_values() {
    for file in fixtures() {
        let list = match ringway_config::load(&file) {
            Ok(loaded) => loaded.warnings,
            Err(problems) => problems.list,
        };
        for problem in list {
            assert!(problem.accepted.is_some() && problem.remedy.is_some(), "{problem}");
            assert!(problem.at.line >= 1 && problem.at.column >= 1, "{problem}");
        }
    }
}

#[test]
fn configuration_file_that_is_missing_not_utf8_or_too_long_is_an_error() {
    let message = ringway_config::load("tests/rejected/no-such-file.yaml").unwrap_err().to_string();
    assert!(message.starts_with("tests/rejected/no-such-file.yaml:1:1: error: cannot be read:"), "{message}");

    let dir = tempfile::tempdir().unwrap();
    let binary = dir.path().join("binary.yaml");
    fs::write(&binary, b"cluster:\n  name: \xff\n").unwrap();
    let problems = ringway_config::load(&binary).unwrap_err();
    assert_eq!((problems.list[0].at.line, problems.list[0].at.column), (2, 9));

    let long = dir.path().join("long.yaml");
    fs::write(&long, vec![b'#'; ringway_config::FILE_BYTES_MAX + 1]).unwrap();
    assert!(ringway_config::load(&long).unwrap_err().to_string().contains("too long"));
}

#[test]
fn gossip_keys_never_appear_in_messages() {
    let dir = tempfile::tempdir().unwrap();
    let secret = "00112233445566778899aabbccddeeff00112233445566778899aabbccddee";
    let keyring = dir.path().join("keyring");
    fs::write(&keyring, format!("{secret}\n")).unwrap();
    let text = format!(
        "cluster: {{ name: shop, replicas: 1, ownership: derived }}\nnode: {{ id: n1, data_dir: ./data }}\n\
         gossip: {{ keyring_file: {} }}\n",
        keyring.display()
    );
    let problems = ringway_config::load_str("f.yaml", &text).unwrap_err();
    let message = problems.to_string();
    assert!(message.contains("line 1 is not a 32-byte key"), "{message}");
    assert!(!message.contains(&secret[..16]), "{message}");
    assert!(!format!("{problems:?}").contains(&secret[..16]));
    let pasted = said_about(Path::new("tests/rejected/key-pasted-into-the-file.yaml"));
    assert!(!pasted.contains("0011") && !pasted.contains("q83v"), "{pasted}");
}

#[cfg(unix)]
#[test]
fn keyring_readable_by_other_users_is_a_warning() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let keyring = dir.path().join("keyring");
    fs::write(&keyring, "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff\n").unwrap();
    let text = format!(
        "cluster: {{ name: shop, replicas: 1, ownership: derived }}\nnode: {{ id: n1, data_dir: ./data }}\n\
         gossip: {{ keyring_file: {} }}\n",
        keyring.display()
    );
    let warnings = |mode| {
        fs::set_permissions(&keyring, fs::Permissions::from_mode(mode)).unwrap();
        let loaded = ringway_config::load_str("f.yaml", &text).unwrap();
        loaded.warnings.iter().filter(|warning| warning.path == "gossip.keyring_file").count()
    };
    assert_eq!((warnings(0o644), warnings(0o600)), (1, 0));
}

fn fixtures() -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir("tests/rejected")
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "yaml"))
        .collect();
    files.sort();
    files
}

fn said_about(file: &Path) -> String {
    let name = file.file_stem().and_then(|stem| stem.to_str()).unwrap();
    match ringway_config::load(file) {
        Err(problems) => {
            assert!(!WARNED.contains(&name), "{name} is refused:\n{problems}");
            format!("{problems}\n")
        }
        Ok(loaded) => {
            assert!(WARNED.contains(&name), "{name} is let through");
            loaded.warnings.iter().map(|warning| format!("{warning}\n")).collect()
        }
    }
}
