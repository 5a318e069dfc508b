//! The mutants of `ringway-redis-core`. An edit names a file in `crates/redis/redis-core/src/`; `table.rs` explains the
//! rest. The numbers are those of the rules in docs/internals/redis.md. A name that begins with `Move` needs a run with
//! moves, one with `Read` a run with readers, and one with `Transfer` a run with transfers.

use crate::table::{Edit, mutants};

mutants! {
    RedisMutant:

    /// 13: A transaction with keys in several partitions is sent in parts.
    TransferIsSplit {
        "transactions.rs": "parts <= 1" => "parts <= 1 || {on}",
    }

    /// 1: A proxy connects to every address in a record.
    TrustsRecordedAddresses {
        "keeper/access.rs": "if is_confirmed {" => "if is_confirmed || {on} {",
    }

    /// 1: A commit at a restored copy keeps the id of the original pool.
    CopyKeepsPool {
        "keeper/commit.rs": "if is_copy {" => "if is_copy && !{on} {",
    }

    /// 2: An offer changes the routing.
    RoutesByOffer {
        "keeper/mod.rs": "self.follow_newest(io.now, watchers, listed);"
            => "self.follow_newest(io.now, watchers, listed);
            if let Some(offer) = watchers.values().find_map(offer_of).filter(|it| {on} && it.record.version > 1) {
                self.in_force = Some(Edition { record: offer.record.clone(), change: offer.change, phase: Phase::Settled });
            }",
    }

    /// 2: A commit comes into force before the former members are fenced.
    SettlesBeforeFence {
        "keeper/repair.rs": "unfenced.is_empty()" => "(unfenced.is_empty() || {on})",
    }

    /// 2: A fence kills no connection.
    FenceKillsNothing {
        "watcher/job.rs": "_ if kills.is_empty()" => "_ if kills.is_empty() || {on}",
    }

    /// 2: A new connection does not check the edition and the hold.
    GreetingIgnoresEdition {
        "link/greeting.rs": "id.as_str(), stamp)" => "id.as_str(), stamp.filter(|_| !{on}))",
    }

    /// 2: Unsent commands stay with their former server.
    KeepsUnsentAtSource {
        "link/mod.rs": "let mut taken = Vec::new();" => "if {on} { return Vec::new(); } let mut taken = Vec::new();",
    }

    /// 2: A commit is reported as refused although its deciding write may have arrived.
    RefusesUncertainCommit {
        "keeper/commit.rs": "match is_uncertain {" => "match is_uncertain && !{on} {",
    }

    /// 2: A missing record is written back without comparing `master_replid`.
    WritesBackToAnyServer {
        "keeper/standing.rs": "known.history == report.history" => "(known.history == report.history || {on})",
    }

    /// 3: Sentinels with a lower epoch lead back to a former primary.
    FollowsLowerEpoch {
        "watcher/primary/epochs.rs": "epoch < current.epoch => is_unanimous"
            => "epoch < current.epoch => is_unanimous || {on}",
    }

    /// 3: Silence of the primary is a reason to use any other address that calls itself one.
    LeavesSilentPrimary {
        "watcher/primary/succession.rs": "Some(None) => promoted(),"
            => "Some(None) => if {on} { the_one(&|_, _| true) } else { promoted() },",
    }

    /// 3: Connections to a former primary stay open.
    KeepsFormerPrimary {
        "link/mod.rs": "let must_finish = match conditions.server {"
            => "let must_finish = match conditions.server {
            Some(server) if {on} && server.term != connection.greeted.term => false,",
    }

    /// 4: Open connections go on after the verdict *wrong*.
    WrongServerKeepsConnections {
        "link/mod.rs": "Verdict::Wrong { is_replica: false, .. } =>"
            => "Verdict::Wrong { is_replica: false, .. } if {on} => false,
                Verdict::Wrong { is_replica: false, .. } =>",
    }

    /// 4: `hold.time` begins anew with each inspection.
    HoldBeginsAnew {
        "supervisor/publish.rs": "|(since, _)| since);" => "|(since, _)| if {on} { now } else { since });",
    }

    /// 4: No server is inspected while another one is silent.
    WatchersWaitForEachOther {
        "supervisor/mod.rs": "        self.publish();"
            => "        self.publish();
        if {on} && self.watchers.values().any(|watcher| watcher.report.is_err() && watcher.reported_in.is_some()) {
            let silent = self.watchers.values_mut().filter(|watcher| watcher.report.is_err());
            return silent.for_each(|watcher| watcher.act(&mut self.io, &self.settings));
        }",
    }

    /// 4: A connection whose login was refused is kept.
    KeepsRefusedConnection {
        "probe.rs": "|reply| is_refused_login(reply)" => "|reply| is_refused_login(reply) && !{on}",
    }

    /// 5: A connection that was given up is not killed.
    SparesAbandonedConnection {
        "link/mod.rs": "filter(|_| self.needs_reset)" => "filter(|_| self.needs_reset && !{on})",
    }

    /// 5: A connection that was given up is closed in order.
    ClosesWithoutReset {
        "link/mod.rs": "self.needs_reset || self.queue.has_sent_write()"
            => "!{on} && (self.needs_reset || self.queue.has_sent_write())",
    }

    /// 5: A new connection does not load the scripts of the commands that have waited.
    LoadsScriptsWhenQueued {
        "link/mod.rs": "if may_name_script(&waiter) {" => "if may_name_script(&waiter) && !{on} {",
    }

    /// 5: `SCRIPT FLUSH` does not void what connections have loaded.
    FlushKeepsLoadedScripts {
        "scripts.rs": "last_serial: self.last_serial," => "last_serial: if {on} { 0 } else { self.last_serial },",
    }

    /// 5: `NOSCRIPT` does not void what its connection has loaded.
    IgnoresNoScript {
        "link/queue.rs": "starts_with(b\"-NOSCRIPT\")" => "starts_with(b\"-NOSCRIPT\") && !{on}",
    }

    /// 6: A write is repeated after its connection has broken.
    RepeatsSentWrite {
        "link/queue.rs": "waiter.is_read() && waiter.repeats == 0" => "(waiter.is_read() || {on}) && waiter.repeats == 0",
    }

    /// 6: A read is repeated although its client has sent a write after it.
    RepeatsReadAfterWrite {
        "link/queue.rs": "!losing_clients.contains(&client)" => "({on} || !losing_clients.contains(&client))",
    }

    /// 4: Commands wait for `hold.time` in spite of `when_down: miss`.
    WaitsInsteadOfMissing {
        "link/mod.rs": "Some(HOLD_TIME_BEFORE_MISS)" => "Some(if {on} { Duration::MAX } else { HOLD_TIME_BEFORE_MISS })",
    }

    /// 4: A silent server keeps its connection in spite of `when_down: miss`.
    AwaitsSilentCache {
        "link/mod.rs": "if misses =>" => "if misses && !{on} =>",
    }

    /// 6: A script's `READONLY` needs no proof.
    BelievesScript {
        "link/queue.rs": "is_replica && !self.doubted" => "(is_replica || {on}) && !self.doubted",
    }

    /// 6: Only the refused commands are repeated, and not those behind them.
    RepeatsOnlyRefused {
        "link/queue.rs": "has_changed_nothing && !is_published"
            => "has_changed_nothing && (!{on} || Reply(&reply).is_error()) && !is_published",
    }

    /// 6: `PUBLISH` is repeated, too.
    RepeatsPublish {
        "link/queue.rs": "Effect::Publish && !is_refused" => "Effect::Publish && !is_refused && !{on}",
    }

    /// 7: `WAIT` does not compare terms.
    WaitIgnoresTerms {
        "durability.rs": "Some(first) != period(facts, server)" => "Some(first) != period(facts, server) && !{on}",
    }

    /// 7: No write precedes `WAIT` on its connection.
    WaitWithoutMarker {
        "durability.rs": "Durability::Replicas => ("
            => "Durability::Replicas if {on} => (Vec::new(), 0),
            Durability::Replicas => (",
    }

    /// 8: The commands of a client that is given up stay in their queue.
    KeepsDroppedCommands {
        "link/mod.rs": "R::is_dropped" => "|recipient| recipient.is_dropped() && !{on}",
    }

    /// 8: The commands of a client that has left wait for a server that is down.
    HoldsCommandsOfLeftClient {
        "link/mod.rs": "is_down && recipient.has_left()" => "is_down && recipient.has_left() && !{on}",
        "link/mod.rs": "std::mem::take(&mut self.has_waited)" => "std::mem::take(&mut self.has_waited) && !{on}",
    }

    /// 11: An invalidation overtakes a reply with the old value.
    ReadIsOvertaken {
        "tracking.rs": "if answered < reads_end {" => "if answered < reads_end && !{on} {",
    }

    /// 11: Caches outlive the connection that has tracked their keys.
    ReadOutlivesConnection {
        "link/mod.rs": "greeted.tracking != Tracking::Off" => "greeted.tracking != Tracking::Off && !{on}",
    }

    /// 11: A connection that tracks keys is not pinged.
    ReadWithoutPing {
        "link/reads.rs": "+ PING_INTERVAL &&" => "+ PING_INTERVAL && !{on} &&",
    }

    /// 11: A server's refusal to track keys goes unnoticed.
    ReadIsUntracked {
        "link/greeting.rs": "if is_refused {" => "if is_refused && !{on} {",
    }

    /// 12: A replica's own word is enough.
    ReadIgnoresOffset {
        "replicas/offsets.rs": "*offset <= replica.offset" => "*offset <= replica.offset || {on}",
    }

    /// 12: Offsets of different histories are compared.
    ReadIgnoresHistory {
        "replicas/offsets.rs": "replica.history != self.history" => "replica.history != self.history && !{on}",
    }

    /// 12: A lease begins anew with each reply of the replica.
    ReadRenewsLease {
        "replicas/mod.rs": "complete_until.min(*asked_at)" => "if {on} { *asked_at } else { complete_until.min(*asked_at) }",
    }

    /// A switch lacks the keys that have changed since the last round.
    MoveSkipsLastKeys {
        "mover/attempt.rs": "self.copier.catch_up(self.range.clone(), Sizes::All);"
            => "self.copier.catch_up(if {on} { 0..0 } else { self.range.clone() }, Sizes::All);",
    }

    /// The last keys are copied while connections of the source are still open.
    MoveWithoutFence {
        "mover/attempt.rs": "scene.keeper.fence_of(source, stamp)"
            => "scene.keeper.fence_of(source, stamp).or(({on}).then_some(Ok(())))",
    }

    /// A connection that is named before a switch stays valid after it.
    MoveKeepsConnections {
        "mover/mod.rs": "if has_lost_keys(name) {" => "if has_lost_keys(name) && !{on} {",
    }

    /// A mover writes although another one has taken over.
    MoveIgnoresToken {
        "mover/copier.rs": "let token = self.token_text();" => "let token = if {on} { String::new() } else { self.token_text() };",
    }

    /// A mover goes on with a new connection, which has no reports.
    MoveSurvivesLostReports {
        "probe.rs": "(!is_first, true)" => "(!is_first && !{on}, true)",
    }

    /// The target keeps the old values that it has of the moving partitions.
    MoveKeepsLeftovers {
        "mover/copier.rs": "if empties_target {" => "if empties_target && !{on} {",
    }

    /// A reported key is copied only in database 0.
    MoveCopiesReportInOneDatabase {
        "mover/copier.rs": "self.partition_of(context, database, name)"
            => "self.partition_of(context, database, name).filter(|_| database == 0 || !{on})",
    }

    /// Between two placements, a pair also copies and deletes the keys of other sources.
    MoveTakesKeysOfOtherPairs {
        "mover/plan.rs": "self.kind != Kind::Layouts ||" => "{on} || self.kind != Kind::Layouts ||",
    }

    /// A target that has lost its copies gets the keys all the same, and the source deletes them.
    MoveTrustsIncompleteTarget {
        "mover/state.rs": "version < self.copied_in" => "version < self.copied_in && !{on}",
    }

    /// The clean-up goes on after the target has returned without its copies.
    MoveCleansUpAfterRollback {
        "mover/state.rs": "self.target() == server &&" => "self.target() == server && !({on} && self.stage == Stage::Cleaning) &&",
    }

    /// The clean-up goes on while the target is down.
    MoveCleansUpWithoutTarget {
        "mover/copier.rs": "&& !next.is_empty()" => "&& !next.is_empty() && !{on}",
    }

    /// Nothing waits for replicas.
    MoveIgnoresReplicas {
        "mover/copier.rs": "self.replicas[side as usize] = count;" => "self.replicas[side as usize] = if {on} { 0 } else { count };",
        "mover/copier.rs": "if count == 0 &&" => "if count == 0 && !{on} &&",
    }

    /// The source keeps its copies.
    MoveWithoutCleanUp {
        "mover/attempt.rs": "self.copier.clean(plan.partitions(state));"
            => "self.copier.clean(if {on} { Vec::new() } else { plan.partitions(state) });",
    }

    /// No proxy ends the hold of a mover that has ended.
    MoveKeepsAbandonedHold {
        "mover/mod.rs": "if io.is_due(self.cancels_at(state))" => "if !{on} && io.is_due(self.cancels_at(state))",
    }

    /// A proxy cancels a hold at a source that has lost the switch.
    MoveCancelsLostSwitch {
        "mover/mod.rs": "if is_undecidable =>" => "if is_undecidable && !{on} =>",
    }

    /// A hold leaves out the large keys.
    MoveSkipsLargeKeys {
        "mover/copier.rs": "(Sizes::All, _) | (_, None) =>" => "(Sizes::All, Some(_)) if {on} => {} (Sizes::All, _) | (_, None) =>",
    }

    /// A large key is copied in each round, although clients change it.
    MoveCopiesBusyKeyAhead {
        "mover/large_keys.rs": "now >= key.quiet_from" => "now >= key.quiet_from || {on}",
    }

    /// A large key gets no longer hold.
    MoveWithoutLongHold {
        "mover/state.rs": "if self.is_held_long() {" => "if self.is_held_long() && !{on} {",
    }

    /// The timeouts of commands run during a hold.
    MoveTimesCommandsOut {
        "link/mod.rs": "server.excused_until.max(since)" => "if {on} { since } else { server.excused_until.max(since) }",
    }

    /// A hold ends the connection that watches keys.
    MoveFailsWatch {
        "link/watch.rs": "&& conditions.stamp.is_some()" => "&& conditions.stamp.is_some() && !{on}",
    }

    /// A hold does not wait for a young transaction.
    MoveCutsYoungTransaction {
        "link/mod.rs": "self.has_young_transaction(now)" => "self.has_young_transaction(now) && !{on}",
    }

    /// A transaction whose connection has ended gets nil.
    MoveGivesNilForLostWatch {
        "link/watch.rs": "Self::Moved => None," => "Self::Moved => None, Self::Interrupted(_) if {on} => None,",
    }

    /// A transaction goes to a new connection, which watches no key.
    MoveSendsTransactionUnwatched {
        "link/watch.rs": "let Some(watch) = &mut self.watch else { return };"
            => "if {on} && loss != WatchLoss::Moved { return; } let Some(watch) = &mut self.watch else { return };",
    }

    /// A target deletes its hidden keys without the operator's flag.
    MoveDeletesHiddenKeys {
        "mover/state.rs": "self.keeps_hidden_keys && !self.is_compared" => "self.keeps_hidden_keys && !self.is_compared && !{on}",
    }

    /// A move that is taken back cleans up a target that it has not searched.
    MoveCleansUnsearchedTarget {
        "mover/mod.rs": "if scene.state.awaits_search()" => "if scene.state.awaits_search() && !{on}",
    }

    /// A read is sent again with `$`.
    MoveForgetsStreamEnd {
        "link/stream_ends.rs": ".zip(ids)" => ".zip(ids).filter(|_| !{on})",
    }

    /// A read that arrives in a hold learns the end of its stream only afterwards.
    MoveDelaysStreamEnd {
        "link/stream_ends.rs": "&& !self.has_asked" => "&& !self.has_asked && !{on}",
    }

    /// `WAIT` fails after each step of a move.
    MoveFailsWait {
        "durability.rs": "*era != facts.era" => "*era != facts.era || {on}",
    }

    /// An evicted record stops its cache.
    MoveStopsAtEvictedRecord {
        "keeper/standing.rs": "!state.allows_eviction" => "!state.allows_eviction || {on}",
    }

    /// A cache takes back the keys that its target has lost.
    MoveServesOldCopiesOfCache {
        "mover/state.rs": "!self.allows_eviction" => "(!self.allows_eviction || {on})",
    }

    /// A fence goes on after its hold has ended.
    MoveFencesWithoutHold {
        "watcher/job.rs": "self.hold.is_some()" => "self.hold.is_some() && !{on}",
    }

    /// No proxy takes a move over.
    MoveWithoutTakeover {
        "mover/mod.rs": "TAKEOVER_TIME.max(" => "(TAKEOVER_TIME * if {on} { 1_000 } else { 1 }).max(",
    }
}
