use ringway_base::Rng;

use super::*;

/// A waiting request, with the keys that have got a place since the request became the first of its line.
struct Waiter {
    id: usize,
    ticket: Ticket,
    passed_by: BTreeSet<u64>,
}

/// What the callers of a queue know. The oldest request comes first.
#[derive(Default)]
struct Callers {
    open: u32,
    waiting: Vec<Waiter>,
}

impl Callers {
    fn line(&self, key: u64) -> Vec<usize> {
        self.waiting.iter().filter(|it| it.ticket.key == key).map(|it| it.id).collect()
    }

    fn remove(&mut self, id: usize) -> u64 {
        let position = self.waiting.iter().position(|it| it.id == id).expect("the request waits");
        self.waiting.remove(position).ticket.key
    }

    fn open(&mut self, id: usize, open_max: u32) {
        let key = self.remove(id);
        self.open += 1;
        assert!(self.open <= open_max, "{} requests are open", self.open);
        assert!(self.line(key).iter().all(|other| *other > id), "a line keeps its order");
        let mut seen = BTreeSet::from([key]);
        for first in self.waiting.iter_mut().filter(|it| seen.insert(it.ticket.key)) {
            assert!(first.passed_by.insert(key), "key {key} has two turns before request {}", first.id);
        }
    }

    fn newest_of_longest_line(&self) -> Option<usize> {
        self.waiting.iter().max_by_key(|it| self.line(it.ticket.key).len()).map(|it| it.id)
    }
}

#[test]
fn queue_keeps_its_limit_its_turns_and_all_places_through_departures_and_reloads() {
    for seed in 0..300 {
        let (mut rng, mut options) =
            (Rng::new(seed), QueueOptions { waiting_max: 9, ..QueueOptions::new(2) });
        let (mut queue, mut callers, mut tickets) = (FairQueue::new(options), Callers::default(), Vec::new());
        for id in 0..500 {
            match rng.below(20) {
                0..11 if queue.try_open() => {
                    callers.open += 1;
                    assert!(callers.open <= options.open_max && callers.waiting.is_empty(), "seed {seed}");
                }
                0..11 => {
                    let (key, must_not_grow) = (rng.below(6) * rng.below(2), rng.below(20) == 0);
                    let (ticket, refused) = queue.arrive(key, id, must_not_grow);
                    tickets.push(ticket);
                    callers.waiting.push(Waiter { id, ticket, passed_by: BTreeSet::new() });
                    let is_full = must_not_grow || callers.waiting.len() > options.waiting_max as usize;
                    assert_eq!(refused, callers.newest_of_longest_line().filter(|_| is_full), "seed {seed}");
                    callers.waiting.retain(|it| Some(it.id) != refused);
                }
                11..17 if callers.open > 0 => {
                    callers.open -= 1;
                    queue.finish().into_iter().for_each(|id| callers.open(id, options.open_max));
                }
                17..19 if !tickets.is_empty() => {
                    let ticket = tickets[tickets.len() - 1 - rng.index(tickets.len().min(15))];
                    let expected = callers.waiting.iter().find(|it| it.ticket == ticket).map(|it| it.id);
                    assert_eq!(queue.leave(ticket), expected, "seed {seed}");
                    callers.waiting.retain(|it| it.ticket != ticket);
                }
                _ => {
                    (options.open_max, options.waiting_max) = (1 + rng.below(5) as u32, rng.below(20) as u32);
                    queue.set_options(options).into_iter().for_each(|id| callers.open(id, options.open_max));
                }
            }
            assert_eq!(queue.load(), callers.open + callers.waiting.len() as u32, "seed {seed}");
            assert!(
                callers.waiting.is_empty() || callers.open >= options.open_max,
                "seed {seed}: idle place"
            );
        }
        (0..queue.load()).for_each(|_| _ = queue.finish());
        assert_eq!((queue.load(), queue.lines.len(), queue.turns.len(), queue.lengths.len()), (0, 0, 0, 0));
    }
}

#[test]
fn queue_is_stalled_from_a_long_wait_without_a_turn_until_the_next_turn() {
    let mut queue = FairQueue::new(QueueOptions::new(1));
    assert_eq!(
        (queue.prospect(), queue.try_open(), queue.prospect()),
        (Prospect::Free, true, Prospect::Full)
    );
    let [_, second] = [(); 2].map(|()| queue.arrive(0, (), false).0);
    queue.note_long_wait(second);
    assert_eq!(queue.prospect(), Prospect::Stalled);
    queue.finish();
    queue.note_long_wait(second);
    assert_eq!(queue.prospect(), Prospect::Full);
}
