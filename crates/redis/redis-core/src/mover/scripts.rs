//! The scripts by which a mover reads and writes keys. A key's *usage* is its `IDLETIME` or its `FREQ`, by which a server
//! chooses what to evict.

/// Returns the time to live, the type, the usage `ARGV[4]` and the dump of each key from `ARGV[5]` on, in the database
/// `ARGV[1]`. The dump of a missing key is empty. A key with at least `ARGV[3]` bytes of memory has that number in place
/// of its dump. The script leaves out the further keys once it has `ARGV[2]` bytes.
pub const READ_SCRIPT: &str = "redis.call('SELECT', ARGV[1]) local found, room = {}, tonumber(ARGV[2]) \
    for i = 5, #ARGV do \
    found[#found + 1] = redis.call('PTTL', ARGV[i]) found[#found + 1] = redis.call('TYPE', ARGV[i]).ok \
    found[#found + 1] = tonumber(redis.pcall('OBJECT', ARGV[4], ARGV[i])) or 0 \
    local value = tonumber(redis.pcall('MEMORY', 'USAGE', ARGV[i])) or 0 \
    if value < tonumber(ARGV[3]) then value = redis.call('DUMP', ARGV[i]) or '' room = room - #value end \
    found[#found + 1] = value if room <= 0 then break end end return found";

/// Takes key, time of expiry, usage `ARGV[4]` and dump of each key from `ARGV[5]` on, for the database `ARGV[3]`. An empty
/// dump deletes the key. Returns 0 and changes nothing unless the record has the text `ARGV[1]`, and `INFO` has `ARGV[2]`.
/// A full server refuses the script only if its first write is no deletion.
pub const WRITE_SCRIPT: &str = "redis.call('SELECT', 0) \
    if not string.find(redis.call('GET', KEYS[1]) or '', ARGV[1], 1, true) then return 0 end \
    if not string.find(redis.call('INFO', 'replication'), ARGV[2], 1, true) then return 0 end \
    redis.call('SELECT', ARGV[3]) for i = 5, #ARGV, 4 do if ARGV[i + 3] == '' then redis.call('UNLINK', ARGV[i]) \
    else redis.call('RESTORE', ARGV[i], ARGV[i + 1], ARGV[i + 3], 'REPLACE', 'ABSTTL', ARGV[4], ARGV[i + 2]) end end \
    return 1";
