//! Which data a Lua script uses, as far as its text shows. A script that computes the name of a command is not seen through.

use std::collections::{BTreeMap, BTreeSet};

/// The commands whose result depends on all keys of a database.
const OVER_ALL_KEYS: [&str; 6] = ["dbsize", "flushall", "flushdb", "keys", "randomkey", "scan"];
/// The commands that use no key.
const WITHOUT_DATA: [&str; 8] = ["command", "echo", "info", "ping", "publish", "pubsub", "spublish", "time"];

/// Commands with more than one key. So are those whose names end with `store`.
const WITH_SEVERAL_KEYS: [&str; 29] = [
    "bitop",
    "blmove",
    "blpop",
    "brpop",
    "brpoplpush",
    "bzpopmax",
    "bzpopmin",
    "copy",
    "del",
    "exists",
    "georadius",
    "georadiusbymember",
    "lcs",
    "lmove",
    "mget",
    "mset",
    "msetnx",
    "pfcount",
    "pfmerge",
    "rename",
    "renamenx",
    "rpoplpush",
    "sdiff",
    "sinter",
    "smove",
    "sort",
    "sunion",
    "touch",
    "unlink",
];
/// Largest number of [`literal_prefixes`].
const PREFIXES_MAX: usize = 4;
/// Largest number of words and signs in an index of `KEYS` that is followed to its end.
const INDEX_TOKENS_MAX: usize = 32;
/// Largest number of further targets in an assignment that is followed to its `=`.
const TARGETS_MAX: usize = 8;

/// The data that a script uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// It uses no key.
    Nothing,
    /// It uses single keys.
    SomeKeys,
    /// It calls `KEYS`, `SCAN` or another command over all keys.
    AllKeys,
}

impl Reach {
    /// Looks at what follows each word `call`, and at each call of any function with the name of a command, because
    /// scripts give `redis.call` other names.
    #[must_use]
    pub fn of(script: &[u8]) -> Self {
        let calls = (0..script.len()).filter_map(|position| script[position..].strip_prefix(b"call"));
        let is_among = |rest: &[u8], names: &[&str]| {
            first_literal(rest)
                .is_some_and(|name| names.iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes())))
        };
        let mut arguments = calls.clone().chain(script.split(|byte| *byte == b'(').skip(1));
        match calls.clone().all(|rest| is_among(rest, &WITHOUT_DATA)) {
            true => Self::Nothing,
            false if arguments.any(|rest| is_among(rest, &OVER_ALL_KEYS)) => Self::AllKeys,
            false => Self::SomeKeys,
        }
    }
}

/// The first argument of a call, if it is a string of letters.
fn first_literal(arguments: &[u8]) -> Option<&[u8]> {
    let start = arguments.iter().position(|byte| !byte.is_ascii_whitespace() && *byte != b'(')?;
    let ([b'\'' | b'"', literal @ ..] | [b'[', b'[', literal @ ..]) = &arguments[start..] else {
        return None;
    };
    let (name, rest) = literal.split_at(literal.iter().position(|byte| !byte.is_ascii_alphabetic())?);
    matches!(rest[0], b'\'' | b'"' | b']').then_some(name)
}

/// Whether a script may use a key that it does not declare. Only a script in which every call plainly names an item of
/// `KEYS` passes, so the usual error is a false alarm.
#[must_use]
pub fn may_build_keys(script: &[u8]) -> bool {
    let code = without_comments(script);
    let tokens: Vec<&str> = code.lines().flat_map(tokens_of).collect();
    let names = names_of_declared_keys(&tokens);
    (0..tokens.len()).any(|position| match &tokens[position..] {
        [".", "call" | "pcall", "(", "'" | "\"", command, "'" | "\"", arguments @ ..] => {
            !has_declared_keys(&command.to_ascii_lowercase(), arguments, &names)
        }
        // Lua has a `pcall` of its own, which follows no dot.
        ["." | "'" | "\"", "call" | "pcall", ..] => true,
        ["KEYS", "[" | "=", ..] => is_assigned_to(&tokens[position + 1..]),
        // Another name for the table, or a function, could change the table.
        ["KEYS", ..] => !matches!(
            tokens[..position],
            [.., "#"] | [.., "unpack" | "ipairs" | "pairs" | "getn" | "concat", "("]
        ),
        _ => false,
    })
}

/// Whether a script may leave its database, which can be on another server than the other databases.
#[must_use]
pub fn may_change_database(script: &[u8]) -> bool {
    let code = without_comments(script).to_ascii_lowercase();
    let tokens: Vec<&str> = code.lines().flat_map(tokens_of).collect();
    let has_call = |names: &[&str]| {
        tokens.windows(5).any(
            |it| matches!(it, ["call" | "pcall", "(", "'" | "\"", name, "'" | "\""] if names.contains(name)),
        )
    };
    let has_option = || tokens.windows(3).any(|it| matches!(it, ["'" | "\"", "db", "'" | "\""]));
    has_call(&["select", "move", "swapdb"]) || (has_call(&["copy"]) && has_option())
}

/// The numbers of the items of `ARGV` that a script's calls use as their first key, directly or by a variable.
#[must_use]
pub fn key_arguments(script: &[u8]) -> BTreeSet<usize> {
    let code = without_comments(script);
    let tokens: Vec<&str> = code.lines().flat_map(tokens_of).collect();
    let variables = names_of_arguments(&tokens);
    let argument_at = |position: usize| {
        let ["call" | "pcall", "(", "'" | "\"", command, "'" | "\"", ",", key @ ..] = &tokens[position..]
        else {
            return None;
        };
        if WITHOUT_DATA.contains(&command.to_ascii_lowercase().as_str()) {
            return None;
        }
        match key {
            ["ARGV", "[", number, "]", "," | ")", ..] => number.parse().ok(),
            [name, "," | ")", ..] => *variables.get(name)?,
            _ => None,
        }
    };
    (0..tokens.len()).filter_map(argument_at).collect()
}

/// The assigned variables. One has a number if its only value is that item of `ARGV`.
fn names_of_arguments<'t>(tokens: &[&'t str]) -> BTreeMap<&'t str, Option<usize>> {
    let mut variables = BTreeMap::new();
    for position in 0..tokens.len() {
        let is_first_target = !tokens[..position].ends_with(&[","]);
        let (name, number) = match &tokens[position..] {
            [_, "=", "=", ..] => continue,
            [name, "=", "ARGV", "[", _, "]", "." | ":" | "and" | "or", ..] => (*name, None),
            [name, "=", "ARGV", "[", number, "]", ..] if is_first_target => (*name, number.parse().ok()),
            [name, "=", ..] => (*name, None),
            _ => continue,
        };
        variables.entry(name).and_modify(|known| *known = None).or_insert(number);
    }
    variables
}

/// The texts with which the first keys of a script's calls begin, such as `job:` in `redis.call('GET', 'job:' .. id)`. Only
/// the first ones are returned. A text elsewhere may be a value.
#[must_use]
pub fn literal_prefixes(script: &[u8]) -> Vec<String> {
    let code = without_comments(script);
    let mut prefixes = Vec::new();
    for prefix in code.split("call").skip(1).filter_map(prefix_of_first_key) {
        if !prefixes.contains(&prefix) && prefixes.len() < PREFIXES_MAX {
            prefixes.push(prefix);
        }
    }
    prefixes
}

/// `arguments` follow the word `call`.
fn prefix_of_first_key(arguments: &str) -> Option<String> {
    let command = str::from_utf8(first_literal(arguments.as_bytes())?).ok()?.to_ascii_lowercase();
    let (_, key) = arguments.split_once(',').filter(|(before, _)| !before.contains(')'))?;
    let key = key.trim_start();
    let literal = key.strip_prefix("string.format(").unwrap_or(key).strip_prefix(['\'', '"'])?;
    let rest = literal.trim_start_matches(|it: char| it.is_ascii_alphanumeric() || "_-".contains(it));
    let name = &literal[..literal.len() - rest.len()];
    let is_prefix = name.starts_with(char::is_alphabetic) && rest.starts_with(':') && !rest.starts_with(":{");
    (is_prefix && !WITHOUT_DATA.contains(&command.as_str())).then(|| format!("{name}:"))
}

/// A script with a space in place of each comment. In a string, `--` begins no comment.
fn without_comments(script: &[u8]) -> String {
    let mut code = Vec::new();
    let mut rest = script;
    while !rest.is_empty() {
        if let Some(comment) = rest.strip_prefix(b"--") {
            let line_length = || comment.iter().take_while(|byte| !b"\r\n".contains(byte)).count();
            rest = &comment[long_bracket_length(comment).unwrap_or_else(line_length)..];
            code.push(b' ');
        } else {
            let length = quoted_length(rest).or_else(|| long_bracket_length(rest)).unwrap_or(1);
            code.extend_from_slice(&rest[..length]);
            rest = &rest[length..];
        }
    }
    String::from_utf8_lossy(&code).into_owned()
}

/// The length of the string in quotes with which a text begins. An unclosed string takes the whole text.
fn quoted_length(text: &[u8]) -> Option<usize> {
    let [quote @ (b'\'' | b'"'), ..] = text else { return None };
    let mut position = 1;
    while let Some(byte) = text.get(position) {
        if byte == quote {
            return Some(position + 1);
        }
        position += if *byte == b'\\' { 2 } else { 1 };
    }
    Some(text.len())
}

/// The length of the `[[…]]` or `[==[…]==]` with which a text begins. An unclosed one takes the whole text.
fn long_bracket_length(text: &[u8]) -> Option<usize> {
    let level_after = |bracket: u8, text: &[u8]| {
        let rest = text.strip_prefix(&[bracket])?;
        let level = rest.iter().take_while(|byte| **byte == b'=').count();
        (rest.get(level) == Some(&bracket)).then_some(level)
    };
    let level = level_after(b'[', text)?;
    let end = (0..text.len()).find(|position| level_after(b']', &text[*position..]) == Some(level));
    Some(end.map_or(text.len(), |position| position + level + 2))
}

/// Whether the tokens after a table's name assign to the table, or to one of its items.
fn is_assigned_to(rest: &[&str]) -> bool {
    let after_index = match rest {
        ["[", index @ ..] => {
            let end = index.iter().take(INDEX_TOKENS_MAX).position(|token| *token == "]");
            end.map_or(&[][..], |end| &index[end + 1..])
        }
        _ => rest,
    };
    matches!(after_further_targets(after_index), ["=", next, ..] if *next != "=")
}

/// Skips the further targets of an assignment or a loop.
fn after_further_targets<'a, 't>(mut tokens: &'a [&'t str]) -> &'a [&'t str] {
    for _ in 0..TARGETS_MAX {
        tokens = match tokens {
            [",", _, "[", _, "]", rest @ ..] | [",", _, rest @ ..] => rest,
            _ => break,
        };
    }
    tokens
}

/// The words and the single signs of a line.
fn tokens_of(line: &str) -> impl Iterator<Item = &str> {
    let is_sign = |character: char| !character.is_alphanumeric() && character != '_';
    let pieces = line.split_inclusive(is_sign).flat_map(move |piece| {
        let (word, sign) = piece.split_at(piece.trim_end_matches(is_sign).len());
        [word, sign.trim()]
    });
    pieces.filter(|token| !token.is_empty())
}

/// The variables to which a script assigns nothing but items of `KEYS`. A function's parameter could hide any of them.
fn names_of_declared_keys<'t>(tokens: &[&'t str]) -> BTreeSet<&'t str> {
    let mut declared = BTreeSet::new();
    let mut others = BTreeSet::new();
    for position in 0..tokens.len() {
        let (name, value) = match &tokens[position..] {
            ["function", ..] => return BTreeSet::new(),
            [name, "in", "ipairs" | "pairs", "(", "KEYS", ")", ..] => {
                declared.insert(*name);
                continue;
            }
            [name, rest @ ..] => match after_further_targets(rest) {
                ["=", "=", ..] => continue,
                // The first value belongs to the first name of the list.
                ["=", value @ ..] if !tokens[..position].ends_with(&[","]) => (*name, value),
                ["=" | "in", ..] => (*name, &[][..]),
                _ => continue,
            },
            [] => continue,
        };
        if after_declared_key(value, &BTreeSet::new()).is_some() {
            declared.insert(name);
        } else {
            others.insert(name);
        }
    }
    &declared - &others
}

fn has_declared_keys(command: &str, mut arguments: &[&str], names: &BTreeSet<&str>) -> bool {
    if WITHOUT_DATA.contains(&command) {
        return true;
    }
    let has_several_keys = WITH_SEVERAL_KEYS.contains(&command) || command.ends_with("store");
    while let [",", argument @ ..] = arguments {
        match after_declared_key(argument, names) {
            Some([")", ..]) => return true,
            Some([",", ..]) if !has_several_keys => return true,
            Some(rest) => arguments = rest,
            None => break,
        }
    }
    false
}

/// What follows an expression that is nothing but a declared key.
fn after_declared_key<'a, 't>(expression: &'a [&'t str], names: &BTreeSet<&str>) -> Option<&'a [&'t str]> {
    let rest = match expression {
        ["KEYS", "[", _, "]", rest @ ..] | ["unpack", "(", "KEYS", ")", rest @ ..] => rest,
        [name, rest @ ..] if names.contains(name) => rest,
        _ => return None,
    };
    (!matches!(rest, ["." | ":" | "and" | "or", ..])).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_over_all_keys_is_found_in_every_spelling() {
        for call in ["redis.call", "redis.pcall", "server.call"] {
            for arguments in
                ["('KEYS', '*')", "(\"scan\", 0)", " (\n  'DbSize' )", "'flushdb'", "([[keys]], p)"]
            {
                let script = format!("local t = redis.call('TIME') return {call}{arguments}");
                assert_eq!(Reach::of(script.as_bytes()), Reach::AllKeys, "{script}");
            }
        }
    }

    #[test]
    fn built_key_is_found_in_every_form_and_position() {
        let keys = [
            "KEYS[1] .. ':' .. ARGV[1]",
            "KEYS[1]..ARGV[1]",
            "ARGV[1]",
            "'jobs'",
            "string.format('%s:%s', KEYS[1], ARGV[1])",
            "table.concat({KEYS[1], ARGV[1]}, ':')",
            "KEYS[1]:sub(2)",
            "redis.call('GET', KEYS[1])",
        ];
        let forms = [
            "return redis.call('RPUSH', @, 1)",
            "local key = @\nreturn redis.pcall(\"llen\", key)",
            "local key = KEYS[1] key = @ return redis.call('llen', key)",
            "local first, key = KEYS[1], @ return redis.call('llen', key)",
            "return server.call('RPOPLPUSH', KEYS[1], @)",
            "return redis.call('PFCOUNT', KEYS[1], @)",
            "return redis.call('GEORADIUS', KEYS[1], 0, 0, 1, 'm', 'STORE', @)",
            "local key = KEYS[1] local key, a, b = @, 1, 2 return redis.call('GET', key)",
            "local key = KEYS[1] for key, value in pairs({[@] = 1}) do redis.call('SET', key, value) end",
            "local run = redis.call return run('GET', @)",
            "local key = KEYS[1] local function get(key) return redis.call('GET', key) end return get(@)",
            "redis.call('GET', KEYS[1]) -- first\nreturn redis.call(ARGV[2], @)",
        ];
        for script in forms.iter().flat_map(|form| keys.map(|key| form.replace('@', key))) {
            assert!(may_build_keys(script.as_bytes()), "{script}");
        }
    }

    #[test]
    fn built_key_is_found_behind_dashes_that_comment_out_no_call() {
        for start in [
            "local a = '--'",
            r#"local a = "it's \" --""#,
            r"local a = '\\' .. '--'",
            "local a = [[--]]",
            "local a = [=[ ]] -- ]=]",
            "--[[ first ]]",
            "--[==[ it's ]] \n ]==]",
            "-- first\r",
        ] {
            let script = |key| format!("{start} return redis.call('GET', {key})");
            assert!(may_build_keys(script("ARGV[1]").as_bytes()), "{start}");
            assert!(!may_build_keys(script("KEYS[1]").as_bytes()), "{start}");
        }
        assert!(!may_build_keys(b"--[[ was:\nredis.call('GET', ARGV[1])\n]] return 1"));
        for unclosed in ["'\\", "[=[", "--[[", "--"] {
            assert!(!may_build_keys(unclosed.as_bytes()), "{unclosed}");
        }
    }

    #[test]
    fn assignment_to_the_declared_keys_counts_as_a_built_key() {
        let builds_keys =
            |start| may_build_keys(format!("{start} return redis.call('GET', KEYS[1])").as_bytes());
        for start in [
            "KEYS[1] = ARGV[1]",
            "KEYS[1] = 'a:' .. KEYS[1]",
            "KEYS[#KEYS + 1] = 'a'",
            "local KEYS = ARGV",
            "KEYS[1], other = ARGV[1], 1",
            "table.insert(KEYS, 1, ARGV[1])",
            "local keys = KEYS keys[1] = ARGV[1]",
        ] {
            assert!(builds_keys(start), "{start}");
        }
        for start in
            ["local same = KEYS[1] == ARGV[1]", "local t = {} t[KEYS[1]] = 1", "local n = #KEYS == 1"]
        {
            assert!(!builds_keys(start), "{start}");
        }
    }

    #[test]
    fn script_that_names_only_declared_keys_builds_none() {
        for script in [
            "return ARGV[1] .. KEYS[1]",
            "local ok = pcall(function() return unpack({}) end) return ok",
            "if redis.call(\"get\",KEYS[1]) == ARGV[1] then return redis.call(\"del\",KEYS[1]) end",
            "-- We call it once.\r\nlocal t = redis.call('TIME') redis.call('ZADD', KEYS[1], t[1], ARGV[1] .. t[2])",
            "local key, now = KEYS[1], ARGV[1] if key == '' then return end return redis.call('zrem', key, now)",
            "for _, key in ipairs(KEYS) do redis.call('PEXPIRE', key, 5) end",
            "for i = 1, #KEYS do redis.call('INCR', KEYS[i]) end return redis.call('MGET', unpack(KEYS))",
            "return redis.call('RPOPLPUSH', KEYS[1], KEYS[2])",
        ] {
            assert!(!may_build_keys(script.as_bytes()), "{script}");
        }
    }

    #[test]
    fn literal_is_a_prefix_only_at_the_start_of_a_key() {
        let script = "redis.call('SET', 'job:' .. id, 'value:1') -- redis.call('GET', 'old:')\n\
                      redis.pcall(\"GET\", string.format(\"lock-1:%s\", id)) redis.call('PUBLISH', 'news:', 1)\n\
                      local id = 'repeat:' .. n redis.call('GET', KEYS[1] .. 'de:' .. id) redis.call('GET', 'a:{b}')";
        assert_eq!(literal_prefixes(script.as_bytes()), ["job:", "lock-1:"]);
    }

    #[test]
    fn argument_is_a_key_only_if_it_is_the_whole_key_of_a_call() {
        for (script, expected) in [
            ("redis.call('SET', ARGV[2], ARGV[1]) redis.pcall(\"del\", ARGV[3])", &[2, 3][..]),
            ("local key = ARGV[1] return redis.call('GET', key)", &[1]),
            ("local key = ARGV[1] key = key .. KEYS[1] return redis.call('GET', key)", &[]),
            ("local key = ARGV[1] .. KEYS[1] return redis.call('GET', key)", &[]),
            ("local id, key = ARGV[1], KEYS[1] return redis.call('GET', key)", &[]),
            ("redis.call('GET', ARGV[1] .. KEYS[1]) redis.call('SET', KEYS[1], ARGV[1])", &[]),
            ("redis.call('PUBLISH', ARGV[1], 1) -- redis.call('GET', ARGV[2])", &[]),
        ] {
            assert_eq!(Vec::from_iter(key_arguments(script.as_bytes())), expected, "{script}");
        }
    }

    #[test]
    fn call_that_leaves_the_database_is_found() {
        for (call, leaves) in [
            ("'SELECT', 0", true),
            ("\"move\", KEYS[1], 1", true),
            ("'COPY', KEYS[1], KEYS[2], 'DB', 1", true),
            ("'COPY', KEYS[1], KEYS[2]", false),
            ("'SET', KEYS[1], 'move'", false),
        ] {
            assert_eq!(may_change_database(format!("redis.call({call})").as_bytes()), leaves, "{call}");
        }
    }

    #[test]
    fn table_of_keys_and_scan_of_one_key_are_no_commands_over_all_keys() {
        for (script, expected) in [
            ("return KEYS[1] .. 'scan'", Reach::Nothing),
            ("return redis.call('PUBLISH', 'keys', 1)", Reach::Nothing),
            ("return redis.call('HSCAN', 'a', 0)", Reach::SomeKeys),
            ("return redis['call']('SET', ARGV[1], f('keys:a'))", Reach::SomeKeys),
            ("local run = redis.call return run('KEYS', '*')", Reach::AllKeys),
            ("return redis.call(ARGV[1], KEYS[1])", Reach::SomeKeys),
        ] {
            assert_eq!(Reach::of(script.as_bytes()), expected, "{script}");
        }
    }
}
