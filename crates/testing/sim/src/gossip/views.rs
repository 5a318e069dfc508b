//! Which members consider which others alive: one bit for each pair, and running counts of wrong pairs.

use super::member::MemberIndex;

/// The beliefs of all members, compared with the truth.
#[derive(Debug)]
pub struct Views {
    words: usize,
    rows: Vec<u64>,
    up: Vec<bool>,
    running: usize,
    /// By running observer: number of running members that it does not consider alive.
    lacking: Vec<u32>,
    missing: u64,
    /// Number of pairs of a running observer and a stopped member that the observer considers alive.
    ghosts: u64,
}

impl Views {
    /// Creates the views of a group in which no process runs.
    #[must_use]
    pub fn new(members_max: usize) -> Self {
        let words = members_max.div_ceil(64);
        Self {
            words,
            rows: vec![0; words * members_max],
            up: vec![false; members_max],
            running: 0,
            lacking: vec![0; members_max],
            missing: 0,
            ghosts: 0,
        }
    }

    /// Whether `observer` considers `subject` alive.
    #[must_use]
    pub(crate) fn considers_alive(&self, observer: MemberIndex, subject: MemberIndex) -> bool {
        self.rows[observer as usize * self.words + subject as usize / 64] >> (subject % 64) & 1 == 1
    }

    /// Records what `observer` believes about `subject`.
    pub fn set(&mut self, observer: MemberIndex, subject: MemberIndex, alive: bool) {
        if observer == subject || self.considers_alive(observer, subject) == alive {
            return;
        }
        self.rows[observer as usize * self.words + subject as usize / 64] ^= 1 << (subject % 64);
        if self.up[observer as usize] {
            self.count(observer, subject, alive);
        }
    }

    /// Updates the counts after one pair has changed.
    fn count(&mut self, observer: MemberIndex, subject: MemberIndex, alive: bool) {
        match (self.up[subject as usize], alive) {
            (true, true) => {
                self.missing -= 1;
                self.lacking[observer as usize] -= 1;
            }
            (true, false) => {
                self.missing += 1;
                self.lacking[observer as usize] += 1;
            }
            (false, true) => self.ghosts += 1,
            (false, false) => self.ghosts -= 1,
        }
    }

    /// Records the start of a process that does not know any other member.
    pub fn start(&mut self, index: MemberIndex) {
        debug_assert!(!self.up[index as usize]);
        for other in self.others(index) {
            if self.considers_alive(other, index) {
                self.ghosts -= 1;
            } else {
                self.missing += 1;
                self.lacking[other as usize] += 1;
            }
        }
        self.lacking[index as usize] = self.running as u32;
        self.missing += self.running as u64;
        self.up[index as usize] = true;
        self.running += 1;
    }

    /// Records the end of a process.
    pub fn stop(&mut self, index: MemberIndex) {
        debug_assert!(self.up[index as usize]);
        self.up[index as usize] = false;
        self.running -= 1;
        for other in self.others(index) {
            if self.considers_alive(other, index) {
                self.ghosts += 1;
            } else {
                self.missing -= 1;
                self.lacking[other as usize] -= 1;
            }
        }
        self.missing -= u64::from(std::mem::take(&mut self.lacking[index as usize]));
        let down = (0..self.up.len() as MemberIndex).filter(|it| *it != index && !self.up[*it as usize]);
        self.ghosts -= down.filter(|it| self.considers_alive(index, *it)).count() as u64;
        let row = index as usize * self.words;
        self.rows[row..row + self.words].fill(0);
    }

    fn others(&self, index: MemberIndex) -> Vec<MemberIndex> {
        (0..self.up.len() as MemberIndex).filter(|it| *it != index && self.up[*it as usize]).collect()
    }

    /// Whether the process runs.
    #[must_use]
    pub fn is_up(&self, index: MemberIndex) -> bool {
        self.up[index as usize]
    }

    /// Number of running processes.
    #[must_use]
    pub fn running(&self) -> usize {
        self.running
    }

    /// Whether `observer` considers all running members alive.
    #[must_use]
    pub fn is_complete(&self, observer: MemberIndex) -> bool {
        self.lacking[observer as usize] == 0
    }

    /// Share of the ordered pairs of running members in which the first considers the second alive.
    #[must_use]
    pub fn share(&self) -> f64 {
        let pairs = (self.running * self.running.saturating_sub(1)).max(1) as f64;
        1.0 - self.missing as f64 / pairs
    }

    /// Whether all running members consider exactly the running members alive.
    #[must_use]
    pub(crate) fn is_accurate(&self) -> bool {
        self.missing == 0 && self.ghosts == 0
    }

    /// Numbers of wrong pairs: running members that are not considered alive, and stopped members that are.
    #[must_use]
    pub(crate) fn wrong_pairs(&self) -> (u64, u64) {
        (self.missing, self.ghosts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    fn counted(views: &Views) -> (u64, u64) {
        let (mut missing, mut ghosts) = (0, 0);
        let places = views.up.len() as MemberIndex;
        for (a, b) in (0..places).flat_map(|a| (0..places).map(move |b| (a, b))).filter(|(a, b)| a != b) {
            if views.is_up(a) {
                missing += u64::from(views.is_up(b) && !views.considers_alive(a, b));
                ghosts += u64::from(!views.is_up(b) && views.considers_alive(a, b));
            }
        }
        (missing, ghosts)
    }

    #[test]
    fn incremental_count_of_wrong_member_views_equals_a_full_count() {
        let (mut views, mut rng) = (Views::new(70), Rng::new(5));
        for _ in 0..5_000 {
            let (a, b) = (rng.below(70) as MemberIndex, rng.below(70) as MemberIndex);
            match rng.below(20) {
                0 if views.is_up(a) => views.stop(a),
                0 => views.start(a),
                _ if views.is_up(a) => views.set(a, b, rng.below(3) > 0),
                _ => {}
            }
        }
        assert!(views.running() > 10 && views.missing > 0 && views.ghosts > 0);
        assert_eq!(counted(&views), views.wrong_pairs());
        assert_eq!((0..70).map(|at| u64::from(views.lacking[at])).sum::<u64>(), views.missing);
    }
}
