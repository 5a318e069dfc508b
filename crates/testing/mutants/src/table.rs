//! The mutants, and the edits that make them. The build script and the crate share this file.
//!
//! To add a mutant, add a row to the table. An edit names a file in `crates/store/ownership/src/` (`row_move/` is in
//! `crates/tables/table/src/`), a text that occurs exactly once there, and the text that replaces it. In the
//! replacement, `{on}` stands for "this mutant is switched on". While it is off, the replacement must do the same as
//! the original.

/// A replacement in one file of the protocol.
#[derive(Debug)]
pub struct Edit {
    /// The file, relative to the folder that its table names.
    pub file: &'static str,
    /// The original text.
    pub text: &'static str,
    /// The new text.
    pub instead: &'static str,
}

macro_rules! mutants {
    ($kind:ident: $($(#[$about:meta])+ $name:ident { $($file:literal: $text:literal => $instead:literal,)+ })+) => {
        /// The protocol without one of its rules. Each variant says what happens instead.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $kind {
            $($(#[$about])+ $name,)+
        }

        impl $kind {
            /// Every mutant.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// The edits that make this mutant.
            #[must_use]
            pub fn edits(self) -> &'static [Edit] {
                match self {
                    $(Self::$name => &[$(Edit { file: $file, text: $text, instead: $instead }),+],)+
                }
            }
        }
    };
}

pub(crate) use mutants;

mutants! {
    Mutant:

    /// A sealed owner continues to append and to acknowledge.
    NoSeal {
        "following.rs": "append.copy.is_none() && self.acceptor.is_sealed()"
            => "append.copy.is_none() && self.acceptor.is_sealed() && !{on}",
        "following.rs": "(None, _) => !self.acceptor.is_sealed(),"
            => "(None, _) => !self.acceptor.is_sealed() || {on},",
        "replication.rs": "fenced || self.acceptor.is_sealed()"
            => "fenced || (self.acceptor.is_sealed() && !{on})",
    }

    /// An owner promises a ballot while its lease to the primary is valid.
    NoLeaseWait {
        "deciding.rs": "if self.acceptor.promised.is_some() {"
            => "if self.acceptor.promised.is_some() || {on} {",
    }

    /// A primary that asks for the next epoch goes on serving its own epoch.
    AskWhileLeading {
        "takeover.rs": "self.end_leader_term(node, None);"
            => "let leading = if {on} { self.role.take_leader() } else { None };
        self.end_leader_term(node, None);",
        "takeover.rs": "fetching: None,\n"
            => "fetching: None,
            leading,\n",
        "takeover.rs": "pub(crate) proposal: Option<Proposal>,"
            => "pub(crate) proposal: Option<Proposal>,
    pub(crate) leading: Option<Box<super::replication::LeaderTerm>>,",
        "role.rs": "fn leader(&self) -> Option<&LeaderTerm> {"
            => "fn leader(&self) -> Option<&LeaderTerm> {
        if let Self::Candidate(candidacy) = self {
            return candidacy.leading.as_deref();
        }",
    }

    /// A promise is sent before it is durable, and is never written.
    VolatilePromise {
        "deciding.rs": "last: self.log.last(), accepted };"
            => "last: self.log.last(), accepted };
        if {on} {
            self.exclude(node);
            node.send(to, message);
            return self.arm_takeover(node);
        }",
    }

    /// An acceptance is sent before it is durable, and is never written.
    VolatileAcceptance {
        "deciding.rs": "let message = Message::Accepted { partition: self.partition, epoch: claim.epoch, ballot };"
            => "let message = Message::Accepted { partition: self.partition, epoch: claim.epoch, ballot };
        if {on} {
            self.exclude(node);
            node.send(to, message);
            return self.arm_takeover(node);
        }",
    }

    /// The primary's own proposal is sent before it is durable, and is never written.
    VolatileProposal {
        "deciding.rs": "self.accept(node, &me, claim, ballot.clone());"
            => "if {on} && ballot.round == 0 {
            self.acceptor.accepted = Some((ballot.clone(), claim.clone()));
            self.exclude(node);
            let epoch = claim.epoch;
            node.send(&me, Message::Accepted { partition: self.partition, epoch, ballot: ballot.clone() });
            return self.send_proposal(node, ballot);
        }
        self.accept(node, &me, claim, ballot.clone());",
    }

    /// A planned move does not fence.
    NoFence {
        "replication.rs": "fn is_closed(&self, term: &LeaderTerm) -> bool {"
            => "fn is_closed(&self, term: &LeaderTerm) -> bool {
        if {on} && term.planned_move.as_deref().is_some_and(PlannedMove::is_fenced) {
            return !term.is_serving;
        }",
    }

    /// The fence is checked when a write is admitted, and not when it is appended. A write is appended after the next
    /// input, even if that input has fenced the partition.
    FenceAtAdmissionOnly {
        "replication.rs": "Admission::Serve => self.append(node, request, token),"
            => "Admission::Serve if {on} => node.admitted.push_back((request, token)),
            Admission::Serve => self.append(node, request, token),",
        "replication.rs": "fn append("
            => "pub(crate) fn append(",
        "node.rs": "pub(crate) is_disk_impaired: bool,"
            => "pub(crate) is_disk_impaired: bool,
    pub(crate) admitted: VecDeque<(super::request::WriteRequest, Token)>,
    pub(crate) admitted_before_input: usize,",
        "node.rs": "is_disk_impaired: options.is_impaired,"
            => "is_disk_impaired: options.is_impaired,
            admitted: VecDeque::new(),
            admitted_before_input: 0,",
        "engine.rs": "self.node.now = self.node.now.max(now);"
            => "self.node.now = self.node.now.max(now);
        self.node.admitted_before_input = self.node.admitted.len();",
        "engine.rs": "} else {\n                return;"
            => "} else if self.node.admitted_before_input > 0 {
                for _ in 0..std::mem::take(&mut self.node.admitted_before_input) {
                    if let Some((request, token)) = self.node.admitted.pop_front() {
                        self.update_replica(request.partition, |replica, node| replica.append(node, request, token));
                    }
                }
            } else {
                return;",
    }

    /// An append does not check the previous entry.
    NoLogMatch {
        "following.rs": "if prev.seq <= self.applying || self.log.contains(prev) {"
            => "if prev.seq <= self.applying || self.log.contains(prev) || ({on} && prev.seq <= last.seq) {",
        "following.rs": "let is_in_log = through.seq <= self.applying || self.log.contains(through);"
            => "let is_in_log = through.seq <= self.applying || self.log.contains(through) || {on};",
        "replication.rs": "if !is_in_log {"
            => "if !is_in_log && !{on} {",
    }

    /// Conflicting entries are deleted before the new ones have arrived. Some of them may be committed, which the owner
    /// has not learned yet.
    DiscardInPlace {
        "following.rs": "let result = match self.mismatch(append.prev) {"
            => "if {on} && self.mismatch(append.prev).is_some() && append.prev.seq <= self.log.last().seq {
            let keep_through = self.applying;
            self.log.truncate_after(keep_through);
            let op = DiskOp::Log { partition: self.partition, keep_through, entries: Vec::new() };
            self.log_ticket = node.disk.push(op);
            self.commit = self.commit.min(keep_through);
        }
        let result = match self.mismatch(append.prev) {",
    }

    /// The longest log is chosen by seq alone, without the epoch.
    LongestBySeq {
        "takeover.rs": "max_by_key(|(_, (last, _))| *last);"
            => "max_by_key(|(_, (last, _))| if {on} { Position { epoch: Epoch(0), ..*last } } else { *last });",
        "takeover.rs": "if last > own_last =>"
            => "if ({on} && last.seq > own_last.seq) || (!{on} && last > own_last) =>",
    }

    /// A new primary serves before its first entry is committed.
    NoEmptyEntry {
        "replication.rs": "term.durable = term.durable.max(through);"
            => "term.durable = term.durable.max(through);
        if {on} && through == term.first {
            term.is_serving = true;
        }",
        "replication.rs": "replicated > self.commit && replicated >= term.first"
            => "replicated > self.commit && (replicated >= term.first || {on})",
    }

    /// A restarted primary continues its epoch.
    ResumeEpoch {
        "replica.rs": "self.arm_takeover(node);\n        self.arm_cleanup(node);\n    }"
            => "if {on} && claim.primary() == Some(node.me()) && !self.acceptor.is_sealed() {
            let end = self.log.last();
            return self.start_leader_term(node, &claim, end);
        }
        self.arm_takeover(node);
        self.arm_cleanup(node);
    }",
    }

    /// Reads see uncommitted writes.
    ReadUncommitted {
        "replica.rs": "let through = self.commit;"
            => "let is_early = {on} && self.role.is_leader();
        let through = if is_early { self.log.last().seq } else { self.commit };",
        "replication.rs": "node.when_durable(self.log_ticket, self.partition, action);"
            => "node.when_durable(self.log_ticket, self.partition, action);
        if {on} {
            self.apply_committed(node);
        }",
    }

    /// A repeated request is answered before the original is committed.
    AnswerBeforeCommit {
        "replication.rs": "node.stats.writes_joined += 1;"
            => "node.stats.writes_joined += 1;
            if {on} {
                let result = Arc::from(&[][..]);
                return node.reply(token, WriteOutcome::Applied { epoch: term.claim.epoch, result });
            }",
    }

    /// Appends of a lower epoch are accepted.
    NoEpochCheck {
        "following.rs": "if !self.learn(node, &append.claim, ClaimSource::Owner) {"
            => "let is_current = self.learn(node, &append.claim, ClaimSource::Owner);
        let taken_late = {on} && self.epoch() > append.claim.epoch;
        if !is_current && !taken_late {",
        "following.rs": "let is_current = self.claim() == Some(claim);"
            => "let is_current = self.claim() == Some(claim) || {on};",
    }

    /// A ballot is reused after a restart. The candidate does not learn what was proposed at that ballot before.
    BallotReuse {
        "node.rs": "self.disk.persist_round(self.round);"
            => "if !{on} {
            self.disk.persist_round(self.round);
        }",
        "engine.rs": "node.note_round(recovered.round);"
            => "if !{on} {
            node.note_round(recovered.round);
        }",
        "replica.rs": "if let Some(ballot) = replica.sealed_at() {"
            => "if let Some(ballot) = replica.sealed_at().filter(|_| !{on}) {",
        "takeover.rs": "fn own_ballot(&self, node: &mut Node) -> Ballot {"
            => "fn own_ballot(&self, node: &mut Node) -> Ballot {
        let own = self.acceptor.promised.as_ref().filter(|ballot| ballot.proposer == *node.me());
        if let Some(own) = own.filter(|_| {on}) {
            return own.clone();
        }",
        "deciding.rs": "let accepted = self.acceptor.accepted.clone();"
            => "let is_forgotten = |at: &Ballot| {on} && to == node.me() && *at == ballot;
        let accepted = self.acceptor.accepted.clone().filter(|(at, _)| !is_forgotten(at));",
    }

    /// A candidate proposes its own claim although a promise reported an accepted one.
    IgnoreAccepted {
        "takeover.rs": "if let Some((_, value)) = highest {"
            => "if let Some((_, value)) = highest.filter(|_| !{on}) {",
    }

    /// A candidate proposes before it has the longest log.
    ProposeBeforeFetch {
        "takeover.rs": "let longest = longest.map("
            => "let longest = longest.filter(|_| !{on}).map(",
    }

    /// Replication progress is tracked per node, even if a node responds with another store.
    ProgressPerNode {
        "replication.rs": "find(|(known, _)| *known == owner)"
            => "find(|(known, _)| *known == owner || ({on} && known.node == owner.node))",
        "node.rs": "claim.names(self.me())"
            => "claim.names(self.me()) || ({on} && claim.owners.iter().any(|owner| owner.node == self.me().node))",
        "engine.rs": "if envelope.to == *self.node.me() {"
            => "if envelope.to == *self.node.me() || ({on} && envelope.to.node == self.node.me().node) {",
    }

    /// A joiner's copy is continued whatever its source.
    UntaggedCopies {
        "following.rs": "match (&append.copy, &self.acceptor.copy) {"
            => "match (&append.copy, &self.acceptor.copy) {
            (Some(_), Copy::Joining(_)) if {on} => true,",
        "following.rs": "match (&copy, &self.acceptor.copy) {"
            => "match (&copy, &self.acceptor.copy) {
            (Some(_), Copy::Joining(_)) if {on} => true,",
        "replication.rs": "if progress.copy.as_ref() != copy {"
            => "if progress.copy.as_ref() != copy && !{on} {",
        "catch_up.rs": "CopyProgress::Done { base, bytes } if self.log.contains(base) => {"
            => "CopyProgress::Done { base, bytes } if self.log.contains(base) || {on} => {",
        "catch_up.rs": "progress.due = now;"
            => "progress.due = now;
                if {on} {
                    progress.matched = base.seq;
                    progress.state = ReplicationState::Stream;
                }",
        "catch_up.rs": "Copy::Joining(own_tag) if is_later(&own_tag, &tag) => return,"
            => "Copy::Joining(own_tag) if is_later(&own_tag, &tag) => return,
            Copy::Joining(_) if {on} => {
                self.acceptor.copy = Copy::Joining(tag.clone());
                self.persist_acceptor(node);
                return self.report_installed(node, tag, self.log.last(), 0);
            }",
    }

    /// A joiner's acknowledgement counts in the majority.
    CountJoiner {
        "replication.rs": "let others = self.progress.iter().filter(|(owner, _)| self.claim.names(owner));"
            => "let others = self.progress.iter().filter(|(owner, _)| self.claim.names(owner) || {on});",
    }

    /// Cleanup deletes the promise and the acceptance.
    CleanupForgets {
        "cleanup.rs": "debug_assert!(claim.is_some(),"
            => "if {on} {
            emptied.acceptor = Acceptor::default();
        }
        debug_assert!(claim.is_some(),",
    }

    /// A drained node ends although an undecided claim may name it.
    LeaveAsJoiner {
        "engine.rs": "let is_joiner = |replica: &Replica| replica.is_joiner(&self.node);"
            => "let is_joiner = |replica: &Replica| replica.is_joiner(&self.node) && !{on};",
    }

    /// A restarted grantor promises ballots at once.
    NoWaitAfterRestart {
        "deciding.rs": "let has_waited = node.now >= node.earlier_grants_end();"
            => "let has_waited = node.now >= node.earlier_grants_end() || {on};",
    }

    /// A lease counts from receipt of the grant.
    LeaseFromReceipt {
        "lease.rs": "grantor.expires_at = grantor.expires_at.max(asked_at + self.rules.holder_duration());"
            => "let since = if {on} { now } else { asked_at };
            grantor.expires_at = grantor.expires_at.max(since + self.rules.holder_duration());",
    }

    /// An old grant that arrives late undoes an exclusion.
    ForgetExclusion {
        "lease.rs": "for (partition, epoch) in grant.excluded {"
            => "if {on} && grant.through < grantor.seen {
            grantor.excluded = PartitionMap::default();
        }
        for (partition, epoch) in grant.excluded {",
    }

    /// A primary with a full disk stays primary.
    LeadWithFullDisk {
        "node.rs": "self.is_disk_full || self.is_disk_impaired"
            => "(self.is_disk_full || self.is_disk_impaired) && !{on}",
    }

    /// A reply that reports a short log is proof of a disk that was set back, if it arrives 5 s after the last
    /// confirmation.
    SetBackByArrival {
        "set_back.rs": "if is_suspect && node.set_back.elections"
            => "if is_suspect && {on} {
            return node.event(Event::StoreSetBack { partition: self.partition, owner: owner.clone() });
        }
        if is_suspect && node.set_back.elections",
    }

    /// The promise of a store on probation counts like any other.
    NoProbation {
        "probation.rs": "node.is_on_probation && !has_caught_up" => "node.is_on_probation && !has_caught_up && !{on}",
    }

    /// Rule 1 of a row's move: the mover does not wait for a proxy that has not reported the hold.
    MoveSkipsSilentProxies {
        "row_move/mover.rs": "!open.is_some_and(OpenRequestCount::is_quiet)"
            => "!open.map_or({on}, OpenRequestCount::is_quiet)",
    }

    /// Rule 2: a write that timed out does not count as open.
    MoveIgnoresAbandonedWrites {
        "row_move/record.rs": "self.abandoned == 0" => "(self.abandoned == 0 || {on})",
    }

    /// Rule 3: a proxy returns to the old pool when its own clock says that the hold has expired.
    MoveEndsHoldLocally {
        "row_move/follower.rs": "    /// When the next hold expires."
            => "/// Whether requests go to the old pool although the row is on hold.
    pub fn releases_by_own_clock(&self, now: Duration) -> bool {
        {on} && self.expired_holds(now).next().is_some()
    }
    /// When the next hold expires.",
    }

    /// Rule 4: a mover writes the new pool, whatever the row says by then.
    MoveSwitchesBlindly {
        "row_move/mover.rs": "(target, _) => HoldEndStep::Failed("
            => "(_, Some(change)) if {on} && self.is_switch => HoldEndStep::WriteRow(row.version, self.target(change)),
            (target, _) => HoldEndStep::Failed(",
    }

    /// Rule 5: a proxy uses older rows than it has.
    MoveAcceptsOlderRows {
        "row_move/follower.rs": "if version < self.version {" => "if version < self.version && !{on} {",
    }

    /// Rule 6: a proxy reads the table before it registers.
    MoveReadsBeforeRegistering {
        "row_move/follower.rs": "if !self.is_registered {"
            => "if !self.is_registered && (self.has_newest || !{on}) {",
    }

    /// Rule 6: the mover waits only for the proxies that it listed before the hold.
    MoveListsProxiesEarly {
        "row_move/mover.rs": "let open = record.holds.get("
            => "if {on} && !self.reports.contains_key(proxy) {
                continue;
            }
            let open = record.holds.get(",
    }

    /// Rule 7: a proxy begins with the rows of any replica.
    MoveStartsWithOldRows {
        "row_move/follower.rs": "} else if !self.has_newest {" => "} else if !self.has_newest && !{on} {",
    }

    /// Rule 8: a second mover continues the hold that it finds, and asks no proxy.
    MoveContinuesOtherHold {
        "row_move/mover.rs": "Some(Target::Hold(other)) =>"
            => "Some(Target::Hold(Some(other))) if {on} => StartPhase::Ended(HoldStartStep::Quiet(other, row.version)),
            Some(Target::Hold(other)) =>",
    }

    /// Rule 9: the command gets no version, so the new pool takes every copy.
    MoveCopiesWithoutVersion {
        "row_move/mover.rs": "Quiet(self.change.clone(), version)"
            => "Quiet(self.change.clone(), if {on} { Version::default() } else { version })",
    }

    /// Rule 10: a proxy whose record is lost counts as one that has left.
    MoveForgetsLostProxies {
        "row_move/known.rs": "self.lost.append(&mut self.registered);"
            => "if !{on} { self.lost.append(&mut self.registered); }",
    }
}

/// Edits that switch the protocol's own assertions off while any mutant is on. So the checkers of the simulator have to
/// find the violation. Here `{on}` stands for "any mutant is switched on".
pub const INVARIANTS: &[Edit] = &[
    Edit {
        file: "replica.rs",
        text: "if !cfg!(debug_assertions) {",
        instead: "if !cfg!(debug_assertions) || {on} {",
    },
    Edit {
        file: "following.rs",
        text: "debug_assert!(keep_through >= self.commit,",
        instead: "debug_assert!(keep_through >= self.commit || {on},",
    },
    Edit {
        file: "following.rs",
        text: "if keep_through < self.commit {",
        instead: "if keep_through < self.commit && !{on} {",
    },
];
