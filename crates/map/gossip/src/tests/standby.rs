//! Two processes are one member during a restart.

use std::time::Duration;

use super::harness::*;
use crate::{Event, State};

#[test]
fn both_processes_of_a_restart_follow_the_group_and_no_member_is_suspected() {
    for seed in 0..40 {
        let mut cluster = Cluster::joined(2 + seed as usize % 4, &Make::default(), seed);
        let (mut active, mut version) = (1, 0);
        for generation in 2..6 {
            let new = cluster.add("n001", generation, 1, &Make::default());
            cluster.with(new, |gossip, now| gossip.set_standby(now, true));
            // Only the responses on its own streams reach a process in standby.
            cluster.move_unnoticed(new, addr(100 + new));
            cluster.by_another_name(addr(1), active);
            cluster.set_record(new, "own", generation, &[generation as u8]);
            cluster.join(new, 0);
            let both = [active, new];
            let mut run = |cluster: &mut Cluster, active: usize| {
                version += 1;
                cluster.set_record(0, "list", version, &[version as u8]);
                cluster.run(Duration::from_millis(3_000 + seed * 137));
                assert!(
                    both.iter().all(|at| cluster.value(*at, "list") == Some(vec![version as u8])),
                    "{seed}"
                );
                assert_eq!(cluster.value(0, "own"), cluster.value(active, "own"), "{seed}");
                let known = cluster.nodes[0].gossip.members().find(|it| it.id == "n001").unwrap();
                assert_eq!(known.state, State::Alive, "{seed}");
                known.generation
            };
            assert!(run(&mut cluster, active) < generation, "{seed}: the group has noticed a standby");
            if (seed + generation) % 3 == 0 {
                cluster.crash(new);
                continue;
            }
            cluster.with(active, |gossip, now| gossip.set_standby(now, true));
            cluster.move_unnoticed(active, addr(100 + active));
            cluster.move_unnoticed(new, addr(1));
            cluster.with(new, |gossip, now| gossip.set_standby(now, false));
            assert_eq!(run(&mut cluster, new), generation, "{seed}");
            cluster.crash(std::mem::replace(&mut active, new));
        }
        let is_alarm = |event: &Event| matches!(event, Event::Suspect { .. } | Event::Conflict { .. });
        assert!(!(0..cluster.nodes.len()).any(|at| cluster.has_event(at, is_alarm)), "{seed}");
    }
}
