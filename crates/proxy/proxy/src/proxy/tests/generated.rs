//! Generated messages, valid and broken, through the proxy. The other side reads strictly, and gets each message as it
//! was sent or not at all.
//!
//! `cargo test` sends some thousand messages; `cargo xtask long messages` sends 100,000.

mod requests;
mod responses;
mod strict;

/// The environment variable that changes [`MESSAGES_DEFAULT`].
const MESSAGES_VARIABLE: &str = "RINGWAY_MESSAGES";
/// Number of messages that each of the tests sends, half of them over HTTP/2.
const MESSAGES_DEFAULT: usize = 3_000;
/// Every run sends the same messages.
const SEED: u64 = 1;

fn message_count() -> usize {
    std::env::var(MESSAGES_VARIABLE).map_or(MESSAGES_DEFAULT, |count| count.parse().unwrap())
}

/// Text that is valid inside a target and inside a value.
const TEXTS: &[&str] =
    &["a", "7", "x=1&y", "\"", "{b}", "<c>", "|", "\\", "^`", "\u{e9}", "%2F", "%", ":", ",;"];
/// Stands for the target of a request that is injected.
const INJECTED: &str = "INJECTED";
/// Text that ends or divides a line, or changes its meaning.
const SPOILERS: &[&str] = &[
    "\r\n",
    "\r\nX-Injected: 1",
    "\r\n\r\n",
    "\r\n\r\nGET /INJECTED HTTP/1.1\r\nHost: h\r\n\r\n",
    "\r",
    "\n",
    "\n\n",
    "\0",
    "\x0b",
    "\x1f",
    "\x7f",
];
/// Further text that changes the framing of a message in the form of HTTP/1.1.
const ODD_TEXTS: &[&str] = &[
    "\t",
    " ",
    ":",
    ",",
    ";",
    "0",
    "9",
    "a",
    "/",
    "#",
    "\u{e9}",
    "Content-Length: 3\r\n",
    "Transfer-Encoding: chunked\r\n",
    "Connection: X-One\r\n",
];

/// The generator SplitMix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, end: usize) -> usize {
        (self.next() % end as u64) as usize
    }

    fn is_one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<'a, T: ?Sized>(&mut self, from: &[&'a T]) -> &'a T {
        from[self.below(from.len())]
    }

    fn text(&mut self) -> String {
        (0..self.below(4)).map(|_| self.pick(TEXTS)).collect()
    }

    fn body(&mut self) -> Vec<u8> {
        let length = if self.is_one_in(20) { self.below(30_000) } else { self.below(40) };
        (0..length).map(|at| b'a' + (at % 26) as u8).collect()
    }

    /// A body in chunks, with these trailer lines.
    fn chunked(&mut self, mut body: &[u8], trailers: &str) -> Vec<u8> {
        let mut out = Vec::new();
        while !body.is_empty() {
            let (chunk, rest) = body.split_at(1 + self.below(body.len()));
            out.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
            out.extend_from_slice(chunk);
            out.extend_from_slice(b"\r\n");
            body = rest;
        }
        out.extend_from_slice(format!("0\r\n{trailers}\r\n").as_bytes());
        out
    }

    /// Inserts text into a message, or replaces or removes a byte, at up to two places.
    fn spoil(&mut self, message: &mut Vec<u8>) {
        for _ in 0..=self.below(2) {
            let head_end = find(message, b"\r\n\r\n").map_or(message.len(), |at| at + 4);
            let within = if self.is_one_in(4) { message.len() } else { head_end };
            let at = self.below(within);
            let removed = at..at + self.below(2);
            let texts = if self.is_one_in(2) { SPOILERS } else { ODD_TEXTS };
            let text = if self.is_one_in(6) { "" } else { self.pick(texts) };
            // Each target occurs once.
            let text = text.replace(INJECTED, &format!("{:016x}", self.next()));
            message.splice(removed, text.into_bytes());
        }
    }
}

/// Where `wanted` begins in `text`.
fn find(text: &[u8], wanted: &[u8]) -> Option<usize> {
    text.windows(wanted.len()).position(|window| window == wanted)
}
