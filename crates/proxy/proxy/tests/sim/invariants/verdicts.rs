//! Invariant 13: all workers of a proxy judge a backend alike.

use super::Checker;
use super::Exception::ConnectionLimit;
use super::Invariant::OneVerdict;
use crate::faults::Fault;
use crate::history::Record;
use crate::plan::{BackendId, Millis, Routing};

impl Checker<'_> {
    /// Once a proxy uses a backend again, none of its workers sends that backend's keys elsewhere until the next fault.
    pub(super) fn check_return(&mut self, record: &Record) {
        let Some(owner) = self.undisputed_owner(record) else { return };
        let Some(stray) = record.sends.iter().find(|send| send.link.backend != owner) else { return };
        let mut records = self.history.records.iter();
        if let Some(proof) = records.find(|proof| self.shows_return(proof, owner, record)) {
            let text = format!(
                "goes to backend {}, although worker {} has used its backend {owner} again for request {}",
                stray.link.backend, proof.request.worker, proof.id
            );
            self.blame(OneVerdict, record, &text, &[(ConnectionLimit, self.is_crowded(record))]);
        }
    }

    /// The owner of the request's key. `None` if a list, a slow start, `spread`, `busy`, a room or a session may decide.
    fn undisputed_owner(&self, record: &Record) -> Option<BackendId> {
        let (history, setup) = (self.history, &self.setup);
        let end = last_event(record);
        let has_new_list = history.list_changes().any(|at| at <= end);
        let may_have_room = history
            .records
            .iter()
            .any(|it| it.request.is_stream() && it.request.key == record.request.key && it.began <= end);
        let has_other_rule = setup.slow_start > 0 || setup.spreads || has_new_list || may_have_room;
        (setup.routing == Routing::Key && !has_other_rule).then_some(record.request.key % setup.backends)
    }

    /// Whether `proof` has succeeded at the backend before `record` began, and the backend has had no trouble since.
    fn shows_return(&self, proof: &Record, backend: BackendId, record: &Record) -> bool {
        let (history, setup) = (self.history, &self.setup);
        let is_success =
            proof.has_succeeded() && proof.served_by() == Some(backend) && proof.ended < record.began;
        let is_same_proxy = setup.proxy_of(proof.request.worker) == setup.proxy_of(record.request.worker);
        let Some(send) = proof.sends.last().filter(|_| is_success && is_same_proxy) else { return false };
        let end = last_event(record);
        // An old connection does not show that the backend takes new ones.
        let connected = history.sockets[&send.link.port].connected;
        let is_over =
            |fault: &Fault| fault.end() < connected || fault.forgotten_at() + history.slack < send.at;
        let mut faults = history.faults_between(0, end).filter(|fault| fault.backend == backend);
        // A request that an earlier fault has hit, or whose time is too short, still counts against the backend.
        let may_be_blamed = |other: &Record| {
            let is_open_meanwhile =
                other.began <= end && proof.responded <= last_event(other) + history.slack;
            let has_failed_here =
                other.served_by() != Some(backend) || !other.has_succeeded() || other.sends.len() > 1;
            is_open_meanwhile && has_failed_here && (other.began <= proof.ended || !self.has_time(other, 0))
        };
        faults.all(is_over) && !history.records.iter().any(may_be_blamed)
    }
}

fn last_event(record: &Record) -> Millis {
    record.sends.iter().map(|send| send.at).fold(record.ended, Millis::max)
}
