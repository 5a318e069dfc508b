//! The PROXY protocol (versions 1 and 2): a TCP load balancer puts the client's address in front of a connection's
//! first byte.
//!
//! *Source*: <https://github.com/haproxy/haproxy/blob/master/doc/proxy-protocol.txt>. A receiver must not guess whether
//! a connection begins with a PROXY header. So the header is required from the configured address ranges, and all other
//! addresses are refused.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::TcpStream;

/// The first bytes of a version 2 header. Every version 1 line is longer, so reading this many bytes never takes any
/// that follow the header.
pub(super) const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// The longest line of version 1, including its CRLF.
const LINE_BYTES_MAX: usize = 107;
/// The longest part of a version 2 header that is parsed: two IPv6 addresses and two ports.
const ADDRESSES_BYTES_MAX: usize = 36;

/// Why a connection has no usable PROXY header.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProxyHeaderError {
    /// The connection was closed without a byte. Balancers do that to check whether a port is open.
    #[error("the connection was closed without a byte")]
    Nothing,
    #[error("the connection broke within the PROXY header: {0}")]
    Io(#[from] io::Error),
    #[error("the connection does not begin with a PROXY header")]
    Missing,
    #[error("the PROXY header is malformed")]
    Malformed,
}

/// Whether these first bytes of a connection are those of a PROXY header.
#[must_use]
pub fn is_proxy_header(bytes: &[u8]) -> bool {
    [&SIGNATURE[..], b"PROXY TCP", b"PROXY UNKNOW"].iter().any(|start| bytes.starts_with(start))
}

/// Whether one of these ranges contains the peer.
#[must_use]
pub fn is_trusted(ranges: &[IpNet], peer: IpAddr) -> bool {
    let peer = peer.to_canonical();
    ranges.iter().any(|range| range.contains(&peer))
}

/// Takes the header off a connection, and not a byte more, because a TLS handshake may follow. `None`: the connection
/// is the balancer's own, for example a health check, or the balancer does not know the client.
pub(super) async fn read(stream: &mut TcpStream) -> Result<Option<SocketAddr>, ProxyHeaderError> {
    let mut signature = [0; SIGNATURE.len()];
    if stream.read(&mut signature[..1]).await? == 0 {
        return Err(ProxyHeaderError::Nothing);
    }
    stream.read_exact(&mut signature[1..]).await?;
    if signature == SIGNATURE {
        read_binary(stream).await
    } else if signature.starts_with(b"PROXY ") {
        read_line(stream, &signature).await
    } else {
        Err(ProxyHeaderError::Missing)
    }
}

/// Reads the rest of a version 2 header.
async fn read_binary(stream: &mut (impl AsyncRead + Unpin)) -> Result<Option<SocketAddr>, ProxyHeaderError> {
    let mut head = [0; 4];
    stream.read_exact(&mut head).await?;
    let [command, family, length @ ..] = head;
    let length = usize::from(u16::from_be_bytes(length));
    let mut addresses = [0; ADDRESSES_BYTES_MAX];
    let address_bytes = length.min(addresses.len());
    stream.read_exact(&mut addresses[..address_bytes]).await?;
    // Further fields (TLVs) are skipped. AWS also sends padding.
    let rest = (length - address_bytes) as u64;
    if tokio::io::copy(&mut stream.take(rest), &mut tokio::io::sink()).await? < rest {
        return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
    }
    let client = match (command, family) {
        // The balancer's own connection.
        (0x20, _) => return Ok(None),
        (0x21, 0x11) => client_of::<4, 12>(&addresses[..address_bytes]),
        (0x21, 0x21) => client_of::<16, 36>(&addresses[..address_bytes]),
        // Not TCP over IP, so the client has no socket address.
        (0x21, _) => return Ok(None),
        _ => None,
    };
    client.map(Some).ok_or(ProxyHeaderError::Malformed)
}

/// The source address: the first of two addresses, whose ports follow them.
fn client_of<const ADDRESS: usize, const ALL: usize>(text: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; ADDRESS]>,
{
    let text = text.first_chunk::<ALL>()?;
    let address: [u8; ADDRESS] = *text.first_chunk()?;
    let port = text[2 * ADDRESS..].first_chunk()?;
    Some(SocketAddr::new(address.into(), u16::from_be_bytes(*port)))
}

/// Reads the rest of a version 1 line.
async fn read_line(stream: &mut TcpStream, start: &[u8]) -> Result<Option<SocketAddr>, ProxyHeaderError> {
    let mut line = [0; LINE_BYTES_MAX];
    line[..start.len()].copy_from_slice(start);
    let mut length = start.len();
    while length < line.len() {
        // Peeked first, so that no byte behind the line is taken.
        let peeked = stream.peek(&mut line[length..]).await?;
        if peeked == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let end = line[length..length + peeked].iter().position(|byte| *byte == b'\n');
        let consumed = end.map_or(peeked, |end| end + 1);
        stream.read_exact(&mut line[length..length + consumed]).await?;
        length += consumed;
        if end.is_some() {
            return parse_line(&line[..length]).ok_or(ProxyHeaderError::Malformed);
        }
    }
    Err(ProxyHeaderError::Malformed)
}

/// Parses a whole line. The outer `None` means that the line is malformed.
fn parse_line(line: &[u8]) -> Option<Option<SocketAddr>> {
    let line = str::from_utf8(line.strip_suffix(b"\r\n")?).ok()?;
    let mut words = line.split(' ').skip(1);
    let family = words.next()?;
    if family == "UNKNOWN" {
        return Some(None);
    }
    let (client, server): (IpAddr, IpAddr) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    let (client_port, _): (u16, u16) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    let is_of_family = match family {
        "TCP4" => client.is_ipv4() && server.is_ipv4(),
        "TCP6" => client.is_ipv6() && server.is_ipv6(),
        _ => false,
    };
    (is_of_family && words.next().is_none()).then_some(Some(SocketAddr::new(client, client_port)))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// The result for a connection that begins with `pieces`, and the bytes that were left on it.
    async fn read_from(pieces: &[&[u8]]) -> (Result<Option<SocketAddr>, ProxyHeaderError>, Vec<u8>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.set_nodelay(true).unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        let sending = async {
            for piece in pieces {
                client.write_all(piece).await.unwrap();
                tokio::task::yield_now().await;
            }
            client.shutdown().await.unwrap();
        };
        let (outcome, ()) = tokio::join!(read(&mut server), sending);
        let mut rest = Vec::new();
        let _ = server.read_to_end(&mut rest).await;
        (outcome, rest)
    }

    fn binary(command: u8, family: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u16).to_be_bytes();
        [&SIGNATURE[..], &[command, family], &length, payload].concat()
    }

    fn client(address: &str) -> Option<SocketAddr> {
        Some(address.parse().unwrap())
    }

    #[tokio::test]
    async fn proxy_protocol_v1_and_v2_give_the_client_address() {
        let v4 = [203, 0, 113, 7, 10, 0, 0, 1, 0xc7, 0x38, 0, 80];
        let mut v6 = [0; 36];
        (v6[0], v6[15], v6[31], v6[33], v6[35]) = (0x20, 7, 1, 9, 80);
        let aws = [&v4[..], &[0x04, 0, 81], &[0; 81]].concat();
        for (header, expected) in [
            (b"PROXY TCP4 203.0.113.7 10.0.0.1 51000 80\r\n".to_vec(), client("203.0.113.7:51000")),
            (b"PROXY TCP6 2000::7 ::1 9 80\r\n".to_vec(), client("[2000::7]:9")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (b"PROXY UNKNOWN ffff::1 ffff::2 1 2\r\n".to_vec(), None),
            (binary(0x21, 0x11, &v4), client("203.0.113.7:51000")),
            (binary(0x21, 0x21, &v6), client("[2000::7]:9")),
            (binary(0x21, 0x11, &aws), client("203.0.113.7:51000")),
            (binary(0x20, 0, &[0; 84]), None),
            (binary(0x20, 0, &[]), None),
            (binary(0x21, 0x31, &[0; 216]), None),
        ] {
            let (outcome, rest) = read_from(&[&header, b"GET /"]).await;
            assert_eq!((outcome.unwrap(), &rest[..]), (expected, &b"GET /"[..]), "{header:?}");
            let bytes: Vec<&[u8]> = header.chunks(1).chain([&b"GET /"[..]]).collect();
            assert_eq!(read_from(&bytes).await.0.unwrap(), expected, "byte by byte");
        }
    }

    #[tokio::test]
    async fn malformed_proxy_protocol_header_is_refused() {
        let long = format!("PROXY TCP6 {}\r\n", "1".repeat(LINE_BYTES_MAX));
        for bad in [
            b"a request without a header\r\n\r\n".to_vec(),
            b"PROXY TCP4 203.0.113.7\r\n ".to_vec(),
            b"PROXY TCP4 ::1 ::1 1 2\r\n".to_vec(),
            b"PROXY TCP4 1.2.3.4 1.2.3.4 1 99999\r\n".to_vec(),
            b"PROXY TCP4 1.2.3.4 1.2.3.4 1 2 3\r\n".to_vec(),
            b"PROXY TCP4 1.2.3.4 1.2.3.4 1 2\n".to_vec(),
            b"PROXY UDP4 1.2.3.4 1.2.3.4 1 2\r\n".to_vec(),
            long.into_bytes(),
            binary(0x11, 0x11, &[0; 12]),
            binary(0x21, 0x11, &[0; 11]),
            binary(0x21, 0x11, &[0; 12])[..20].to_vec(),
            b"PROXY TCP4 1.2.3.4 ".to_vec(),
        ] {
            let (outcome, _) = read_from(&[&bad]).await;
            assert!(!matches!(outcome, Ok(_) | Err(ProxyHeaderError::Nothing)), "{bad:?}: {outcome:?}");
        }
        assert!(matches!(read_from(&[]).await.0, Err(ProxyHeaderError::Nothing)), "a look at the port");
    }
}
