//! Commands that have waited for one server, and whose keys have several servers now.

use std::rc::Rc;

use ringway_choice::Reason;
use ringway_redis_core::durability::Wait;
use ringway_resp::action::Action;
use ringway_resp::command::Effect;
use ringway_resp::merge;
use ringway_resp::request::{self, OwnedRequest};

use super::Call;
use super::blocks::{add_command, assemble, may_send};
use crate::client::gather::Merge;
use crate::plan::{Part, Plan, Planner};
use crate::server::link::{Dialect, Sending, Ticket};
use crate::worker::Worker;

/// Plans a command or a transaction anew, and sends its parts. No server has executed it.
pub(crate) fn replan(
    worker: &Rc<Worker>,
    dialect: Dialect,
    commands: &[u8],
    sending: Sending,
    ticket: Ticket,
) {
    let (view, mut requests) = (worker.view(), Vec::new());
    request::for_each(commands, |request| requests.push(request.to_owned()));
    if let Some(wait) = requests.last().filter(|_| sending.effect == Effect::Wait) {
        return ticket.deliver(&Wait::new(wait.request()).no_copies());
    }
    let keys = view.keyspace(dialect.database).ok().filter(|_| !sending.is_blocking);
    let planner = keys.map(|keys| Planner {
        view: &view,
        keys,
        version: dialect.version,
        cluster_port: None,
        is_replica: false,
        port: 0,
    });
    let Some((parts, merge)) = planner.and_then(|planner| divide(planner, &requests, sending)) else {
        let text =
            "a commit has given the keys other servers, and the command was not sent to all of its servers";
        return ticket.fail(&view.failure(Reason::Superseded, None, text));
    };
    for (ticket, (part, sending)) in ticket.split(parts.len(), merge).zip(parts) {
        view.servers[part.server].shared_link(worker, dialect).send_any(
            &view,
            &part.command,
            sending,
            ticket,
        );
    }
}

/// `None` if a command was meant for its server, or is no longer possible.
fn divide<'a>(
    planner: Planner<'a>,
    requests: &'a [OwnedRequest],
    sending: Sending,
) -> Option<(Vec<(Part<'a>, Sending)>, Merge)> {
    let plan = |request: &'a OwnedRequest| {
        let (request, table) = (request.request(), &planner.keys.facts.commands.table);
        let command = table.find(request)?;
        match (command.action, planner.plan(command, request)) {
            (_, Plan::Reply(_)) | (Action::Servers(_), Plan::Parts(..)) => None,
            (_, plan) => Some((Call { planner, command, request }, plan)),
        }
    };
    let [_multi, queued @ .., _exec] = requests else {
        let (call, plan) = plan(requests.first()?)?;
        let server = match plan {
            Plan::Parts(parts, merge) => {
                return Some((parts.into_iter().map(|part| (part, sending)).collect(), merge));
            }
            Plan::Owner(partition) => planner.view.owner(partition),
            Plan::Anywhere(server) | Plan::Fixed(server) => server,
            Plan::Reply(_) => return None,
        };
        return Some((vec![(Part::new(server, call.request.bytes()), sending)], Box::new(merge::first)));
    };
    let (mut blocks, mut server) = (Vec::new(), None);
    let outcomes = queued
        .iter()
        .map(|request| plan(request).map(|(call, plan)| add_command(&mut blocks, &mut server, call, plan)));
    let outcomes: Vec<_> = outcomes.collect::<Option<_>>()?;
    if blocks.is_empty() || !may_send(&blocks, planner) {
        return None;
    }
    let parts = blocks.into_iter().map(|mut block| {
        let sending = block.finish();
        (Part::new(block.server, block.bytes), sending)
    });
    Some((parts.collect(), Box::new(move |replies| assemble(outcomes, replies))))
}
