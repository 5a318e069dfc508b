//! Checks that every example in the documents is read by a test.

use std::path::Path;

use ringway_testkit::document::{CONTROL, Document, NODE_CONTRACT};

/// The tests that read each block of examples.
const READERS: [(Document, &str, &[&str]); 16] = [
    (
        NODE_CONTRACT,
        "write",
        &["crates/proxy/proxy/src/screening/headers/tests.rs", "crates/store/node/src/contract.rs"],
    ),
    (
        NODE_CONTRACT,
        "read",
        &["crates/proxy/proxy/src/screening/headers/tests.rs", "crates/store/node/src/contract.rs"],
    ),
    (
        NODE_CONTRACT,
        "session",
        &["crates/proxy/proxy/src/routing/session.rs", "crates/store/node/src/contract.rs"],
    ),
    (
        NODE_CONTRACT,
        "answers",
        &[
            "crates/proxy/proxy/src/screening/headers/tests.rs",
            "crates/store/node/src/contract.rs",
            "crates/store/node/tests/owners/data.rs",
            "crates/store/node/tests/owners/takeover.rs",
        ],
    ),
    (NODE_CONTRACT, "head", &["crates/store/ownership/src/wire/tests.rs"]),
    (NODE_CONTRACT, "stream", &["crates/store/node/src/peer/link.rs"]),
    (NODE_CONTRACT, "export", &["crates/store/node/src/peer/seal.rs"]),
    (NODE_CONTRACT, "sealing", &["crates/store/node/src/peer/seal.rs"]),
    (NODE_CONTRACT, "sealed frame", &["crates/store/node/src/peer/seal.rs"]),
    (NODE_CONTRACT, "messages", &["crates/store/ownership/src/wire/tests.rs"]),
    (NODE_CONTRACT, "writes", &["crates/store/node/src/replica/tests.rs"]),
    (NODE_CONTRACT, "results", &["crates/store/node/src/replica/tests.rs"]),
    (NODE_CONTRACT, "frames", &["crates/store/node/src/replica/tests.rs"]),
    (NODE_CONTRACT, "checksum", &["crates/store/node/src/replica/tests.rs"]),
    (CONTROL, "terms", &["crates/map/control/tests/records.rs"]),
    (CONTROL, "records", &["crates/map/control/tests/records.rs"]),
];

/// The longest run of hex digits that may stand outside the examples. A longer run counts as bytes, and bytes belong
/// in an example, which a test reads.
const HEX_DIGITS_MAX: usize = 12;

#[test]
fn every_example_in_the_protocol_documents_is_read_by_a_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    for document in [NODE_CONTRACT, CONTROL] {
        let shown: Vec<&str> = document.blocks().iter().map(|(name, _)| *name).collect();
        let here = READERS.iter().filter(|(of, ..)| of.path == document.path);
        let read: Vec<&str> = here.map(|(_, block, _)| *block).collect();
        assert_eq!(shown, read, "{}: name here the test that reads a new block", document.path);
    }
    for (document, block, readers) in READERS {
        for reader in readers {
            let text = std::fs::read_to_string(root.join(reader)).unwrap();
            assert!(
                text.contains(&format!("\"{block}\"")),
                "{reader} does not read `{block}` of {}",
                document.path
            );
        }
    }
}

#[test]
fn text_outside_the_examples_of_the_protocol_document_has_no_bytes_or_headers() {
    for line in NODE_CONTRACT.prose() {
        let digits = line.split(|c: char| !c.is_ascii_hexdigit()).map(str::len).max();
        assert!(digits <= Some(HEX_DIGITS_MAX), "no test reads these bytes: {line}");
        let header = line.split('`').any(|code| code.starts_with("Ringway-") && code.contains(": "));
        assert!(!header, "no test reads this header: {line}");
    }
}
