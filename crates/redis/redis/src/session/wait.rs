//! `WAIT` and `WAITAOF`, and the notes on the client's writes that they need.

use std::rc::Rc;

use ringway_choice::Reason;
use ringway_redis_core::durability::Wait;
use ringway_resp::command::Effect;
use ringway_resp::merge;
use ringway_resp::reply::Reply;
use ringway_topology::NodeId;

use super::{Call, Lane, Progress, Session};
use crate::client::gather::{Recipient, unless_error};
use crate::counters::Failure;
use crate::server::link::{Sending, Ticket};
use crate::view::{Keyspace, View};

impl Session {
    /// Notes a write that is on its way to a server.
    #[inline(always)]
    pub(super) fn note_write(&mut self, keys: Keyspace<'_>, server: usize) {
        let bit = 1_u64.checked_shl(server as u32).unwrap_or(0);
        if self.noted_servers & bit == 0 {
            self.noted_servers |= bit;
            self.note_first_write(keys, server);
        }
    }

    #[cold]
    fn note_first_write(&self, keys: Keyspace<'_>, server: usize) {
        self.client.writes.borrow_mut().add(&keys.view.servers[server].node().id, keys.facts);
    }

    /// Asks the servers that the client has written to, or else those of its database. The smallest reply counts.
    pub(super) fn wait_for_copies(&mut self, call: Call<'_>) -> Progress {
        let (view, keys, wait) = (call.planner.view, call.planner.keys, Wait::new(call.request));
        let doubtful = self.client.writes.borrow().find_doubtful(&wait, keys.facts).cloned();
        if let Some(server) = doubtful {
            self.fail(Some(call), &doubt(view, Some(&server)));
            return Progress::Quit;
        }
        let has_moved = self.client.writes.borrow().may_have_moved(&wait, keys.facts);
        let is_written = |server: &usize| {
            has_moved || self.client.writes.borrow().has_server(&view.servers[*server].node().id)
        };
        let written: Vec<usize> = (0..view.servers.len()).filter(is_written).collect();
        let servers = if written.is_empty() { keys.servers().collect() } else { written };
        self.noted_servers = 0;
        let (place, sending) = self.open(call, None, Lane::Blocking);
        let (worker, client, asked) = (Rc::clone(&self.worker), Rc::clone(&self.client), wait.clone());
        let merge = Box::new(move |replies: &[Reply<'_>]| {
            let (view, reply) = (worker.view(), unless_error(merge::minimum)(replies));
            let finish =
                |keys: Keyspace<'_>| client.writes.borrow_mut().finish(&asked, Reply(&reply), keys.facts);
            let Err(server) = view.keyspace(0).map_or(Err(None), |keys| finish(keys).map_err(Some)) else {
                return reply;
            };
            client.close_after_replies();
            let Failure { reason, reply } = doubt(&view, server.as_ref());
            client.note_failure(place, reason);
            reply
        });
        for (server, recipient) in
            servers.iter().zip(Recipient::parts(&self.client, place, servers.len(), merge))
        {
            let (marker, dropped_replies) = wait.marker(view.servers[*server].facts().as_deref());
            let sending = Sending { effect: Effect::Wait, dropped_replies, ..sending };
            let commands = [&marker, call.request.bytes()].concat();
            self.link(call, *server, Lane::Blocking).send(
                &commands,
                sending,
                Some(Ticket::new(recipient, sending)),
            );
        }
        Progress::Done
    }
}

fn doubt(view: &View, server: Option<&NodeId>) -> Failure {
    let server = server.map_or("a server", NodeId::as_str);
    let text = format!(
        "{server} has another process, primary or other keys since an earlier write, which may be lost"
    );
    view.failure(Reason::Superseded, None, &text)
}
