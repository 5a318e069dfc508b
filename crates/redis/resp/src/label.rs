//! The commands that have their own series in metrics. The set is fixed, so that no client can add series.

/// The names, sorted.
const NAMES: [&str; COMMANDS] = [
    "append",
    "bitcount",
    "bitfield",
    "blmove",
    "blmpop",
    "blpop",
    "brpop",
    "brpoplpush",
    "bzpopmax",
    "bzpopmin",
    "decr",
    "decrby",
    "del",
    "eval",
    "evalsha",
    "exec",
    "exists",
    "expire",
    "expireat",
    "fcall",
    "geoadd",
    "geosearch",
    "get",
    "getbit",
    "getdel",
    "getex",
    "getrange",
    "getset",
    "hdel",
    "hexists",
    "hget",
    "hgetall",
    "hincrby",
    "hincrbyfloat",
    "hkeys",
    "hlen",
    "hmget",
    "hmset",
    "hscan",
    "hset",
    "hsetnx",
    "hvals",
    "incr",
    "incrby",
    "incrbyfloat",
    "keys",
    "lindex",
    "llen",
    "lmove",
    "lpop",
    "lpush",
    "lrange",
    "lrem",
    "lset",
    "ltrim",
    "mget",
    "mset",
    "msetnx",
    "multi",
    "persist",
    "pexpire",
    "pfadd",
    "pfcount",
    "ping",
    "psetex",
    "psubscribe",
    "pttl",
    "publish",
    "rename",
    "rpop",
    "rpoplpush",
    "rpush",
    "sadd",
    "scan",
    "scard",
    "sdiff",
    "set",
    "setbit",
    "setex",
    "setnx",
    "sinter",
    "sismember",
    "smembers",
    "sort",
    "spop",
    "srandmember",
    "srem",
    "sscan",
    "strlen",
    "subscribe",
    "sunion",
    "ttl",
    "type",
    "unlink",
    "wait",
    "watch",
    "xack",
    "xadd",
    "xautoclaim",
    "xdel",
    "xlen",
    "xrange",
    "xread",
    "xreadgroup",
    "xtrim",
    "zadd",
    "zcard",
    "zcount",
    "zincrby",
    "zpopmin",
    "zrange",
    "zrangebyscore",
    "zrank",
    "zrem",
    "zremrangebyrank",
    "zremrangebyscore",
    "zrevrange",
    "zscan",
    "zscore",
];
const COMMANDS: usize = 119;

/// A command of the fixed set, or all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommandLabel(u8);

impl CommandLabel {
    /// All commands outside the set, and input that is no command.
    pub const OTHER: Self = Self(COMMANDS as u8);
    /// The number of labels.
    pub const COUNT: usize = COMMANDS + 1;

    /// The label of the command with this name, in lower case.
    #[must_use]
    pub fn of(name: &str) -> Self {
        NAMES.binary_search(&name).map_or(Self::OTHER, |at| Self(at as u8))
    }

    /// All labels, in the order of [`Self::index`].
    pub fn all() -> impl Iterator<Item = Self> {
        (0..=Self::OTHER.0).map(Self)
    }

    /// The label's position.
    #[inline]
    #[must_use]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// The label's value.
    #[must_use]
    pub fn text(self) -> &'static str {
        NAMES.get(self.index()).unwrap_or(&"other")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_label_is_found_by_its_name_and_unknown_commands_share_one() {
        for label in CommandLabel::all() {
            assert_eq!(CommandLabel::of(label.text()), label, "{}: the names must be sorted", label.text());
        }
        assert_eq!(CommandLabel::of("json.get").text(), "other");
    }
}
