//! The mutants of `ringway-store-moves`. An edit names a file in `crates/store/store-moves/src/`; `table.rs` explains
//! the rest. Each name begins with its step in docs/internals/store-moves.md.

use crate::table::{Edit, mutants};

mutants! {
    StoreMutant:

    /// The target takes partitions in which its store has values.
    PrepareIgnoresStrayValues {
        "arrival.rs": "= page.paths.into_iter().next() {" => "= page.paths.into_iter().next() && !{on} {",
    }

    /// The target forgets the copies of an aborted move.
    PrepareKeepsLeftovers {
        "arrival.rs": "context.set_transit(partition, Transit::Abandoned)"
            => "if {on} { context.end_transit(partition) } else { context.set_transit(partition, Transit::Abandoned) }",
    }

    /// A process lists its store while the writes of a crashed one may still be applied.
    PrepareIgnoresCrash {
        "context.rs": "self.io.is_due(self.quiet_at)" => "(self.io.is_due(self.quiet_at) || {on})",
    }

    /// The source notes no write before its listing has ended.
    CopyNotesOnlyAfterListing {
        "departure/copier.rs": "        match access {" => "        if {on} && !self.has_listed_store() { return; }
        match access {",
    }

    /// The source does not repeat a failed copy.
    CopyIsNotRepeated {
        "departure/backlog.rs": "self.add_path(partition, path);" => "if !{on} { self.add_path(partition, path); }",
    }

    /// The target admits a copy that its repeat has overtaken.
    CopyPassesFence {
        "arrival.rs": "if header.fence < *fence {" => "if header.fence < *fence && !{on} {",
    }

    /// The target admits a repeat while its store may still apply the failed copy.
    CopyOvertakesOpenCopy {
        "arrival.rs": "if header.fence > *fence &&" => "if !{on} && header.fence > *fence &&",
    }

    /// A restarted target goes on admitting copies, without its fences.
    CopySurvivesRestart {
        "arrival.rs": "Arrival::new(source, move_id, Phase::Interrupted)"
            => "Arrival::new(source, move_id, if {on} { Phase::Receiving } else { Phase::Interrupted })",
    }

    /// A write of a whole key notes nothing.
    CatchUpIgnoresKeys {
        "departure/copier.rs": "Access::WriteKey(key) =>" => "Access::WriteKey(_) if {on} => {}
            Access::WriteKey(key) =>",
    }

    /// A noted key is listed only in the store, so its deleted paths stay at the target.
    CatchUpSkipsJournal {
        "departure/copier.rs": "let journal = Some(self.route.move_id);"
            => "let journal = if {on} { None } else { Some(self.route.move_id) };",
    }

    /// The source serves a held range.
    HoldAdmitsRequests {
        "mover.rs": "departure.holds(partition)" => "departure.holds(partition) && !{on}",
    }

    /// A hold does not wait for open writes.
    HoldIgnoresOpenWrites {
        "departure/hold.rs": "context.open.oldest_write_in(*partition).is_none()"
            => "(context.open.oldest_write_in(*partition).is_none() || {on})",
    }

    /// A write without a response counts as ended.
    HoldIgnoresLateWrites {
        "mover.rs": "match outcome {" => "match if {on} { Outcome::Settled } else { outcome } {",
    }

    /// The source switches without a look at the markers.
    SwitchIgnoresMarkers {
        "departure/hold.rs": "Some(verdict) => verdict," => "Some(verdict) => if {on} { Ok(()) } else { verdict },",
    }

    /// Outputs leave before the ledger is stored.
    SwitchIsToldBeforeStored {
        "io.rs": "push_back((self.version, output))" => "push_back((if {on} { 0 } else { self.version }, output))",
    }

    /// The target serves a partition before it has stored the claim.
    SwitchIsServedBeforeStored {
        "io.rs": "!self.unsaved.contains_key(&partition)" => "!self.unsaved.contains_key(&partition) || {on}",
    }

    /// The source says that a move has ended while its last range is not taken.
    SwitchEndsBeforeHandover {
        "mover.rs": "|| self.handovers.has_move(id)" => "|| (self.handovers.has_move(id) && !{on})",
    }

    /// The source deletes as soon as the target has the claim.
    CleanupHasNoDelay {
        "context.rs": "=> self.options.cleanup_delay," => "=> if {on} { Duration::ZERO } else { self.options.cleanup_delay },",
    }

    /// The source deletes all that it finds in a partition.
    CleanupListsStore {
        "cleanup.rs": "journal = Some(move_id);" => "journal = if {on} { None } else { Some(move_id) };",
    }

    /// The source deletes although the target has lost its marker.
    CleanupIgnoresTarget {
        "cleanup.rs": "if !has_last_copies {" => "if !has_last_copies && !{on} {",
    }

    /// The source deletes the values that an evicted target has lost.
    CleanupDeletesLastCopies {
        "cleanup.rs": "if batch.has_last_copies {" => "if batch.has_last_copies && !{on} {",
    }

    /// A deletion without a response counts as ended.
    CleanupIgnoresLateDeletions {
        "cleanup.rs": "if result.is_ok() {" => "if result.is_ok() || {on} {",
    }

    /// A companion believes the first member that responds.
    RecoveryAsksOneMember {
        "recovery.rs": "*call = None;" => "*call = None; if {on} { return true; }",
    }

    /// A member responds although a late switch may follow.
    RecoveryIgnoresOpenMoves {
        "mover.rs": "!is_leaving && !self.arrivals.has_source(sender)"
            => "{on} || (!is_leaving && !self.arrivals.has_source(sender))",
    }

    /// A member does not name the partitions that it has given to the lost directory.
    RecoveryOmitsGivenClaims {
        "mover.rs": "known.chain(given)" => "known.chain(given.into_iter().take(if {on} { 0 } else { usize::MAX }))",
    }

    /// An heir takes the epoch after the one that it knows, which a late claim of a gone store may have, too.
    RecoveryTakesNextEpoch {
        "recovery.rs": "next.epoch.max(epoch_min)" => "if {on} { next.epoch } else { next.epoch.max(epoch_min) }",
    }

    /// A member responds to an heir while it is asking, too.
    RecoveryAllowsTwoHeirs {
        "mover.rs": "knows_all && !is_asking" => "knows_all && (!is_asking || {on})",
    }
}
