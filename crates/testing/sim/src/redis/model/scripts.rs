//! The scripts of the model. Each text has a function that does what the text says.

use ringway_resp::reply::Reply;
use ringway_resp::request::{OwnedRequest, Request};
use ringway_resp::{parse_integer, write};

use super::super::decisions::mover_scripts;
use super::super::decisions::record::REPLACE_SCRIPT;
use super::{Effect, Server, commands};
use crate::digest::Digest;

/// Appends its argument to its key.
pub const PUSH_SCRIPT: &str = "return redis.call('RPUSH', KEYS[1], ARGV[1])";
/// Returns the last item of its key. A replica runs it, too.
pub const READ_SCRIPT: &str = "return redis.call('LINDEX', KEYS[1], -1)";
/// Writes, and then returns the error of a replica.
pub const LYING_SCRIPT: &str = "redis.call('RPUSH', KEYS[1], ARGV[1]) return redis.error_reply(\"READONLY You can't write against a read only replica.\")";

/// The model's digest of a script. A real server uses SHA-1.
#[must_use]
pub fn digest_of(script: &[u8]) -> [u8; 20] {
    let mut digest = Digest::default();
    script.iter().for_each(|byte| digest.mix(u64::from(*byte)));
    std::array::from_fn(|position| digest.value().to_le_bytes()[position % 8])
}

/// A script that runs. The first error ends it.
struct Run<'s> {
    server: &'s mut Server,
    database: u8,
    has_written: bool,
}

impl Server {
    pub(super) fn script_command(&mut self, database: u8, name: &str, request: Request<'_>) -> Vec<u8> {
        let mut remember = |text: &[u8]| {
            let hex = digest_of(text).map(|byte| format!("{byte:02x}")).concat().into_bytes();
            self.scripts.insert(hex.clone(), text.to_vec());
            hex
        };
        let digest = match name {
            "script" if request.has_word(1, "LOAD") => return write::string(remember(request.word(2))),
            "script" => {
                self.scripts.clear();
                return write::OK.to_vec();
            }
            "eval" => remember(request.word(1)),
            _ => request.word(1).to_vec(),
        };
        let Some(text) = self.scripts.get(&digest).cloned() else {
            return write::error("NOSCRIPT No matching script. Please use EVAL.");
        };
        Run { server: self, database, has_written: false }.run(&text, request).unwrap_or_else(|error| error)
    }
}

impl Run<'_> {
    fn run(mut self, text: &[u8], request: Request<'_>) -> Result<Vec<u8>, Vec<u8>> {
        let [key, first, second, third] = [3, 4, 5, 6].map(|position| request.word(position));
        match str::from_utf8(text).unwrap_or_default() {
            PUSH_SCRIPT => self.call(&[b"rpush", key, first]),
            READ_SCRIPT => self.call(&[b"lindex", key, b"-1"]),
            LYING_SCRIPT => {
                self.call(&[b"rpush", key, first])?;
                Ok(write::error("READONLY You can't write against a read only replica."))
            }
            REPLACE_SCRIPT => {
                if !self.server.info().contains(&*String::from_utf8_lossy(third))
                    || Reply(&self.call(&[b"get", key])?).text().unwrap_or_default() != first
                {
                    return Ok(write::integer(0));
                }
                self.call(&[b"del", key])?;
                if !second.is_empty() {
                    self.call(&[b"set", key, second])?;
                }
                Ok(write::integer(1))
            }
            mover_scripts::READ_SCRIPT => Ok(self.server.read_values(request)),
            mover_scripts::WRITE_SCRIPT => {
                let has = |text: &[u8], part| {
                    String::from_utf8_lossy(text).contains(&*String::from_utf8_lossy(part))
                };
                self.database = 0;
                if !has(&self.call(&[b"get", key])?, first) || !has(self.server.info().as_bytes(), second) {
                    return Ok(write::integer(0));
                }
                self.database = parse_integer(third).unwrap_or(0) as u8;
                self.server.effects.push(Effect::BatchWritten);
                for words in request.words_from(8).collect::<Vec<_>>().chunks_exact(4) {
                    match words[3] {
                        b"" => self.call(&[b"unlink", words[0]])?,
                        dump => self.call(&[b"restore", words[0], words[1], dump])?,
                    };
                }
                Ok(write::integer(1))
            }
            _ => Ok(write::integer(1)),
        }
    }

    fn call(&mut self, words: &[&[u8]]) -> Result<Vec<u8>, Vec<u8>> {
        let (command, name) = (OwnedRequest::new(words), write::echo(words[0]));
        // A full server does not stop a script that has begun to write.
        let needs_memory = commands::needs_memory(&name, command.request()) && !self.has_written;
        self.server.refusal(&name, command.request(), needs_memory).map_or(Ok(()), Err)?;
        self.has_written |= commands::is_write(&name, command.request());
        let reply = self.server.data_command(self.database, &name, command.request());
        if Reply(&reply).is_error() { Err(reply) } else { Ok(reply) }
    }
}
