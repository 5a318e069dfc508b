use ringway_base::Rng;

use super::*;

const HOT: u64 = 0x5eed_0000;

fn backends(weights: &[u32], unusable: Option<usize>) -> impl Iterator<Item = SpreadBackend> {
    weights.iter().enumerate().map(move |(at, weight)| SpreadBackend {
        name: Rng::new(at as u64).below(u64::MAX),
        weight: *weight,
        is_usable: Some(at) != unusable,
    })
}

fn worker(weights: &[u32], unusable: Option<usize>) -> Spread {
    let mut spread = Spread::default();
    spread.set_backends(backends(weights, unusable));
    spread
}

fn read(spread: &mut Spread, key: u64, owner: usize) -> usize {
    let mut node = NodeIndex(owner as u16);
    if spread.count_key(key) {
        node = spread.choose((key, node), std::iter::empty(), SpreadOptions::default(), |_| false);
    }
    spread.count_backend(node);
    node.0.into()
}

#[test]
fn independent_workers_keep_each_backend_near_its_weighted_share_and_move_few_cold_keys() {
    const REQUESTS: usize = 60_000;
    for seed in 0..12 {
        let mut rng = Rng::new(seed);
        let weights = Vec::from_iter((0..2 + rng.below(14)).map(|_| 1 + rng.below(1 + seed % 2) as u32));
        let owners = Vec::from_iter((0..weights.len()).flat_map(|at| vec![at; weights[at] as usize]));
        let mut workers = Vec::from_iter((0..=rng.below(8)).map(|_| worker(&weights, None)));
        let (hot_percent, mut counts, mut moved) = (20 + rng.below(60), vec![0; weights.len()], 0);
        for _ in 0..REQUESTS {
            let key = if rng.below(100) < hot_percent { HOT } else { rng.below(u64::MAX) };
            let (owner, worker) = (owners[key as usize % owners.len()], rng.index(workers.len()));
            let backend = read(&mut workers[worker], key, owner);
            counts[backend] += 1;
            moved += usize::from(key != HOT && backend != owner);
        }
        for (count, weight) in counts.iter().zip(&weights) {
            let share = REQUESTS * *weight as usize / owners.len();
            assert!(count * 100 <= share * 115, "seed {seed}: {counts:?} with weights {weights:?}");
        }
        assert!(moved < REQUESTS / 1_000, "seed {seed}: {moved} cold requests have moved");
    }
}

#[test]
fn evenly_used_keys_never_leave_their_owners_even_with_hashes_of_32_bits() {
    for (count, shift) in [(2, 0), (8, 32), (32, 0)] {
        let (mut rng, mut spread) = (Rng::new(count as u64), worker(&vec![1; count], None));
        for _ in 0..100_000 {
            let key = rng.below(1 << 32);
            assert_eq!(read(&mut spread, key << shift, key as usize % count), key as usize % count);
        }
    }
}

#[test]
fn key_that_has_cooled_returns_to_its_busy_owner() {
    let mut spread = worker(&[1; 4], None);
    assert!((0..5_000).filter(|_| read(&mut spread, HOT, 0) != 0).count() > 3_000);
    (0..5_000).for_each(|key| _ = read(&mut spread, key, 0));
    assert_eq!(read(&mut spread, HOT, 0), 0);
}

#[test]
fn unusable_backend_gets_no_foreign_key_and_returns_at_the_mean() {
    for absent in 1..4 {
        let mut spread = worker(&[1; 4], Some(absent));
        assert!((0..1_000).all(|_| read(&mut spread, HOT, 0) != absent));
        spread.set_backends(backends(&[1; 4], None));
        let taken = (0..60).filter(|_| read(&mut spread, HOT, 0) == absent).count();
        assert!(taken <= 30, "backend {absent} takes {taken} of 60 requests");
    }
}
