//! Runs with `when_down: miss`, in which no command waits for a server that is down.

use std::time::Duration;

use ringway_reason::Reason;

use super::audit::{Command, Invariant};
use super::clients::{Delivery, Kind, Ticket};
use super::decisions::Verdict;
use super::decisions::link::{Failure, HOLD_TIME_BEFORE_MISS, WhenDown};
use super::proxy::name;
use super::world::{TICK, World};

impl World {
    /// The other invariants count a miss as a refusal. So no healthy server may cause one.
    pub(super) fn give_miss(&mut self, ticket: &Ticket) {
        self.count("read missed");
        let is_read =
            self.when_down == WhenDown::Miss && self.audit.commands[ticket.number].kind == Kind::Read;
        self.check(is_read, Invariant::Misses, || format!("#{} gets a miss", ticket.number));
        self.deliver(ticket, Delivery::Failed(Failure::NotSent(Reason::NoLiveOwner, "a miss".to_owned())));
    }

    pub(super) fn audit_failure_without_miss(&mut self, ticket: &Ticket) {
        let is_owed_miss =
            self.when_down == WhenDown::Miss && self.audit.commands[ticket.number].kind == Kind::Read;
        self.check(!is_owed_miss, Invariant::Misses, || format!("the read #{} fails", ticket.number));
    }

    pub(super) fn audit_prompt_misses(&mut self) {
        if self.when_down != WhenDown::Miss {
            return;
        }
        let is_late = |command: &Command| {
            let waited_until =
                self.down_since(command).map(|since| since.max(command.at) + HOLD_TIME_BEFORE_MISS);
            waited_until.is_some_and(|end| self.now > end + 2 * TICK)
        };
        let late = self.audit.commands.iter().position(|command| command.is_awaited() && is_late(command));
        self.check(late.is_none(), Invariant::Misses, || {
            format!("#{late:?} waits for a server that is down")
        });
    }

    /// Since when the running proxy of a command knows that its server does not respond.
    fn down_since(&self, command: &Command) -> Option<Duration> {
        let proxy = Some(&self.proxies[command.proxy]).filter(|proxy| proxy.is_running())?;
        let server = proxy.facts.as_ref()?.servers.get(&name(proxy.route(command.key.as_bytes())?))?;
        let Verdict::Away { since, is_responding: false, .. } = server.verdict else { return None };
        Some(since.max(proxy.running_since).max(self.operator.busy_at))
    }
}
