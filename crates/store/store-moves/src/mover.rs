//! The state machine of one companion. It admits requests, responds to other companions, and lets each step advance.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_topology::{Partition, StoreId};

use crate::arrival::Arrivals;
use crate::cleanup::Cleanup;
use crate::context::{Context, PoolView};
use crate::departure::{Departure, Route};
use crate::handover::Handovers;
use crate::io::{Io, Output, Repeated};
use crate::ledger::{Claim, Ledger, Transit};
use crate::message::{CopyHeader, MoveId, Problem, Request, Response};
use crate::open_requests::{Access, OpenRequests, Outcome, RequestId};
use crate::options::Options;
use crate::recovery::{self, Canvass, Inheritance};
use crate::task::{CallId, Path, Task, TaskId, TaskResult};

/// What a companion finds at its start.
#[derive(Debug, Clone)]
pub enum Start {
    /// A new store, or a ledger whose last process has ended [without open writes](StoreMover::has_open_writes).
    Clean(Ledger),
    /// A ledger whose last process may have left writes open.
    AfterCrash(Ledger),
    /// The store has a marker, and the directory has no ledger.
    LostDirectory,
}

/// What the driver reports.
#[derive(Debug, Clone)]
pub enum Input {
    /// [`StoreMover::next_tick_at`] has come.
    Tick,
    /// The members or the placement have changed.
    View(PoolView),
    /// Gossip has brought these claims.
    Claims(Vec<(Partition, Claim)>),
    /// The companion of this store has sent a request. One [`Output::Respond`] follows.
    Request(CallId, StoreId, Request),
    /// A task has ended.
    Finished(TaskId, Result<TaskResult, Problem>),
    /// The last [`Output::Save`] is carried out.
    Saved,
}

/// What happens to a client's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The own store gets it. [`StoreMover::end`] must follow.
    Serve(RequestId),
    /// The companion of this store gets it. That companion has a newer claim, so a request never goes round.
    Forward(StoreId),
    /// The driver asks again after the next [`Output::Wake`], or refuses the request when its time is up.
    Wait,
}

/// How far the moves away from a store are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// The partitions of the open moves that are not switched yet.
    pub partitions_left: usize,
    /// The copies of values since the start.
    pub values_copied: u64,
    /// The bytes of these copies.
    pub bytes_copied: u64,
}

/// The partitions of a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Census {
    /// The partitions that the store owns.
    pub owned: usize,
    /// Those of them with another desired owner.
    pub misplaced: usize,
    /// The partitions that are arriving, or that the store has leftovers of.
    pub in_transit: usize,
    /// The listed or written paths that wait for their copy.
    pub paths_waiting: usize,
}

/// Decides which requests a store gets, and moves its partitions to their desired owners.
#[derive(Debug)]
pub struct StoreMover {
    context: Context,
    marker_check: Repeated,
    /// Present until the claims of a lost directory are found. The companion does nothing else meanwhile.
    recovery: Option<Canvass>,
    inheritance: Option<Inheritance>,
    /// The moves away from the own store, by their targets.
    departures: BTreeMap<StoreId, Departure>,
    /// Why the last move to a target was dropped, until the next one ends.
    dropped: BTreeMap<StoreId, Problem>,
    handovers: Handovers,
    arrivals: Arrivals,
    cleanup: Cleanup,
    /// The checks of the marker that another companion waits for.
    verifications: BTreeMap<TaskId, CallId>,
    /// When all partitions are next compared with the placement.
    plan_at: Duration,
    progress: Progress,
}

impl StoreMover {
    /// `seed` must be random, because the ids of moves come from it. The first input must be [`Input::View`].
    #[must_use]
    pub fn new(now: Duration, me: StoreId, start: Start, options: Options, seed: u64) -> Self {
        let mut quiet_at = now + options.late_write_time;
        let mut recovery = None;
        let ledger = match start {
            Start::Clean(ledger) => {
                quiet_at = now;
                ledger
            }
            Start::AfterCrash(ledger) => ledger,
            Start::LostDirectory => {
                recovery = Some(Canvass::new(BTreeSet::from([me])));
                Ledger::default()
            }
        };
        let context = Context {
            me,
            options,
            view: PoolView::default(),
            ledger,
            open: OpenRequests::default(),
            io: Io::new(now, seed, options.retry_pause),
            marker: Err(Problem::Busy),
            quiet_at,
            leftovers: BTreeSet::new(),
        };
        let mut mover = Self {
            context,
            marker_check: Repeated::default(),
            recovery,
            inheritance: None,
            departures: BTreeMap::new(),
            dropped: BTreeMap::new(),
            handovers: Handovers::default(),
            arrivals: Arrivals::default(),
            cleanup: Cleanup::default(),
            verifications: BTreeMap::new(),
            plan_at: now,
            progress: Progress::default(),
        };
        mover.resume();
        mover
    }

    /// Decides about a client's request.
    pub fn admit(&mut self, now: Duration, partition: Partition, access: Access) -> Admission {
        let context = &mut self.context;
        let Some(claim) = context.ledger.claims.get(&partition) else { return Admission::Wait };
        if self.recovery.is_some() || context.is_gone(claim.owner) {
            return Admission::Wait;
        }
        if claim.owner != context.me {
            return Admission::Forward(claim.owner);
        }
        let is_held = self.departures.values().any(|departure| departure.holds(partition));
        if is_held || !context.owns(partition) || !context.io.is_saved(partition) || context.marker.is_err() {
            return Admission::Wait;
        }
        Admission::Serve(context.open.begin_for_client(now, partition, access))
    }

    /// Decides about a copy that another companion sends. [`Self::end`] must follow.
    ///
    /// # Errors
    /// The store must not get the copy.
    pub fn admit_copy(
        &mut self,
        now: Duration,
        header: CopyHeader,
        path: Path,
    ) -> Result<RequestId, Problem> {
        self.arrivals.admit_copy(&self.context, header)?;
        Ok(self.context.open.begin(now, header.partition, Access::WriteValue(path)))
    }

    /// Ends an admitted request. The response to a copy must leave only after this call.
    pub fn end(&mut self, now: Duration, request: RequestId, outcome: Outcome) {
        self.context.open.release_client(now, request);
        match outcome {
            Outcome::Settled => {
                let ended = self.context.open.end(request);
                // Only a move waits for the end of a request, and only for that of a write.
                if self.departures.is_empty() || matches!(ended, Some((_, Access::Read))) {
                    return;
                }
                self.note(ended);
            }
            Outcome::Unknown => {
                self.context.open.keep_open(request, now + self.context.options.late_write_time)
            }
        }
        self.handle(now, Input::Tick);
    }

    /// Takes an input. Take all outputs afterwards.
    pub fn handle(&mut self, now: Duration, input: Input) {
        self.context.io.now = now;
        match input {
            Input::Tick => {}
            Input::View(view) => self.follow_view(view),
            Input::Claims(claims) => self.learn(&claims),
            Input::Request(call, sender, request) => self.respond(call, sender, request),
            Input::Finished(task, result) => self.context.io.result = Some((task, result)),
            Input::Saved => self.context.io.finish_save(),
        }
        // The first pass takes the input's result. The second one begins what follows from it, and sets the timers.
        self.advance();
        self.context.io.result = None;
        self.context.io.next_tick_at = Duration::MAX;
        self.advance();
    }

    /// The next output.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.context.io.poll_output(&self.context.ledger)
    }

    /// When [`Input::Tick`] is due, unless another input comes before.
    #[must_use]
    pub fn next_tick_at(&self) -> Duration {
        self.context.io.next_tick_at
    }

    /// Whether the store may yet apply a write. If so, the next start must be [`Start::AfterCrash`].
    #[must_use]
    pub fn has_open_writes(&self) -> bool {
        self.context.io.now < self.context.quiet_at || self.context.open.has_writes()
    }

    /// What the open requests of a partition do.
    pub fn open_accesses(&self, partition: Partition) -> impl Iterator<Item = &Access> {
        self.context.open.accesses_in(partition)
    }

    /// Whether the store owns nothing and has no leftovers, so that a drained one may be switched off.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let Context { me, ledger, io, .. } = &self.context;
        let is_busy = self.recovery.is_some() || self.inheritance.is_some() || !self.arrivals.is_empty();
        let has_claim = ledger.claims.values().any(|claim| claim.owner == *me);
        !is_busy && !has_claim && ledger.transits.is_empty() && io.is_all_saved()
    }

    /// Whether a move still needs its journal.
    #[must_use]
    pub fn needs_journal(&self, id: MoveId) -> bool {
        let is_of_move =
            |transit: &Transit| matches!(transit, Transit::Taken { move_id, .. } if *move_id == id);
        self.has_open_move(id) || self.context.ledger.transits.values().any(is_of_move)
    }

    /// How far the moves away from the own store are.
    #[must_use]
    pub fn progress(&self) -> Progress {
        let partitions_left = self.departures.values().map(|departure| departure.partitions.len()).sum();
        Progress { partitions_left, ..self.progress }
    }

    /// Counts the partitions of the own store.
    ///
    /// *Cost*: a pass over all claims.
    #[must_use]
    pub fn census(&self) -> Census {
        let Context { me, ledger, .. } = &self.context;
        let mut census = Census {
            in_transit: ledger.transits.len(),
            paths_waiting: self.departures.values().map(Departure::paths_waiting).sum(),
            ..Census::default()
        };
        for (partition, claim) in &ledger.claims {
            if claim.owner == *me && !ledger.transits.contains_key(partition) {
                census.owned += 1;
                census.misplaced +=
                    usize::from(self.context.desired_owner(*partition).is_some_and(|it| it != *me));
            }
        }
        census
    }

    /// Whether the store gets the requests for its partitions.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.recovery.is_none() && self.context.marker.is_ok() && !self.context.ledger.claims.is_empty()
    }

    /// Whether only writes keep a partition from its switch. A long write should then begin after the switch.
    #[must_use]
    pub fn is_about_to_switch(&self, partition: Partition) -> bool {
        !self.context.view.is_paused && self.departures.values().any(|it| it.is_about_to_switch(partition))
    }

    /// What keeps steps from going on, each with the store that the step concerns.
    #[must_use]
    pub fn problems(&self) -> Vec<(StoreId, &Problem)> {
        let inheritance = self.inheritance.as_ref();
        let of_heir = inheritance.and_then(|it| it.check.as_ref()?.problem.as_ref());
        let own = [self.context.marker.as_ref().err(), self.cleanup.problem.as_ref(), of_heir];
        let own = own.into_iter().flatten().chain(self.arrivals.problems());
        let mut problems = Vec::from_iter(own.map(|problem| (self.context.me, problem)));
        for canvass in self.recovery.iter().chain(inheritance.map(|it| &it.canvass)) {
            problems.extend(canvass.problem.iter().map(|(member, problem)| (*member, problem)));
        }
        for (target, departure) in &self.departures {
            let problem = departure.problem.as_ref().or(self.dropped.get(target));
            problems.extend(problem.map(|problem| (*target, problem)));
        }
        problems.extend(self.handovers.problems());
        problems
    }

    /// Takes up what the ledger has of earlier processes.
    fn resume(&mut self) {
        let context = &mut self.context;
        for (partition, transit) in context.ledger.transits.clone() {
            match transit {
                Transit::Arriving { source, move_id, ticket } => {
                    self.arrivals.restore(partition, source, move_id, ticket);
                }
                Transit::Given { target, move_id, ticket } => {
                    self.handovers.add(Route { target, move_id, ticket }, partition);
                }
                Transit::Abandoned | Transit::Taken { .. } => context.plan_cleanup(partition, transit),
            }
        }
        let claims = context.ledger.claims.iter().map(|(partition, claim)| (*partition, *claim));
        context.io.push(Output::Publish(claims.collect()));
    }

    /// The first claims are stored, so that a founder serves nothing that a restart could forget.
    fn learn(&mut self, claims: &[(Partition, Claim)]) {
        let are_first = self.context.ledger.claims.is_empty() && self.recovery.is_none();
        self.context.learn(claims);
        if are_first {
            recovery::restore_ledger(&mut self.context);
        }
    }

    fn follow_view(&mut self, view: PoolView) {
        self.context.view = view;
        self.context.io.push(Output::Wake);
        self.departures.retain(|target, _| !self.context.is_gone(*target));
        self.context.hasten_cleanup_for_gone_targets();
        self.plan_at = self.context.io.now;
    }

    fn note(&mut self, ended: Option<(Partition, Access)>) {
        if let Some((partition, access)) = ended {
            self.departures.values_mut().for_each(|departure| departure.note(partition, &access));
        }
    }

    fn has_open_move(&self, id: MoveId) -> bool {
        self.departures.values().any(|departure| departure.id == id) || self.handovers.has_move(id)
    }

    fn respond(&mut self, call: CallId, sender: StoreId, request: Request) {
        let response = match request {
            _ if self.context.is_gone(self.context.me) || self.context.is_gone(sender) => Err(Problem::Busy),
            Request::HasEnded(id) if self.has_open_move(id) => Err(Problem::Busy),
            Request::HasEnded(_) => Ok(Response::Done),
            Request::Claims(stores) => self.claims_for(sender, &stores),
            Request::Verify(ticket) => match ticket.map_or(Ok(()), |it| self.arrivals.check_receiving(it)) {
                Ok(()) => {
                    self.verifications.insert(self.context.io.start(Task::CheckMarker), call);
                    return;
                }
                Err(problem) => Err(problem),
            },
            Request::Prepare(..) | Request::Take(..) if self.recovery.is_some() => Err(Problem::Busy),
            Request::Prepare(_, partitions) if self.is_inheriting_any(&partitions) => Err(Problem::Busy),
            Request::Prepare(id, partitions) => {
                self.arrivals.prepare(&mut self.context, sender, id, partitions)
            }
            Request::Take(ticket, claims) => self.arrivals.take(&mut self.context, ticket, claims),
        };
        self.context.io.push(Output::Respond(call, response));
    }

    fn is_inheriting_any(&self, partitions: &BTreeSet<Partition>) -> bool {
        self.inheritance.as_ref().is_some_and(|it| !it.partitions.is_disjoint(partitions))
    }

    /// [`Request::Claims`]. `stores` is the sender alone, or are evicted ones.
    fn claims_for(&self, sender: StoreId, stores: &BTreeSet<StoreId>) -> Result<Response, Problem> {
        let Context { view, ledger, .. } = &self.context;
        let may_respond = if stores.contains(&sender) {
            let is_leaving = self.departures.get(&sender).is_some_and(Departure::is_prepared);
            !is_leaving && !self.arrivals.has_source(sender)
        } else {
            // The view has ended the moves with evicted stores. An heir that is a member is asked by every later heir.
            let is_asking = self.inheritance.as_ref().is_some_and(|it| it.canvass.is_asking());
            let knows_all = stores.is_subset(&view.gone) && view.members.contains(&sender);
            knows_all && !is_asking && self.recovery.is_none()
        };
        if !may_respond {
            return Err(Problem::Busy);
        }
        let known = ledger.claims.iter().map(|(partition, claim)| (*partition, *claim));
        let given = if stores.contains(&sender) { ledger.claims_given_to(sender) } else { Vec::new() };
        Ok(Response::Claims(known.chain(given).collect()))
    }

    fn advance(&mut self) {
        if self.context.is_gone(self.context.me) {
            return;
        }
        self.check_marker();
        while self.context.open.next_expiry().is_some_and(|at| self.context.io.is_due(at)) {
            let ended = self.context.open.expire_next();
            self.note(ended);
        }
        if let Some(canvass) = &mut self.recovery {
            // A companion that knows no claim may know no member either.
            if self.context.ledger.claims.is_empty() || !canvass.is_complete(&mut self.context) {
                return;
            }
            self.recovery = None;
            recovery::restore_ledger(&mut self.context);
        }
        if self.context.io.is_due(self.plan_at) {
            self.plan();
        }
        self.advance_departures();
        self.handovers.advance(&mut self.context);
        self.arrivals.advance(&mut self.context);
        if self.inheritance.as_mut().is_some_and(|inheritance| inheritance.advance(&mut self.context)) {
            self.inheritance = None;
        }
        self.cleanup.advance(&mut self.context);
    }

    fn check_marker(&mut self) {
        let io = &mut self.context.io;
        if let Some((task, result)) =
            self.verifications.keys().find_map(|task| Some((*task, io.take(*task)?)))
        {
            let call = self.verifications.remove(&task).expect("the task is a verification");
            io.push(Output::Respond(call, result.map(|_| Response::Done)));
        }
        let Some(result) = self.marker_check.poll(io, || Task::CheckMarker) else { return };
        self.marker_check.next_at = io.now + self.context.options.marker_interval;
        if result.is_ok() && self.context.marker.is_err() {
            io.push(Output::Wake);
        }
        if result == Err(Problem::WrongMarker) {
            self.departures.clear();
            self.arrivals.interrupt();
            self.inheritance = None;
        }
        self.context.marker = result.map(drop);
    }

    /// Compares all partitions with the placement. A move to a target that has one open waits for the end of that one, or
    /// replaces it if it is stuck.
    fn plan(&mut self) {
        let context = &mut self.context;
        self.plan_at = context.io.now + context.options.retry_pause;
        self.departures.values_mut().for_each(|departure| departure.follow_view(context));
        self.inheritance.take_if(|inheritance| inheritance.is_outdated(context));
        if !context.may_list() {
            return;
        }
        if self.inheritance.is_none() {
            self.inheritance =
                Inheritance::begin(context, |partition| self.arrivals.is_vacant(context, partition));
        }
        if context.view.is_paused {
            return;
        }
        let mut leaving: BTreeMap<StoreId, BTreeSet<Partition>> = BTreeMap::new();
        for (partition, target) in (0..).map(Partition).zip(&context.view.desired) {
            if *target != context.me && context.owns(partition) {
                leaving.entry(*target).or_default().insert(partition);
            }
        }
        for (target, partitions) in leaving {
            let gives_way = |open: &Departure| open.is_stuck() && open.partitions != partitions;
            if self.departures.get(&target).is_none_or(gives_way) {
                let departure = Departure::new(MoveId(context.io.rng.bits()), target, partitions);
                if self.departures.insert(target, departure).is_some() {
                    context.io.push(Output::Wake);
                }
            }
        }
    }

    fn advance_departures(&mut self) {
        for target in Vec::from_iter(self.departures.keys().copied()) {
            let departure = self.departures.get_mut(&target).expect("the target has a move");
            if departure.partitions.is_empty() {
                self.departures.remove(&target);
                self.dropped.remove(&target);
            } else if let Err(problem) =
                departure.advance(&mut self.context, &mut self.handovers, &mut self.progress)
            {
                self.departures.remove(&target);
                self.dropped.insert(target, problem);
                self.context.io.push(Output::Wake);
            }
        }
    }
}
