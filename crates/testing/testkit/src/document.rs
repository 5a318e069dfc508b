//! Reads the examples in the documentation, so that tests can compare them with the code.
//!
//! Examples stand in named blocks:
//!
//! ````text
//! ```text example head
//! head: 010473686f70…
//! ```
//! ````
//!
//! Each line is a label, a colon, a space, and the value that the code writes or reads: bytes in hex, or text.
//! crates/map/control/tests/documents.rs checks that a test reads every block, and that hex examples stand in blocks
//! only.

/// The protocol that a storage node speaks.
pub const NODE_CONTRACT: Document = Document { path: "docs/reference/node-contract.md" };
/// The records that gossip carries.
pub const CONTROL: Document = Document { path: "docs/internals/control-plane.md" };

/// The first line of a block of examples begins with this; the block's name follows.
const OPENING: &str = "```text example ";

/// A document and its examples.
#[derive(Debug, Clone, Copy)]
pub struct Document {
    /// The path below the root of the workspace.
    pub path: &'static str,
}

/// A block of examples: its name, and its lines as (label, value).
pub type Block = (&'static str, Vec<(&'static str, &'static str)>);

impl Document {
    /// Every block of examples, in order.
    pub fn blocks(&self) -> Vec<Block> {
        let mut blocks: Vec<Block> = Vec::new();
        let mut inside = false;
        for line in self.text().lines() {
            if let Some(name) = line.strip_prefix(OPENING) {
                blocks.push((name, Vec::new()));
                inside = true;
            } else if line.starts_with("```") {
                inside = false;
            } else if inside {
                let Some(example) = line.split_once(": ") else {
                    panic!("{}: `{line}` is not `label: value`", self.path);
                };
                blocks.last_mut().into_iter().for_each(|(_, lines)| lines.push(example));
            }
        }
        blocks
    }

    /// The document without its examples.
    pub fn prose(&self) -> Vec<&'static str> {
        let mut inside = false;
        let outside = |line: &&'static str| {
            inside = line.starts_with(OPENING) || (inside && !line.starts_with("```"));
            !inside
        };
        self.text().lines().filter(outside).collect()
    }

    /// The lines of the block with this name. Exactly one block must have the name.
    pub fn block(&self, name: &str) -> Vec<(&'static str, &'static str)> {
        let mut found: Vec<Block> = self.blocks();
        found.retain(|(block, _)| *block == name);
        assert!(found.len() == 1, "{} has {} blocks of examples `{name}`, not one", self.path, found.len());
        found.remove(0).1
    }

    /// The value of one line.
    pub fn value(&self, block: &str, what: &str) -> &'static str {
        match self.block(block).iter().find(|(line, _)| *line == what) {
            Some((_, value)) => value,
            None => panic!("{}, block `{block}`, has no `{what}`", self.path),
        }
    }

    /// The value of one line of hex, as bytes.
    pub fn bytes(&self, block: &str, what: &str) -> Vec<u8> {
        let hex = self.value(block, what);
        let byte = |at: usize| hex.get(at..at + 2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        let bytes = (0..hex.len()).step_by(2).map(byte).collect::<Option<Vec<u8>>>();
        bytes.unwrap_or_else(|| panic!("{}, block `{block}`: `{what}` is not hex", self.path))
    }

    /// Fails unless the block holds exactly these lines, in this order.
    pub fn shows(&self, block: &str, expected: &[(&str, String)]) {
        let text = |lines: &mut dyn Iterator<Item = (&str, &str)>| -> String {
            lines.map(|(what, value)| format!("{what}: {value}\n")).collect()
        };
        let found = text(&mut self.block(block).into_iter());
        let expected = text(&mut expected.iter().map(|(what, value)| (*what, value.as_str())));
        assert!(found == expected, "{}, block `{block}`, should be\n{expected}and is\n{found}", self.path);
    }

    /// Read at run time, so that a change of the docs compiles nothing.
    fn text(&self) -> &'static str {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(self.path);
        std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", self.path)).leak()
    }
}

/// Bytes in lower-case hex, as in the documents.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
