//! `$` in `XREAD BLOCK` means the id that it meant at the start, also if the command is sent again.

use ringway_resp::reply::Reply;
use ringway_resp::request::{self, Request};
use ringway_resp::write;

use super::{Greeting, Link, Recipient, Sending, Waiter};
use crate::facts::{ServerFacts, Verdict};

/// A read that arrives during a hold asks the held server, because writers that wait, too, may be first after the hold.
impl<R: Recipient> Link<R> {
    pub(super) fn has_questions_for(&self, server: &ServerFacts) -> bool {
        server.held_since.is_some()
            && server.verdict == Verdict::Usable
            && !self.has_asked
            && self.waiters().any(has_questions)
    }

    /// Adds the questions of such a read to a greeting. Pass its replies to [`Self::take_answers`].
    pub fn add_questions(&mut self, greeting: &mut Greeting) {
        if self.has_questions_for(&greeting.server) {
            self.change_read(|sending, commands| {
                request::for_each(commands, |request| greeting.commands.push(request.bytes().to_vec()));
                greeting.commands.pop();
                greeting.read = commands.to_vec();
                (sending, commands.to_vec())
            });
        }
    }

    /// Gives the read its ids. After the hold, the server may have deleted the streams.
    pub fn take_answers(&mut self, greeting: &Greeting, replies: &[Vec<u8>]) {
        if !greeting.read.is_empty() && greeting.has_found_hold(replies) {
            let is_waiting = self.waiters().any(has_questions);
            self.has_asked = is_waiting;
            self.change_read(|sending, commands| {
                let answers = &replies[replies.len().saturating_sub(sending.dropped_replies as usize)..];
                match answers.iter().map(|reply| last_id(Reply(reply))).collect::<Option<Vec<_>>>() {
                    Some(ids) if commands == greeting.read => {
                        (sending.with_known_ids(), with_ids(commands, &ids))
                    }
                    _ => (sending, commands.to_vec()),
                }
            });
        }
    }

    fn change_read(&mut self, mut change: impl FnMut(Sending, &[u8]) -> (Sending, Vec<u8>)) {
        for (mut waiter, commands) in self.queue.take_all() {
            let mut commands = commands.to_vec();
            if has_questions(&waiter) {
                (waiter.sending, commands) = change(waiter.sending, &commands);
            }
            self.queue.put_back(waiter, &commands);
        }
    }
}

impl Sending {
    pub(super) fn with_known_ids(self) -> Self {
        Self { reads_from_end: false, dropped_replies: 0, ..self }
    }
}

fn has_questions<R>(waiter: &Waiter<R>) -> bool {
    waiter.sending.reads_from_end && waiter.sending.dropped_replies > 0
}

/// An `XREAD` behind commands that ask for the last entry of each stream that it reads from the end. Also returns their
/// number.
#[must_use]
pub fn with_stream_ends(read: Request<'_>) -> (Vec<u8>, u32) {
    let ask =
        |(key, _)| write::command([b"XREVRANGE".as_slice(), read.word(key), b"+", b"-", b"COUNT", b"1"]);
    let questions: Vec<_> = open_ends(read).map(ask).collect();
    ([&questions.concat(), read.bytes()].concat(), questions.len() as u32)
}

/// The id in the reply to such a question. `None` for any other reply.
pub(super) fn last_id(reply: Reply<'_>) -> Option<Vec<u8>> {
    let id = reply.items().next().and_then(|entry| entry.items().next()?.text());
    reply.0.starts_with(b"*").then(|| id.unwrap_or(b"0-0").to_vec())
}

/// The `XREAD` of [`with_stream_ends`] alone, with these ids. `+` waits only at an empty stream, and then means `$`.
pub(super) fn with_ids(commands: &[u8], ids: &[Vec<u8>]) -> Vec<u8> {
    let mut read = Vec::new();
    request::for_each(commands, |request| {
        let mut words: Vec<&[u8]> = request.words_from(0).collect();
        open_ends(request).zip(ids).for_each(|((_, position), id)| words[position] = id);
        read = write::command(words);
    });
    read
}

/// The positions of key and id, for each stream that is read from its end.
fn open_ends(read: Request<'_>) -> impl Iterator<Item = (usize, usize)> {
    let end = read.word_count();
    let first =
        (1..end).find(|position| read.has_word(*position, "STREAMS")).map_or(end, |position| position + 1);
    let count = (end - first) / 2;
    (first..first + count)
        .map(move |key| (key, key + count))
        .filter(move |(_, id)| matches!(read.word(*id), b"$" | b"+"))
}

#[cfg(test)]
mod tests {
    use ringway_resp::request::OwnedRequest;

    use super::*;

    #[test]
    fn only_open_ends_are_replaced_whatever_the_streams_are_called() {
        let command = |text: &str| write::command(text.split(' ').collect::<Vec<_>>());
        let read = OwnedRequest::new(
            "xread count 2 block 0 streams $ streams c + 7 $".split(' ').collect::<Vec<_>>(),
        );
        let (commands, count) = with_stream_ends(read.request());
        let questions = ["XREVRANGE $ + - COUNT 1", "XREVRANGE c + - COUNT 1"].map(command).concat();
        assert!(count == 2 && commands.starts_with(&questions));
        let replies = [b"*0\r\n".to_vec(), write::array(&[command("5-1 fields")])];
        let ids = replies.map(|reply| last_id(Reply(&reply)).unwrap());
        assert_eq!(with_ids(&commands, &ids), command("xread count 2 block 0 streams $ streams c 0-0 7 5-1"));
    }
}
