//! The Huffman code for strings in field blocks (RFC 7541 §5.2 and Appendix B).
//!
//! The code is canonical: codes of the same length are consecutive, in the order of their symbols, and follow the last
//! code of the length before. So the lengths alone define the whole code.

use super::HpackError;

/// The end-of-string symbol. It must not occur in a string.
const END: u16 = 256;
/// Length of the longest code, in bits.
const BITS_MAX: usize = 30;

/// Length of each symbol's code, in bits.
#[rustfmt::skip]
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5,
    5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6,
    6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22,
    23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22,
    21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20,
    22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19,
    21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22,
    22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
    30,
];

static CODE: HuffmanCode = HuffmanCode::of(&LENGTHS);

struct HuffmanCode {
    /// Symbol and code length by the next eight bits. Length 0: the code is longer than eight bits.
    short: [(u8, u8); 256],
    /// By code length: the smallest value of [`BITS_MAX`] bits that begins with a longer code.
    longer_from: [u32; BITS_MAX + 1],
    /// By code length: the position of its first symbol in `symbols`, minus its first code.
    offset: [i32; BITS_MAX + 1],
    /// All symbols, ordered by code length, then by value.
    symbols: [u16; 257],
}

impl HuffmanCode {
    const fn of(lengths: &[u8; 257]) -> Self {
        let mut code = Self {
            short: [(0, 0); 256],
            longer_from: [0; BITS_MAX + 1],
            offset: [0; BITS_MAX + 1],
            symbols: [0; 257],
        };
        let (mut next, mut count, mut length) = (0u32, 0, 1);
        while length <= BITS_MAX {
            next <<= 1;
            code.offset[length] = count as i32 - next as i32;
            let mut symbol = 0;
            while symbol < lengths.len() {
                if lengths[symbol] as usize == length {
                    code.symbols[count] = symbol as u16;
                    let mut rest = 0;
                    while length <= 8 && rest < 1 << (8 - length) {
                        code.short[((next as usize) << (8 - length)) + rest] = (symbol as u8, length as u8);
                        rest += 1;
                    }
                    next += 1;
                    count += 1;
                }
                symbol += 1;
            }
            code.longer_from[length] = next << (BITS_MAX - length);
            length += 1;
        }
        code
    }
}

/// Decodes a string and appends it to `text`.
///
/// *Errors*: [`HpackError::Huffman`].
///
/// *Cost*: some ten instructions for each character that is common in headers.
pub(super) fn decode(string: &[u8], text: &mut Vec<u8>) -> Result<(), HpackError> {
    let mut rest = string.iter();
    // `bits` holds the next `count` bits, starting at the highest one. The rest is zero.
    let (mut bits, mut count) = (0u64, 0u32);
    loop {
        while count <= 56
            && let Some(byte) = rest.next()
        {
            bits |= u64::from(*byte) << (56 - count);
            count += 8;
        }
        let (symbol, length) = CODE.short[(bits >> 56) as usize];
        let (symbol, length) =
            if length > 0 { (u16::from(symbol), u32::from(length)) } else { decode_long(bits) };
        if length > count {
            break;
        }
        if symbol == END {
            return Err(HpackError::Huffman);
        }
        text.push(symbol as u8);
        bits <<= length;
        count -= length;
    }
    // The last byte must be padded with ones, and the padding must be shorter than a byte (§5.2).
    let is_padding_valid = count < 8 && bits.leading_ones() >= count;
    if is_padding_valid { Ok(()) } else { Err(HpackError::Huffman) }
}

/// Symbol and length of the code at the start of `bits`, if the code is longer than eight bits.
#[cold]
fn decode_long(bits: u64) -> (u16, u32) {
    let window = (bits >> (64 - BITS_MAX)) as u32;
    let mut length = 9;
    while length < BITS_MAX && window >= CODE.longer_from[length] {
        length += 1;
    }
    let code = (window >> (BITS_MAX - length)) as i32;
    (CODE.symbols[(code + CODE.offset[length]) as usize], length as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes symbols and pads the last byte with ones.
    fn encode(symbols: &[u16]) -> Vec<u8> {
        let mut bits = String::new();
        for symbol in symbols {
            let length = usize::from(LENGTHS[usize::from(*symbol)]);
            let place = CODE.symbols.iter().position(|known| known == symbol).unwrap();
            bits += &format!("{:0length$b}", place as i32 - CODE.offset[length]);
        }
        bits += &"1".repeat(bits.len().next_multiple_of(8) - bits.len());
        (0..bits.len()).step_by(8).map(|at| u8::from_str_radix(&bits[at..at + 8], 2).unwrap()).collect()
    }

    fn decoded(string: &[u8]) -> Result<Vec<u8>, HpackError> {
        let mut text = Vec::new();
        decode(string, &mut text).map(|()| text)
    }

    #[test]
    fn huffman_codes_match_rfc_7541() {
        // A few codes from Appendix B, of several lengths up to the longest.
        for (symbol, code) in [
            (b'0', "00000"),
            (b'a', "00011"),
            (b' ', "010100"),
            (b'X', "11111100"),
            (b'!', "1111111000"),
            (b'\\', "1111111111111110000"),
            (0, "1111111111000"),
            (b'\n', "111111111111111111111111111100"),
            (255, "11111111111111111111101110"),
        ] {
            let filled = format!("{code}{}", "1".repeat(code.len().next_multiple_of(8) - code.len()));
            let bytes: Vec<_> = (0..filled.len())
                .step_by(8)
                .map(|at| u8::from_str_radix(&filled[at..at + 8], 2).unwrap())
                .collect();
            assert_eq!(decoded(&bytes), Ok(vec![symbol]), "{symbol}");
        }
    }

    #[test]
    fn huffman_decoding_returns_every_byte_at_every_bit_offset() {
        let all: Vec<u16> = (0..256).collect();
        let bytes: Vec<u8> = (0..=255).collect();
        for from in 0..8 {
            assert_eq!(decoded(&encode(&all[from..])).unwrap(), bytes[from..]);
        }
        assert_eq!(decoded(b""), Ok(Vec::new()));
    }

    #[test]
    fn invalid_huffman_padding_is_refused() {
        for (string, why) in [
            (&b"\xff"[..], "a whole byte of filling"),
            (b"\x1f\xff", "and behind a character"),
            (b"\x18", "filled with zeros"),
            (b"\xff\xff\xff\xff", "the end's own symbol"),
            (&encode(&[u16::from(b'a'), END, u16::from(b'a')]), "and in between"),
        ] {
            assert_eq!(decoded(string), Err(HpackError::Huffman), "{why}");
        }
    }
}
