//! `CLIENT TRACKING`, and the notes on the reads that a client may cache.

use ringway_redis_core::tracking::{CachingClient as _, invalidation};
use ringway_resp::command::Effect;
use ringway_resp::request::Request;
use ringway_resp::{Version, write};

use super::client_commands::{Answer, SYNTAX_ERROR};
use super::{Call, Session};
use crate::client::cache::Cache;

/// The options of a client that has switched tracking on. `OPTOUT` and `NOLOOP` only spare invalidations, so they
/// change nothing here.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tracking {
    is_opt_in: bool,
    is_opt_out: bool,
    is_no_loop: bool,
    /// `CLIENT CACHING` has come since the last command or transaction for the servers.
    has_opted: bool,
}

impl Session {
    /// Executes `CLIENT TRACKING`.
    pub(super) fn switch_tracking(&mut self, request: Request<'_>) -> Answer {
        let mut tracking =
            Tracking { has_opted: self.tracking.is_some_and(|it| it.has_opted), ..Tracking::default() };
        for option in request.words_from(3) {
            match option.to_ascii_uppercase().as_slice() {
                b"OPTIN" => tracking.is_opt_in = true,
                b"OPTOUT" => tracking.is_opt_out = true,
                b"NOLOOP" => tracking.is_no_loop = true,
                b"BCAST" | b"PREFIX" | b"REDIRECT" => {
                    return Err(
                        "ERR not possible here: BCAST and REDIRECT; use the default mode or OPTIN with RESP3",
                    );
                }
                _ => return Err(SYNTAX_ERROR),
            }
        }
        match request.word(2).to_ascii_uppercase().as_slice() {
            b"OFF" => self.set_tracking(None),
            b"ON" if tracking.is_opt_in && tracking.is_opt_out => {
                return Err("ERR You can't use both OPTIN and OPTOUT");
            }
            b"ON" if self.dialect.version == Version::Resp2 => {
                return Err("ERR not possible here: invalidations need RESP3; send HELLO 3 first");
            }
            b"ON" => self.set_tracking(Some(tracking)),
            _ => return Err(SYNTAX_ERROR),
        }
        Ok(write::OK.to_vec())
    }

    /// Executes `CLIENT CACHING`.
    pub(super) fn opt(&mut self, request: Request<'_>) -> Answer {
        let fits = |it: &&mut Tracking| {
            (it.is_opt_in && request.has_word(2, "YES")) || (it.is_opt_out && request.has_word(2, "NO"))
        };
        let refusal = "ERR CLIENT CACHING YES needs tracking with OPTIN, and NO needs tracking with OPTOUT";
        self.tracking.as_mut().filter(fits).ok_or(refusal)?.has_opted = true;
        Ok(write::OK.to_vec())
    }

    /// The reply to `CLIENT GETREDIR`.
    pub(super) fn tracking_redirect(&self) -> Vec<u8> {
        write::integer(self.tracking.map_or(-1, |_| 0))
    }

    /// The reply to `CLIENT TRACKINGINFO`.
    pub(super) fn tracking_info(&self) -> Vec<u8> {
        let Tracking { is_opt_in, is_opt_out, is_no_loop, has_opted } = self.tracking.unwrap_or_default();
        let flags = [
            (true, self.tracking.map_or("off", |_| "on")),
            (is_opt_in, "optin"),
            (is_opt_out, "optout"),
            (has_opted, if is_opt_in { "caching-yes" } else { "caching-no" }),
            (is_no_loop, "noloop"),
        ];
        let flags: Vec<_> = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect();
        let fields = [
            ("flags", write::command(flags)),
            ("redirect", self.tracking_redirect()),
            ("prefixes", b"*0\r\n".to_vec()),
        ];
        write::map(self.dialect.version, &fields)
    }

    /// Later commands may take other links, so no command may be open.
    pub(super) fn set_tracking(&mut self, tracking: Option<Tracking>) {
        self.tracking = tracking;
        self.dialect.is_tracking = tracking.is_some() && self.dialect.version == Version::Resp3;
        self.client.entry.details().is_tracking = self.dialect.is_tracking;
        let (mut caches, id) = (self.worker.caches.borrow_mut(), self.client.entry.id);
        match tracking {
            None => caches.remove(id),
            // The client may return to RESP3 with its cache.
            Some(_) if !self.dialect.is_tracking => caches.empty(id),
            Some(_) => {}
        }
    }

    /// Whether the client may cache the reply to its next command or transaction.
    pub(super) fn may_cache(&self) -> bool {
        self.dialect.is_tracking && self.tracking.is_some_and(|it| !it.is_opt_in || it.has_opted)
    }

    /// Makes the client read its watched keys from their server. The reply to `WATCH` can overtake the invalidation of
    /// an earlier write, and `EXEC` would not notice that write.
    pub(super) fn invalidate_watched(&self, Call { request, .. }: Call<'_>) {
        for key in request.words_from(1).filter(|_| self.dialect.is_tracking) {
            Cache::of(&self.client).invalidate(&invalidation(key), 0);
        }
    }

    /// Notes the keys of the command or transaction that has just been sent.
    pub(super) fn track<'a>(&mut self, calls: impl IntoIterator<Item = Call<'a>>) {
        if !self.dialect.is_tracking {
            return;
        }
        let (mut caches, cache) = (self.worker.caches.borrow_mut(), Cache::of(&self.client));
        let reads_end = self.client.next_place();
        for Call { planner, command, request } in calls {
            let is_link_shared = self.borrowed.is_empty() && !self.is_watching_during_move(planner.keys);
            let is_usage = command.name == "memory" && request.has_word(1, "USAGE");
            let is_cached =
                self.may_cache() && (is_usage || matches!(command.effect, Effect::Read | Effect::Script));
            let mut note = |key| match (is_cached, is_link_shared) {
                (true, true) => caches.note_read((self.client.entry.id, &cache), key, reads_end),
                // Only shared links track keys.
                (true, false) => cache.invalidate(&invalidation(key), reads_end),
                // The reply to this write could overtake the server's invalidation.
                (false, false) if !command.is_read => caches.invalidate(key),
                (false, _) => {}
            };
            if is_usage { note(request.word(2)) } else { command.for_each_key(request, note) }
        }
        self.tracking.iter_mut().for_each(|tracking| tracking.has_opted = false);
    }
}
