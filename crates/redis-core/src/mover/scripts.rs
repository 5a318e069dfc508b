//! The scripts by which a mover reads and writes keys.

/// Returns the time to live, the type and the dump of each key from `ARGV[3]` on, in the database `ARGV[1]`. The dump of
/// a missing key is empty. The script leaves out the further keys once it has `ARGV[2]` bytes.
pub const READ_SCRIPT: &str = "redis.call('SELECT', ARGV[1]) local found, room = {}, tonumber(ARGV[2]) \
    for i = 3, #ARGV do local dump = redis.call('DUMP', ARGV[i]) or '' \
    found[#found + 1] = redis.call('PTTL', ARGV[i]) found[#found + 1] = redis.call('TYPE', ARGV[i]).ok \
    found[#found + 1] = dump room = room - #dump if room <= 0 then break end end return found";

/// Takes triples of key, time of expiry and dump from `ARGV[4]` on, for the database `ARGV[3]`. An empty dump deletes the
/// key. Returns 0 and changes nothing unless the record has the text `ARGV[1]`, and `INFO` has `ARGV[2]`. A full server
/// refuses the script only if its first write is no deletion.
pub const WRITE_SCRIPT: &str = "redis.call('SELECT', 0) \
    if not string.find(redis.call('GET', KEYS[1]) or '', ARGV[1], 1, true) then return 0 end \
    if not string.find(redis.call('INFO', 'replication'), ARGV[2], 1, true) then return 0 end \
    redis.call('SELECT', ARGV[3]) for i = 4, #ARGV, 3 do if ARGV[i + 2] == '' then redis.call('UNLINK', ARGV[i]) \
    else redis.call('RESTORE', ARGV[i], ARGV[i + 1], ARGV[i + 2], 'REPLACE', 'ABSTTL') end end return 1";
