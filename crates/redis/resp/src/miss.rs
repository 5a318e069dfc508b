//! The replies that a server without keys gives to reads.

use crate::request::{self, Request};
use crate::{Version, write};

/// The reply to a read, or to a transaction of reads, whose keys are all missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Miss(Shape);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Shape {
    Null,
    Nulls(usize),
    Zeros(usize),
    Integer(i64),
    NoType,
    EmptyString,
    EmptyArray,
    EmptyMap,
    EmptySet,
    EmptyScan,
    Transaction(Vec<Shape>),
}

impl Miss {
    /// The miss for one command, or for the commands from `MULTI` to `EXEC`. `None` if one of them is no known read.
    #[must_use]
    pub fn of(commands: &[u8]) -> Option<Self> {
        let mut shapes = Vec::new();
        let mut is_transaction = false;
        request::for_each(commands, |request| {
            if request.has_word(0, "MULTI") || request.has_word(0, "EXEC") {
                is_transaction = true;
            } else {
                shapes.push(Shape::of(request));
            }
        });
        let mut shapes: Vec<Shape> = shapes.into_iter().collect::<Option<_>>()?;
        match shapes.len() {
            0 => None,
            _ if is_transaction => Some(Self(Shape::Transaction(shapes))),
            1 => shapes.pop().map(Self),
            _ => None,
        }
    }

    /// The bytes that a server would send.
    #[must_use]
    pub fn reply(&self, version: Version) -> Vec<u8> {
        self.0.reply(version)
    }
}

impl Shape {
    fn of(request: Request<'_>) -> Option<Self> {
        let name = request.word(0).to_ascii_lowercase();
        let arguments = request.word_count().saturating_sub(1);
        let after_first = arguments.saturating_sub(1);
        Some(match str::from_utf8(&name).ok()? {
            "get" | "dump" | "hget" | "lindex" | "zscore" | "json.get" => Self::Null,
            "zrank" | "zrevrank" | "lpos" if arguments == 2 => Self::Null,
            "srandmember" | "hrandfield" | "zrandmember" if arguments == 1 => Self::Null,
            "mget" => Self::Nulls(arguments),
            "hmget" | "zmscore" | "json.mget" => Self::Nulls(after_first),
            "smismember" => Self::Zeros(after_first),
            "exists" | "touch" | "strlen" | "getbit" | "bitcount" | "pfcount" | "xlen" | "llen" => {
                Self::Integer(0)
            }
            "hlen" | "hexists" | "hstrlen" | "scard" | "sismember" | "zcard" | "zcount" | "zlexcount" => {
                Self::Integer(0)
            }
            "ttl" | "pttl" | "expiretime" | "pexpiretime" => Self::Integer(-2),
            "type" => Self::NoType,
            "getrange" => Self::EmptyString,
            "hkeys" | "hvals" | "lrange" | "xrange" | "xrevrange" | "zrange" | "zrevrange" => {
                Self::EmptyArray
            }
            "zrangebyscore" | "zrevrangebyscore" | "zrangebylex" | "zrevrangebylex" => Self::EmptyArray,
            "hgetall" => Self::EmptyMap,
            "smembers" | "sunion" | "sinter" | "sdiff" => Self::EmptySet,
            "hscan" | "sscan" | "zscan" => Self::EmptyScan,
            _ => return None,
        })
    }

    fn reply(&self, version: Version) -> Vec<u8> {
        match self {
            Self::Null => write::null(version),
            Self::Nulls(count) => write::array(&vec![write::null(version); *count]),
            Self::Zeros(count) => write::array(&vec![write::integer(0); *count]),
            Self::Integer(number) => write::integer(*number),
            Self::NoType => b"+none\r\n".to_vec(),
            Self::EmptyString => write::string(""),
            Self::EmptyMap if version == Version::Resp3 => b"%0\r\n".to_vec(),
            Self::EmptySet if version == Version::Resp3 => b"~0\r\n".to_vec(),
            Self::EmptyArray | Self::EmptyMap | Self::EmptySet => b"*0\r\n".to_vec(),
            Self::EmptyScan => write::array(&[write::string("0"), Self::EmptyArray.reply(version)]),
            Self::Transaction(shapes) => {
                let replies: Vec<_> = shapes.iter().map(|shape| shape.reply(version)).collect();
                write::array(&replies)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn miss(lines: &[&str]) -> Option<Vec<u8>> {
        let encode = |line: &&str| write::command(line.split(' ').collect::<Vec<_>>());
        let commands: Vec<u8> = lines.iter().flat_map(encode).collect();
        Miss::of(&commands).map(|miss| miss.reply(Version::Resp2))
    }

    #[test]
    fn transaction_misses_only_if_all_its_commands_are_reads() {
        assert_eq!(miss(&["MULTI", "get a", "TTL a", "EXEC"]).unwrap(), b"*2\r\n$-1\r\n:-2\r\n");
        assert_eq!(miss(&["MULTI", "GET a", "DEL a", "EXEC"]), None);
        assert_eq!(miss(&["MULTI", "EXEC"]), None);
    }

    #[test]
    fn command_that_changes_a_key_or_has_none_does_not_miss() {
        for line in ["GETDEL a", "GETEX a EX 5", "SET a 1 GET", "DEL a", "EVAL x 1 a", "DBSIZE", "WATCH a"] {
            assert_eq!(miss(&[line]), None, "{line}");
        }
    }
}
