use super::*;

type Pairs = Vec<(String, String)>;

fn decode(decoder: &mut HpackDecoder, block: &[u8]) -> Result<Pairs, HpackError> {
    let mut fields = Vec::new();
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    decoder
        .decode(block, &mut Vec::new(), |name, value| fields.push((text(name), text(value))))
        .map(|()| fields)
}

fn bytes(hex: &str) -> Vec<u8> {
    let digits: String = hex.split_whitespace().collect();
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

fn pairs(fields: &[(&str, &str)]) -> Pairs {
    fields.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// RFC 7541, Appendix C.3 and C.4: three requests on one connection, without and with Huffman code.
#[test]
fn hpack_request_examples_of_rfc_7541_are_decoded() {
    let plain = [
        "8286 8441 0f77 7777 2e65 7861 6d70 6c65 2e63 6f6d",
        "8286 84be 5808 6e6f 2d63 6163 6865",
        "8287 85bf 400a 6375 7374 6f6d 2d6b 6579 0c63 7573 746f 6d2d 7661 6c75 65",
    ];
    let coded = [
        "8286 8441 8cf1 e3c2 e5f2 3a6b a0ab 90f4 ff",
        "8286 84be 5886 a8eb 1064 9cbf",
        "8287 85bf 4088 25a8 49e9 5ba9 7d7f 8925 a849 e95b b8e8 b4bf",
    ];
    for blocks in [plain, coded] {
        let mut decoder = HpackDecoder::new(1 << 20);
        let authority = (":authority", "www.example.com");
        let http = [(":method", "GET"), (":scheme", "http"), (":path", "/"), authority];
        assert_eq!(decode(&mut decoder, &bytes(blocks[0])), Ok(pairs(&http)));
        let second = [&http[..], &[("cache-control", "no-cache")]].concat();
        assert_eq!(decode(&mut decoder, &bytes(blocks[1])), Ok(pairs(&second)));
        let https = [(":method", "GET"), (":scheme", "https"), (":path", "/index.html"), authority];
        let third = [&https[..], &[("custom-key", "custom-value")]].concat();
        assert_eq!(decode(&mut decoder, &bytes(blocks[2])), Ok(pairs(&third)));
    }
}

/// Appendix C.5: responses with a table of 256 bytes, so that the oldest fields are evicted.
#[test]
fn hpack_table_evicts_the_oldest_entries() {
    let mut decoder = HpackDecoder::new(1 << 20);
    assert_eq!(decode(&mut decoder, &bytes("3fe1 01")), Ok(Vec::new()), "256 bytes from now on");
    let date = "Mon, 21 Oct 2013 20:13:21 GMT";
    let block =
        "4803 3330 3258 0770 7269 7661 7465 611d 4d6f 6e2c 2032 3120 4f63 7420 3230 3133 2032 303a 3133 3a32
                 3120 474d 546e 1768 7474 7073 3a2f 2f77 7777 2e65 7861 6d70 6c65 2e63 6f6d";
    let (private, location) = (("cache-control", "private"), ("location", "https://www.example.com"));
    let first = [(":status", "302"), private, ("date", date), location];
    assert_eq!(decode(&mut decoder, &bytes(block)), Ok(pairs(&first)));
    let second = [(":status", "307"), private, ("date", date), location];
    assert_eq!(decode(&mut decoder, &bytes("4803 3330 37c1 c0bf")), Ok(pairs(&second)));
    assert_eq!(decode(&mut decoder, &[0x80 | 65]).unwrap(), pairs(&[private]));
    assert_eq!(decode(&mut decoder, &[0x80 | 66]), Err(HpackError::Index), "302 had to go");

    let mut large = vec![0x40, 1, b'a', 0x7f, 0x82, 1];
    large.extend([b'b'; 257]);
    assert_eq!(decode(&mut decoder, &large).unwrap()[0].1.len(), 257);
    assert_eq!(decode(&mut decoder, &[0x80 | 62]), Err(HpackError::Index), "too large a field empties it");
}

#[test]
fn malformed_hpack_blocks_are_refused() {
    for (block, error) in [
        (&[0x80][..], HpackError::Index),
        (&[0xff, 0], HpackError::Index),
        (&[0xff], HpackError::Short),
        (&[0xff, 0x80, 0x80, 0x80, 0x80, 0], HpackError::Number),
        (&[0x40, 1], HpackError::Short),
        (&[0x40, 1, b'a'], HpackError::Short),
        (&[0x40, 1, b'a', 0x7f, 0xff, 0xff, 0xff, 0x7f], HpackError::Short),
        (&[0, 0x81, 0, 0], HpackError::Huffman),
        (&[0x3f, 0xe2, 0x1f], HpackError::Size),
        (&[0x82, 0x20], HpackError::Size),
    ] {
        assert_eq!(decode(&mut HpackDecoder::new(1 << 20), block), Err(error), "{block:x?}");
    }
    assert_eq!(
        decode(&mut HpackDecoder::new(1 << 20), &[0x3f, 0xe1, 0x1f, 0x82]).unwrap().len(),
        1,
        "4,096 are allowed"
    );
}

/// One byte can refer to an entry of 4 KiB. The size of the decoded block is limited, however short the block is.
#[test]
fn hpack_bomb_is_refused() {
    let mut kept = vec![0x40, 1, b'a'];
    kept.extend([0x7f, 0xe0, 0x1e]);
    kept.extend([b'v'; 4_096 - 32 - 1]);
    let mut decoder = HpackDecoder::new(64 << 10);
    assert_eq!(decode(&mut decoder, &kept).unwrap().len(), 1);
    assert_eq!(decode(&mut decoder, &[0xbe; 16]).unwrap().len(), 16);
    assert_eq!(decode(&mut decoder, &[0xbe; 17]), Err(HpackError::Bomb));
}

#[test]
fn encoded_hpack_fields_are_decoded_unchanged() {
    let long = "v".repeat(20_000);
    for length in [0, 126, 127, 128, 254, 255, 256, 16_510, 16_511, 16_512] {
        let mut out = OutputBuffer::none();
        put_no_table(&mut out);
        put_status(&mut out, 200);
        put_status(&mut out, 431);
        put_field(&mut out, b"Content-Type", b"text/plain");
        put_field(&mut out, b"X-Custom", &long.as_bytes()[..length]);
        let fields = decode(&mut HpackDecoder::new(1 << 20), &out).unwrap();
        let expected = pairs(&[
            (":status", "200"),
            (":status", "431"),
            ("content-type", "text/plain"),
            ("x-custom", &long[..length]),
        ]);
        assert!(fields == expected, "{length}");
    }
}

#[test]
fn hpack_content_length_is_encoded_in_decimal() {
    for length in [0, 9, 10, 128, 1 << 40, u64::MAX] {
        let mut out = OutputBuffer::none();
        put_length_field(&mut out, length);
        let expected = pairs(&[("content-length", &length.to_string())]);
        assert_eq!(decode(&mut HpackDecoder::new(1 << 20), &out), Ok(expected));
    }
}

/// Each name that is replaced by an index must get the right index.
#[test]
fn hpack_static_table_indexes_match_their_names() {
    for name in [
        "via",
        "age",
        "date",
        "etag",
        "vary",
        "server",
        "location",
        "set-cookie",
        "content-type",
        "cache-control",
        "last-modified",
        "content-length",
        "content-encoding",
    ] {
        let mut out = OutputBuffer::none();
        put_field(&mut out, name.as_bytes(), b"x");
        assert_eq!(out.len(), 4, "{name}");
        assert_eq!(decode(&mut HpackDecoder::new(1 << 20), &out), Ok(pairs(&[(name, "x")])));
    }
    for status in [200, 204, 206, 304, 400, 404, 500] {
        let mut out = OutputBuffer::none();
        put_status(&mut out, status);
        assert_eq!(out.len(), 1);
        assert_eq!(
            decode(&mut HpackDecoder::new(1 << 20), &out),
            Ok(pairs(&[(":status", &status.to_string())]))
        );
    }
}

proptest::proptest! {
    #[test]
    fn arbitrary_hpack_bytes_do_not_panic(blocks: Vec<Vec<u8>>) {
        let mut decoder = HpackDecoder::new(1 << 20);
        let mut scratch = Vec::new();
        for block in blocks {
            let _ = decoder.decode(&block, &mut scratch, |_, _| {});
        }
    }
}
