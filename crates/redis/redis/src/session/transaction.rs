//! `MULTI` and `EXEC`. The proxy keeps a transaction until `EXEC`, and then sends each server its part in one
//! piece. So a shared link never has an open transaction.

use std::rc::Rc;

use ringway_redis_core::Transactions;
use ringway_redis_core::record::Stamp;
use ringway_resp::action::{Action, SessionCommand};
use ringway_resp::command::Effect;
use ringway_resp::keys::together_setting;
use ringway_resp::reply::Reply;
use ringway_resp::request::{OwnedRequest, Request};
use ringway_resp::{Version, write};

use super::blocks::{Block, Outcome, add_command, assemble, block_of, may_send};
use super::watch::{Watch, WatchEnd};
use super::{Call, Lane, Progress, Session, switches_tracking};
use crate::client::ArrivingReply;
use crate::client::gather::Recipient;
use crate::plan::{Partitions, Plan};
use crate::server::link::{Sending, Ticket, WatchStep};
use crate::server::{OwnLink, SHARED_BYTES_MAX};

/// Memory of a queued command besides its bytes, roughly.
const QUEUED_OVERHEAD_BYTES: usize = 96;
const WATCH_REFUSED: &str =
    "EXECABORT Transaction discarded because of: WATCH has failed, or SELECT or HELLO has followed it";
const SPLIT_REMEDY: &str = "write `transactions: split` if it need not be atomic";

/// The commands since `MULTI`.
#[derive(Default)]
pub(super) struct Transaction {
    commands: Vec<OwnedRequest>,
    bytes: usize,
    partitions: Partitions,
    has_publish: bool,
    is_aborted: bool,
    /// The edition and the number of servers by which the commands were checked.
    routing: (Option<Stamp>, usize),
}

impl Transaction {
    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.commands.len() * QUEUED_OVERHEAD_BYTES
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = Request<'_>> {
        self.commands.iter().map(OwnedRequest::request)
    }

    pub(super) fn has_several_partitions(&self) -> bool {
        self.partitions == Partitions::Several
    }

    /// Checks the queued commands again if the routing has changed. One may need a server that it no longer has.
    fn follow_routing(&mut self, call: Call<'_>) {
        if std::mem::replace(&mut self.routing, routing(call)) == routing(call) {
            return;
        }
        let (planner, table) = (call.planner, &call.planner.keys.facts.commands.table);
        let partitions =
            self.commands.iter().map(OwnedRequest::request).try_fold(Partitions::None, |all, request| {
                match table.find(request).filter(|command| !matches!(command.action, Action::Session(_))) {
                    Some(command) => planner.route(command, request).map(|(own, _)| all.and(own)),
                    None => Ok(all),
                }
            });
        let may_split = || !is_strict(call) || planner.relies_on_one_server(call.command);
        match partitions {
            Ok(partitions) if partitions != Partitions::Several || may_split() => {
                self.partitions = partitions
            }
            _ => self.abort(),
        }
    }

    pub(super) fn abort(&mut self) {
        *self = Self { is_aborted: true, ..Self::default() };
    }
}

impl Session {
    pub(super) fn multi(&mut self, call: Call<'_>) -> Progress {
        if self.transaction.is_some() {
            return self.answer(Some(call), &write::error("ERR MULTI calls can not be nested"));
        }
        self.transaction = Some(Transaction { routing: routing(call), ..Transaction::default() });
        self.answer(Some(call), write::OK)
    }

    pub(super) fn discard(&mut self, call: Call<'_>) -> Progress {
        if self.transaction.take().is_none() {
            return self.answer(Some(call), &write::error("ERR DISCARD without MULTI"));
        }
        self.unwatch();
        self.answer(Some(call), write::OK)
    }

    /// Answers a command with the wrong number of arguments. As at a server, such an `EXEC` ends its transaction.
    pub(super) fn refuse_arguments(&mut self, call: Call<'_>) -> Progress {
        if call.command.action != Action::Session(SessionCommand::Exec) || self.transaction.take().is_none() {
            return self.refuse(Some(call), &write::wrong_arity(&call.command.name));
        }
        self.unwatch();
        let refusal =
            "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command";
        self.answer(Some(call), &write::error(refusal))
    }

    pub(super) fn queue(&mut self, call: Call<'_>) -> Progress {
        use SessionCommand::{Client, Echo, Ping, Role, Unwatch};
        let Call { planner, command, request } = call;
        let own = match command.action {
            Action::Session(Client | Echo | Ping | Role | Unwatch) if !switches_tracking(call) => {
                Ok((Partitions::None, 0))
            }
            Action::Session(_) => Err(write::error("ERR Command not allowed inside a transaction")),
            _ => planner.route(command, request),
        };
        let own = match own {
            Ok((own, _)) => own,
            Err(refusal) => return self.refuse(Some(call), &refusal),
        };
        let watched = self.watch.as_ref().map_or(Partitions::None, |watch| watch.partitions(planner.keys));
        let Some(transaction) = &mut self.transaction else { return Progress::Done };
        transaction.follow_routing(call);
        let all = transaction.partitions.and(own).and(watched);
        let needs_one_partition = self.watch.is_some() || is_strict(call);
        if needs_one_partition && all == Partitions::Several && !planner.relies_on_one_server(command) {
            return self.refuse_several_partitions(call);
        }
        if command.action == Action::Publish {
            transaction.has_publish = true;
        } else {
            transaction.partitions = all;
        }
        transaction.bytes += request.bytes().len();
        transaction.commands.push(request.to_owned());
        self.note_scripts(call);
        self.answer(Some(call), b"+QUEUED\r\n")
    }

    /// Refuses a command that would give its transaction a second partition. The error names each remedy.
    #[cold]
    fn refuse_several_partitions(&mut self, call: Call<'_>) -> Progress {
        let patterns = self.key_patterns(call);
        self.client.counters.crossslot(&call.command.name, &patterns);
        let mut remedies = vec!["give them one {tag}".to_owned()];
        if !self.worker.is_cluster {
            if !patterns.is_empty() {
                remedies.push(format!(
                    "write `{}`, with the application's other keys in that group",
                    together_setting(patterns.iter().map(String::as_str))
                ));
            }
            remedies.push("give the application a database of its own".to_owned());
        }
        if self.watch.is_none() {
            remedies.push(SPLIT_REMEDY.to_owned());
        }
        let error = format!(
            "CROSSSLOT ringway: the keys of this transaction are in several partitions; {}",
            remedies.join(", or ")
        );
        self.refuse(Some(call), &write::error(&error))
    }

    pub(super) fn exec(&mut self, call: Call<'_>) -> Progress {
        let Some(transaction) = &self.transaction else {
            return self.answer(Some(call), &write::error("ERR EXEC without MULTI"));
        };
        let lane = match transaction.bytes > SHARED_BYTES_MAX || self.watch.is_some() {
            true => Lane::Own,
            false if transaction.has_publish && !self.client.is_answered() => Lane::Alone,
            false => Lane::Shared,
        };
        if lane != Lane::Shared && !self.client.is_answered() {
            return Progress::Later;
        }
        let mut transaction = self.transaction.take().unwrap_or_default();
        transaction.follow_routing(call);
        if transaction.is_aborted {
            self.unwatch();
            let refusal = write::error("EXECABORT Transaction discarded because of previous errors.");
            return self.answer(Some(call), &refusal);
        }
        let view = call.planner.view;
        let watched = match self.watch.take().map(|watch| watch.end(call.planner.keys)) {
            None => None,
            Some(WatchEnd::Intact(server, link)) => Some((server, link)),
            Some(WatchEnd::Moved) => {
                return self.answer(Some(call), &write::null_array(self.dialect.version));
            }
            Some(WatchEnd::Interrupted(failure)) => return self.fail(Some(call), &failure),
            Some(WatchEnd::Refused) => return self.answer(Some(call), &write::error(WATCH_REFUSED)),
        };
        let first_server = match transaction.partitions {
            Partitions::One(partition) => Some(view.owner(partition)),
            _ => None,
        };
        let watched_server = watched.as_ref().map(|(server, _)| *server);
        let (mut blocks, outcomes) =
            self.divide(call, &transaction.commands, watched_server.or(first_server));
        if let Some(server) = watched_server {
            block_of(&mut blocks, server, None);
            if blocks.len() > 1 {
                return self.answer(Some(call), write::CROSSSLOT);
            }
        }
        if !may_send(&blocks, call.planner) {
            let error = format!(
                "EXECABORT Transaction discarded because of: its commands concern several servers; send `FLUSHDB` and \
                 the like outside `MULTI`, or {SPLIT_REMEDY}"
            );
            return self.answer(Some(call), &write::error(&error));
        }
        if blocks.is_empty() {
            return self.answer(Some(call), &assemble(outcomes, &[]));
        }
        self.send_blocks(call, blocks, outcomes, lane, watched.map(|(_, link)| link));
        let (table, requests) =
            (&call.planner.keys.facts.commands.table, transaction.commands.iter().map(OwnedRequest::request));
        self.track(
            requests.filter_map(|request| Some(Call { command: table.find(request)?, request, ..call })),
        );
        Progress::Done
    }

    /// Divides the commands among the servers. A command without keys goes to the server of the command before it, or to
    /// `server`.
    fn divide<'a>(
        &mut self,
        exec: Call<'a>,
        commands: &'a [OwnedRequest],
        mut server: Option<usize>,
    ) -> (Vec<Block>, Vec<Outcome>) {
        let (mut blocks, mut outcomes) = (Vec::new(), Vec::new());
        let (mut known, mut known_bytes) = (ArrivingReply::new(Rc::clone(&self.client)), 0);
        for request in commands.iter().map(OwnedRequest::request) {
            known_bytes += outcomes.last().map_or(0, Outcome::known_bytes);
            if known_bytes > 0 && !known.grow_to(known_bytes) {
                // The client is closed, and none of its transaction is executed.
                return Default::default();
            }
            let Some(command) = exec.planner.keys.facts.commands.table.find(request) else {
                outcomes.push(Outcome::Known(super::unknown_command(request)));
                continue;
            };
            let call = Call { command, request, ..exec };
            self.note_scripts(call);
            let plan = match command.action {
                Action::Session(kind) => Plan::Reply(self.own_reply(kind, call)),
                _ => call.planner.plan(command, request),
            };
            outcomes.push(add_command(&mut blocks, &mut server, call, plan));
        }
        (blocks, outcomes)
    }

    fn send_blocks(
        &mut self,
        call: Call<'_>,
        blocks: Vec<Block>,
        outcomes: Vec<Outcome>,
        lane: Lane,
        watching: Option<OwnLink>,
    ) {
        let (server, bytes) = (
            (blocks.len() == 1).then(|| blocks[0].server),
            blocks
                .iter()
                .map(|block| block.bytes.len())
                .chain(outcomes.iter().map(Outcome::known_bytes))
                .sum(),
        );
        let (place, _) = self.open_with_bytes(call, server, lane, bytes);
        let merge = Box::new(move |replies: &[Reply<'_>]| assemble(outcomes, replies));
        let watch = if watching.is_some() { WatchStep::Ends } else { WatchStep::None };
        let recipients = Recipient::parts(&self.client, place, blocks.len(), merge);
        for (mut block, recipient) in blocks.into_iter().zip(recipients) {
            if block.effect > Effect::Other {
                self.note_write(call.planner.keys, block.server);
            }
            let link = watching.as_ref().map_or_else(
                || self.link_for(call, block.server, lane, block.suits_replica),
                |own| Rc::clone(own),
            );
            let sending = Sending { watch, ..block.finish() };
            link.send_any(call.planner.view, &block.bytes, sending, Ticket::new(recipient, sending));
        }
        self.borrowed.extend(watching);
    }

    /// Changes the database or the version of the protocol. Watched keys belong to a link with the former ones.
    pub(super) fn set_dialect(&mut self, database: u8, version: Version) {
        if (database, version) != (self.dialect.database, self.dialect.version) && self.watch.is_some() {
            self.watch = Some(Watch::Refused);
        }
        (self.dialect.database, self.dialect.version) = (database, version);
        self.set_tracking(self.tracking);
        self.subscriptions.iter().for_each(|subscriptions| subscriptions.set_version(version));
        let mut details = self.client.entry.details();
        (details.database, details.version) = (database, version);
    }
}

fn is_strict(call: Call<'_>) -> bool {
    call.planner.view.options.transactions == Transactions::Strict
}

fn routing(Call { planner, .. }: Call<'_>) -> (Option<Stamp>, usize) {
    (planner.view.stamp(), planner.view.servers.len())
}
