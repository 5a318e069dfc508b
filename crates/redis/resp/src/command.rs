//! The commands that a server has, from its reply to `COMMAND`. So commands of modules and of later versions need no
//! change here.

use crate::action::{Action, ServerCommand, SessionCommand};
use crate::label::CommandLabel;
use crate::modules::{self, Keys};
use crate::parse_integer;
use crate::reply::Reply;
use crate::request::Request;
use crate::whole::CommandHead;

/// The bytes of a name that fit into a number beside its length.
const PACKED_BYTES: usize = 7;

/// The commands of a server, by name.
#[derive(Debug)]
pub struct CommandTable {
    /// Open addressing. The length is a power of two, and at least half of the places are empty. Each command stands
    /// beside its [`packed`] name.
    places: Vec<Option<(u64, Box<Command>)>>,
}

/// What a server says about a command.
#[derive(Debug)]
pub struct Command {
    /// In lower case. A subcommand has a name like `object|encoding`.
    pub name: String,
    /// The name in metrics.
    pub label: CommandLabel,
    /// What the proxy does with the command.
    pub action: Action,
    /// The command changes nothing, so it may be sent twice.
    pub is_read: bool,
    /// What the command may change, if it does not block.
    pub effect: Effect,
    /// The command can use keys that the server does not describe: `COPY`, `MOVE` and `SORT`.
    pub has_hidden_keys: bool,
    /// The word after the name is the only key, and the command neither waits nor needs anything else of the proxy.
    pub is_simple: bool,
    /// The number of words. If negative, their minimum.
    arity: i64,
    keys: Vec<KeySpec>,
    subcommands: Vec<Command>,
}

/// What a command may change. This decides whether it can be sent again. A transaction has the greatest effect of its
/// commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// Nothing.
    Read,
    /// Nothing that a replica would refuse.
    Other,
    /// Data. A replica refuses the command.
    Write,
    /// Anything. A replica runs a script until it writes, and a script can invent errors.
    Script,
    /// What subscribers hear, also at a replica.
    Publish,
    /// `WAIT` and `WAITAOF`, whose reply counts only if the write before them has succeeded.
    Wait,
}

/// Where some keys of a command are.
#[derive(Debug, Clone, PartialEq, Eq)]
struct KeySpec {
    start: KeyStart,
    count: KeyCount,
    /// Distance between two keys, at least 1.
    step: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum KeyStart {
    At(usize),
    /// After the first such word from this position on.
    After(String, usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyCount {
    /// The last key is this far from the start.
    Span(usize),
    /// The keys go on until the end, less `spared` words. With `share` above 1, only that part of the words are keys.
    Rest { spared: usize, share: usize },
    /// The word at `number` says how many keys begin at `first`. Both are distances from the start.
    Given { number: usize, first: usize },
}

impl CommandTable {
    /// Reads the reply to `COMMAND`. `None` if the reply names no command.
    #[must_use]
    pub fn from_reply(reply: Reply<'_>) -> Option<Self> {
        let mut commands: Vec<Command> = reply.items().filter_map(Command::from_reply).collect();
        if commands.is_empty() {
            return None;
        }
        // Redis 6 knows this command and does not list it.
        commands.push(Command {
            name: "quit".to_owned(),
            label: CommandLabel::OTHER,
            action: Action::Session(SessionCommand::Quit),
            is_read: false,
            effect: Effect::Other,
            has_hidden_keys: false,
            is_simple: false,
            arity: -1,
            keys: Vec::new(),
            subcommands: Vec::new(),
        });
        let mut table = Self { places: Vec::new() };
        table.places.resize_with((commands.len() * 2).next_power_of_two(), || None);
        for command in commands {
            let place = table.place(command.name.as_bytes());
            table.places[place].get_or_insert((packed(command.name.as_bytes()), Box::new(command)));
        }
        Some(table)
    }

    /// Number of commands, without subcommands.
    #[must_use]
    pub fn count(&self) -> usize {
        self.places.iter().flatten().count()
    }

    /// The command of a request. If the keys depend on a subcommand that the server knows, that subcommand.
    #[inline]
    #[must_use]
    pub fn find(&self, request: Request<'_>) -> Option<&Command> {
        let (_, command) = self.places[self.place(request.word(0))].as_ref()?;
        Some(if command.subcommands.is_empty() { command } else { command.subcommand_or_self(request) })
    }

    /// The command with this head, if it [is simple](Command::is_simple) and has the right number of words.
    #[inline]
    #[must_use]
    pub fn find_simple(&self, head: CommandHead<'_>) -> Option<&Command> {
        let (_, command) = self.places[self.place(head.name)].as_ref()?;
        (command.is_simple && command.subcommands.is_empty() && command.takes(head.word_count))
            .then_some(command)
    }

    /// The place of the command with this name, or the empty place where it belongs.
    #[inline(always)]
    fn place(&self, name: &[u8]) -> usize {
        let (mask, wanted) = (self.places.len() - 1, packed(name));
        // Fibonacci hashing.
        let mut place = (wanted.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 48) as usize & mask;
        while let Some((found, command)) = &self.places[place] {
            if *found == wanted
                && (name.len() <= PACKED_BYTES || name.eq_ignore_ascii_case(command.name.as_bytes()))
            {
                break;
            }
            place = (place + 1) & mask;
        }
        place
    }
}

/// A name's length and its last bytes in lower case, as one number. A name of up to [`PACKED_BYTES`] shares it with no
/// other.
#[inline(always)]
fn packed(name: &[u8]) -> u64 {
    let last = name.iter().rev().take(PACKED_BYTES);
    last.fold(name.len().min(255) as u64, |packed, byte| packed << 8 | u64::from(byte.to_ascii_lowercase()))
}

impl Command {
    #[inline(never)]
    fn subcommand_or_self(&self, request: Request<'_>) -> &Self {
        let is_named = |subcommand: &&Self| {
            subcommand.name.split_once('|').is_some_and(|(_, name)| request.has_word(1, name))
        };
        self.subcommands.iter().find(is_named).unwrap_or(self)
    }

    fn from_reply(reply: Reply<'_>) -> Option<Self> {
        let fields: Vec<Reply<'_>> = reply.items().collect();
        let [name, arity, flags, first, last, step, more @ ..] = fields.as_slice() else { return None };
        let name = String::from_utf8_lossy(name.text()?).to_ascii_lowercase();
        let specs = more.get(2).into_iter().flat_map(|specs| specs.items());
        let mut keys: Vec<KeySpec> = specs.filter_map(KeySpec::from_reply).collect();
        if keys.is_empty() {
            keys.extend(KeySpec::from_positions(first.integer()?, last.integer()?, step.integer()?));
            keys.extend(KeySpec::of_redis_6(&name));
        }
        let correction = modules::correct(&name);
        let keys = correction.map_or(keys, |(_, keys)| KeySpec::of_module(keys));
        let own_action = correction.map(|(action, _)| action).or_else(|| Action::of_name(&name));
        let subcommands =
            more.get(3).filter(|_| own_action.is_none()).into_iter().flat_map(|all| all.items());
        let is_of_module = flags.contains("module") || name.contains('.');
        let subcommands: Vec<Self> = subcommands
            .filter_map(Self::from_reply)
            .filter(|command| is_of_module || !command.keys.is_empty())
            .collect();
        let has_no_keys = keys.is_empty() && subcommands.is_empty();
        let action = own_action.unwrap_or(match flags.contains("blocking") {
            false if has_no_keys && is_of_module && !flags.contains("admin") => Action::Keyless,
            // A command without keys may change the state of a connection that clients share.
            _ if has_no_keys => Action::Refuse,
            true => Action::Blocking,
            false => Action::ByKey,
        });
        // A script may publish messages, even if it only reads keys.
        let is_read = flags.contains("readonly") && !flags.contains("noscript");
        let has_hidden_keys = matches!(name.as_str(), "copy" | "move" | "sort" | "sort_ro");
        let effect = match action {
            Action::Script | Action::ScriptByDigest | Action::Function => Effect::Script,
            Action::Publish => Effect::Publish,
            Action::Servers(ServerCommand::Wait) => Effect::Wait,
            _ if is_read => Effect::Read,
            _ if flags.contains("write") => Effect::Write,
            _ => Effect::Other,
        };
        let first_word = KeySpec { start: KeyStart::At(1), count: KeyCount::Span(0), step: 1 };
        // During a move of keys, the proxy extends `BITFIELD`.
        let is_simple =
            action == Action::ByKey && !has_hidden_keys && name != "bitfield" && keys == [first_word];
        Some(Self {
            label: CommandLabel::of(&name),
            name,
            action,
            is_read,
            effect,
            has_hidden_keys,
            is_simple,
            arity: arity.integer()?,
            keys,
            subcommands,
        })
    }

    /// Whether a request has as many words as the command needs.
    #[inline]
    #[must_use]
    pub fn has_arity(&self, request: Request<'_>) -> bool {
        self.takes(request.word_count())
    }

    #[inline]
    fn takes(&self, word_count: usize) -> bool {
        let count = word_count as i64;
        count == self.arity || (self.arity < 0 && count >= -self.arity)
    }

    /// Calls `visit` with each key of a request. A request with invalid options may have none; a server refuses it.
    #[inline]
    pub fn for_each_key<'a>(&self, request: Request<'a>, mut visit: impl FnMut(&'a [u8])) {
        for spec in &self.keys {
            let Some((mut position, end)) = spec.positions(request) else { continue };
            while position < end {
                visit(request.word(position));
                position += spec.step;
            }
        }
    }
}

impl KeySpec {
    /// Reads a key specification of Redis 7 and later. `None` if the server cannot describe these keys.
    fn from_reply(reply: Reply<'_>) -> Option<Self> {
        let (begin, find) =
            (reply.field("begin_search")?.field("spec")?, reply.field("find_keys")?.field("spec")?);
        let number = |of: Reply<'_>, name: &str| usize::try_from(of.field(name)?.integer()?).ok();
        let start = match begin.field("keyword").and_then(Reply::text) {
            Some(word) => {
                KeyStart::After(String::from_utf8_lossy(word).into_owned(), number(begin, "startfrom")?)
            }
            None => KeyStart::At(number(begin, "index")?),
        };
        let count = match find.field("lastkey").and_then(Reply::integer) {
            Some(last) => KeyCount::until(last, number(find, "limit")?),
            None => KeyCount::Given { number: number(find, "keynumidx")?, first: number(find, "firstkey")? },
        };
        Some(Self { start, count, step: number(find, "keystep")?.max(1) })
    }

    /// The keys from `first` to `last`, which counts from the end if it is negative.
    fn from_positions(first: i64, last: i64, step: i64) -> Option<Self> {
        let count = KeyCount::until(if last < 0 { last } else { last.saturating_sub(first) }, 0);
        (first > 0).then(|| Self { start: KeyStart::At(first as usize), count, step: step.max(1) as usize })
    }

    fn of_module(keys: Keys) -> Vec<Self> {
        let range = |first, last| Self::from_positions(first, last, 1).into_iter();
        let sources =
            Self { start: KeyStart::At(2), count: KeyCount::Given { number: 0, first: 1 }, step: 1 };
        match keys {
            Keys::None => Vec::new(),
            Keys::Range(first, last) => range(first, last).collect(),
            Keys::TargetAndSources => range(1, 1).chain([sources]).collect(),
        }
    }

    /// The keys that Redis 6 does not describe.
    fn of_redis_6(name: &str) -> Vec<Self> {
        let spec = |start, count| Self { start, count, step: 1 };
        let numbered = |at| spec(KeyStart::At(at), KeyCount::Given { number: 0, first: 1 });
        let after = |word: &str, from, count| spec(KeyStart::After(word.to_owned(), from), count);
        let stored = |from| ["STORE", "STOREDIST"].map(|word| after(word, from, KeyCount::Span(0))).to_vec();
        match name {
            "eval" | "evalsha" | "zdiffstore" | "zinterstore" | "zunionstore" => vec![numbered(2)],
            "zdiff" | "zinter" | "zunion" => vec![numbered(1)],
            "xread" => vec![after("STREAMS", 1, KeyCount::until(-1, 2))],
            "xreadgroup" => vec![after("STREAMS", 4, KeyCount::until(-1, 2))],
            "georadius" => stored(6),
            "georadiusbymember" => stored(5),
            _ => Vec::new(),
        }
    }

    /// The position of the first key, and the position after the last one.
    #[inline]
    fn positions(&self, request: Request<'_>) -> Option<(usize, usize)> {
        let words = request.word_count();
        let start = match &self.start {
            KeyStart::At(position) => *position,
            KeyStart::After(word, from) => (*from..words).find(|at| request.has_word(*at, word))? + 1,
        };
        let (first, end) = match self.count {
            KeyCount::Span(span) => (start, start.checked_add(span)?.checked_add(1)?),
            KeyCount::Rest { spared, share } => {
                (start, (start + words.checked_sub(start)? / share).checked_sub(spared)?)
            }
            KeyCount::Given { number, first } => {
                let keys = usize::try_from(parse_integer(request.word(start.checked_add(number)?))?).ok()?;
                let first = start.checked_add(first)?;
                (first, keys.checked_mul(self.step)?.checked_add(first)?)
            }
        };
        Some((first, end.min(words)))
    }
}

impl KeyCount {
    fn until(last: i64, limit: usize) -> Self {
        match usize::try_from(last) {
            Ok(span) => Self::Span(span),
            Err(_) => Self::Rest { spared: (-1 - last) as usize, share: limit.max(1) },
        }
    }
}

/// Whether `XREAD` or `XREADGROUP` has the option `BLOCK`.
#[must_use]
pub fn has_block_option(request: Request<'_>) -> bool {
    block_option(request).is_some()
}

fn block_option(request: Request<'_>) -> Option<usize> {
    let mut position = 1;
    while position < request.word_count() && !request.has_word(position, "STREAMS") {
        if request.has_word(position, "BLOCK") {
            return Some(position);
        }
        // A group and its consumer may have any name.
        position += if request.has_word(position, "GROUP") { 3 } else { 1 };
    }
    None
}

/// A blocking command with what is left of its timeout. At least 1 ms is left, because 0 stands for no timeout. Other
/// commands may precede it.
///
/// ```
/// use std::time::Duration;
///
/// use ringway_resp::{command::with_shorter_wait, write};
///
/// let left = |text: &str| with_shorter_wait(&write::command(text.split(' ').collect::<Vec<_>>()), Duration::from_secs(2));
/// assert_eq!(left("BLPOP a b 5"), write::command(["BLPOP", "a", "b", "3.000"]));
/// assert_eq!(left("WAIT 1 3000"), write::command(["WAIT", "1", "1000"]));
/// assert_eq!(left("BLPOP a 0"), write::command(["BLPOP", "a", "0"]));
/// assert_eq!(left("BLMPOP 1 1 a LEFT"), write::command(["BLMPOP", "0.001", "1", "a", "LEFT"]));
/// assert_eq!(left("XREAD BLOCK 2500 STREAMS a 7"), write::command(["XREAD", "BLOCK", "500", "STREAMS", "a", "7"]));
/// ```
#[must_use]
pub fn with_shorter_wait(command: &[u8], waited: std::time::Duration) -> Vec<u8> {
    let mut shorter = None;
    crate::request::for_each(command, |request| {
        let is_any = |names: &[&str]| names.iter().any(|name| request.has_word(0, name));
        let (position, is_in_seconds) = match block_option(request) {
            Some(option) if is_any(&["XREAD", "XREADGROUP"]) => (option + 1, false),
            _ if is_any(&["WAIT", "WAITAOF"]) => (request.word_count() - 1, false),
            _ if is_any(&["BLMPOP", "BZMPOP"]) => (1, true),
            _ if is_any(&["BLPOP", "BRPOP", "BZPOPMIN", "BZPOPMAX", "BLMOVE", "BRPOPLPUSH"]) => {
                (request.word_count() - 1, true)
            }
            _ => return,
        };
        let timeout = str::from_utf8(request.word(position)).ok().and_then(|text| text.parse::<f64>().ok());
        let Some(timeout) = timeout.filter(|timeout| *timeout > 0.0) else { return };
        let left = match is_in_seconds {
            true => format!("{:.3}", (timeout - waited.as_secs_f64()).max(0.001)),
            false => format!("{:.0}", (timeout - waited.as_secs_f64() * 1e3).max(1.0)),
        };
        let mut words: Vec<&[u8]> = request.words_from(0).collect();
        words[position] = left.as_bytes();
        shorter =
            Some([&command[..command.len() - request.bytes().len()], &crate::write::command(words)].concat());
    });
    shorter.unwrap_or_else(|| command.to_vec())
}

/// Whether `XREAD` asks for the entries after the end of a stream, or for its last entry, wherever that is.
#[must_use]
pub fn reads_from_end(request: Request<'_>) -> bool {
    request.has_word(0, "XREAD") && request.words_from(1).any(|word| matches!(word, b"$" | b"+"))
}

/// A word of `SORT` that stands for further keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SortKey<'a> {
    /// The key after `STORE`.
    Stored(&'a [u8]),
    /// The text before the `*` in a pattern after `BY` or `GET`.
    Prefix(&'a [u8]),
}

/// The keys of `SORT` besides the sorted one. Servers do not describe them.
#[must_use]
pub fn sort_keys(request: Request<'_>) -> Vec<SortKey<'_>> {
    let (mut keys, mut position) = (Vec::new(), 2);
    while position + 1 < request.word_count() {
        let value = request.word(position + 1);
        if request.has_word(position, "STORE") {
            keys.push(SortKey::Stored(value));
        } else if request.has_word(position, "BY") || request.has_word(position, "GET") {
            keys.extend(value.iter().position(|byte| *byte == b'*').map(|at| SortKey::Prefix(&value[..at])));
        } else {
            position += 1;
            continue;
        }
        position += 2;
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::OwnedRequest;
    use crate::write::{array, command, integer, string};

    /// A table as Redis 6 describes it. The tests with real servers compare the keys of later versions.
    fn table() -> CommandTable {
        let describe = |(name, flag, [arity, first, last, step]): (&str, &str, [i64; 4])| {
            array(&[
                string(name),
                integer(arity),
                command([flag]),
                integer(first),
                integer(last),
                integer(step),
            ])
        };
        let commands = [
            ("get", "readonly", [2, 1, 1, 1]),
            ("mset", "write", [-3, 1, -1, 2]),
            ("blpop", "write", [-3, 1, -2, 1]),
            ("eval", "noscript", [-3, 0, 0, 0]),
            ("zunionstore", "write", [-4, 1, 1, 1]),
            ("xreadgroup", "write", [-7, 0, 0, 0]),
            ("monitor", "admin", [1, 0, 0, 0]),
            ("JSON.MGET", "readonly", [-1, 1, 1, 1]),
            ("TS.CREATERULE", "write", [-1, 1, 1, 1]),
            ("TDIGEST.MERGE", "write", [-1, 1, 1, 1]),
            ("FT.CURSOR", "readonly", [-1, 0, 0, 0]),
            ("TS.MRANGE", "readonly", [-1, 1, 1, 1]),
            ("MY.LIST", "readonly", [-1, 0, 0, 0]),
            ("MY.CONFIG", "admin", [-1, 0, 0, 0]),
            ("mysize", "module", [1, 0, 0, 0]),
        ];
        CommandTable::from_reply(Reply(&array(&commands.map(describe)))).unwrap()
    }

    fn request(line: &str) -> OwnedRequest {
        OwnedRequest::new(line.split(' ').collect::<Vec<_>>())
    }

    #[test]
    fn name_with_a_changed_or_added_byte_is_found_only_in_another_case() {
        let table = table();
        for name in table.places.iter().flatten().map(|(_, command)| command.name.as_bytes()) {
            for (at, byte) in (0..=name.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                for rest in [at, name.len().min(at + 1)] {
                    let other = [&name[..at], &[byte], &name[rest..]].concat();
                    let found =
                        table.find(OwnedRequest::new([&other]).request()).map(|it| it.name.as_bytes());
                    assert_eq!(found, other.eq_ignore_ascii_case(name).then_some(name), "{other:?}");
                }
            }
        }
    }

    #[test]
    fn command_is_not_simple_with_other_keys_a_wrong_number_of_words_or_subcommands() {
        let is_simple = |table: &CommandTable, line: &str| {
            table.find_simple(CommandHead::read(request(line).request().bytes()).unwrap()).is_some()
        };
        assert!(is_simple(&table(), "GeT a"));
        for line in ["GET a b", "MSET a 1", "BLPOP a 1", "JSON.MGET a b .", "MY.LIST a", "UNKNOWN a"] {
            assert!(!is_simple(&table(), line), "{line}");
        }
        let describe = |name, key, subcommands: &[Vec<u8>]| {
            let head =
                [string(name), integer(-2), command(["write"]), integer(key), integer(key), integer(1)];
            array(&[&head[..], &[&[][..], &[], &[], subcommands].map(array)].concat())
        };
        for subcommands in [&[][..], &[describe("my.box|put", 2, &[])]] {
            let table =
                CommandTable::from_reply(Reply(&array(&[describe("my.box", 1, subcommands)]))).unwrap();
            assert_eq!(is_simple(&table, "MY.BOX PUT a"), subcommands.is_empty());
        }
    }

    #[test]
    fn keys_are_found_by_position_number_and_keyword() {
        for (line, expected) in [
            ("GeT a", "a"),
            ("mset a 1 b 2", "a b"),
            ("blpop a b 0", "a b"),
            ("eval text 2 a b c", "a b"),
            ("eval text 0 a", ""),
            ("eval text 9223372036854775807 a", "a"),
            ("eval text -1 a", ""),
            ("zunionstore a 2 b c WEIGHTS 1 2", "a b c"),
            ("xreadgroup group streams c streams a b > >", "a b"),
            ("json.mget a b $", "a b"),
            ("ts.createrule a b AGGREGATION avg 1", "a b"),
            ("tdigest.merge a 2 b c OVERRIDE", "a b c"),
            ("ft.cursor READ index 7", "index"),
            ("ts.mrange - + FILTER a=b", ""),
        ] {
            let (request, mut keys) = (request(line), Vec::new());
            table().find(request.request()).unwrap().for_each_key(request.request(), |key| keys.push(key));
            assert_eq!(keys.join(&b' '), expected.as_bytes(), "{line}");
        }
    }

    #[test]
    fn command_without_keys_is_refused_unless_the_proxy_knows_it() {
        let action = |line| table().find(request(line).request()).map(|command| command.action);
        assert_eq!(action("monitor"), Some(Action::Refuse));
        assert_eq!(action("QUIT"), Some(Action::Session(SessionCommand::Quit)));
        assert_eq!(action("gets"), None);
        assert_eq!(["my.list", "my.config"].map(action), [Some(Action::Keyless), Some(Action::Refuse)]);
        assert_eq!(action("mysize"), Some(Action::Keyless));
    }

    #[test]
    fn subcommand_of_a_module_without_keys_concerns_all_keys() {
        let describe = |name, key, subcommands: &[Vec<u8>]| {
            let (flags, none, key) = (command(["module"]), b"*0\r\n".to_vec(), integer(key));
            let start = [string(name), integer(-2), flags, key.clone(), key, integer(1)];
            array(&[&start[..], &[none.clone(), none.clone(), none, array(subcommands)]].concat())
        };
        let container = describe("box", 0, &[describe("box|get", 2, &[]), describe("box|size", 0, &[])]);
        let table = CommandTable::from_reply(Reply(&array(&[container]))).unwrap();
        let action = |line| table.find(request(line).request()).unwrap().action;
        assert_eq!(["box get a", "box size"].map(action), [Action::ByKey, Action::Keyless]);
    }

    #[test]
    fn name_of_a_group_or_stream_is_no_block_option() {
        let blocks = |line| has_block_option(request(line).request());
        assert!(blocks("XREADGROUP GROUP streams c COUNT 1 block 0 STREAMS a >"));
        assert!(!blocks("XREADGROUP GROUP block block STREAMS block >"));
    }

    #[test]
    fn sort_names_its_stored_key_and_its_patterns() {
        let request = request("SORT a BY nosort GET # GET w_*->f DESC STORE get");
        assert_eq!(sort_keys(request.request()), [SortKey::Prefix(b"w_"), SortKey::Stored(b"get")]);
    }
}
