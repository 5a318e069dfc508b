//! The moves that have ended lately. A tool repeats a call whose response was lost, and must get the same result.

use std::collections::VecDeque;

use crate::{Key, Move, Target};

/// Largest number of moves that are remembered.
const ENDED_MAX: usize = 1_024;

/// The last moves that a proxy has seen end. A move needs all proxies, so each has seen all moves since its start.
#[derive(Debug, Default)]
pub struct EndedMoves(VecDeque<EndedMove>);

#[derive(Debug)]
struct EndedMove {
    row: Key,
    change: Move,
    is_switched: bool,
}

impl EndedMoves {
    /// Adds a move. `is_switched`: the row has named the new pool afterwards.
    pub fn add(&mut self, row: &[u8], change: &Move, is_switched: bool) {
        self.0.truncate(ENDED_MAX - 1);
        self.0.push_front(EndedMove { row: row.into(), change: change.clone(), is_switched });
    }

    /// The move with this name or id, if it has ended as a call wants it to, and the row still says so.
    ///
    /// `held`: the hold that this proxy applies to the row. `stored`: what the source says, which may be newer.
    #[must_use]
    pub fn find<'m>(
        &'m self,
        (row, name, is_switch): (&[u8], &str, bool),
        held: Option<&'m Move>,
        stored: Option<&Target>,
    ) -> Option<&'m Move> {
        // Names can be used again, so only the last move counts.
        let is_named = |change: &Move| change.mover == name || change.name() == name;
        let change = held.filter(|change| is_named(change)).or_else(|| {
            let last = self.0.iter().find(|ended| *ended.row == *row && is_named(&ended.change))?;
            (last.is_switched == is_switch).then_some(&last.change)
        })?;
        let pool = match stored? {
            Target::Hold(Some(next)) => &next.from,
            other => other.pool()?,
        };
        (pool == if is_switch { &change.to } else { &change.from }).then_some(change)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn change(id: &str, from: &str, to: &str) -> Move {
        Move { from: from.to_owned(), to: to.to_owned(), limit: Duration::from_secs(5), mover: id.to_owned() }
    }

    /// Whether a repeated `switch` and a repeated `cancel` of the move `run` succeed.
    fn repeats(ended: &EndedMoves, held: Option<&Move>, pool: &str) -> [bool; 2] {
        let stored = Target::Pool(pool.to_owned());
        [true, false].map(|is_switch| ended.find((b"acme", "run", is_switch), held, Some(&stored)).is_some())
    }

    #[test]
    fn repeated_call_succeeds_only_if_the_last_move_with_its_name_has_ended_that_way() {
        let mut ended = EndedMoves::default();
        assert_eq!(repeats(&ended, None, "south"), [false, false]);
        ended.add(b"acme", &change("run.1", "north", "south"), true);
        assert_eq!(repeats(&ended, None, "south"), [true, false]);
        assert_eq!(repeats(&ended, None, "north"), [false, false], "the key has moved back since");
        let next = Target::Hold(Some(change("other.1", "south", "west")));
        assert!(ended.find((b"acme", "run", true), None, Some(&next)).is_some());
        let second = change("run.2", "south", "west");
        assert_eq!(
            repeats(&ended, Some(&second), "south"),
            [false, true],
            "the proxy has not seen the expiry yet"
        );
        ended.add(b"acme", &second, false);
        assert_eq!(repeats(&ended, None, "south"), [false, true]);
        assert_eq!(repeats(&ended, None, "west"), [false, false], "another move has copied the data");
    }
}
