//! Why a partition does not start to move to its desired owners.

use super::*;

/// The obstacle at node 1, which leads the partition with nodes 2 and 3, after `change` to the desired placement.
fn obstacle(world: &mut World, owners: &[u128], change: impl FnOnce(&mut Wishes)) -> Option<MoveObstacle> {
    world.set_desired(owners);
    change(Arc::make_mut(&mut world.desired));
    world.send_desired();
    world.status(1).move_obstacle
}

fn unavailable(owners: &[u128]) -> Option<MoveObstacle> {
    Some(MoveObstacle::Unavailable(owners.iter().map(|n| owner(*n)).collect()))
}

#[test]
fn partition_move_in_progress_or_not_needed_reports_no_obstacle() {
    let mut world = World::serving(4);
    assert_eq!(world.status(1).move_obstacle, None, "no placement is desired");
    assert_eq!(obstacle(&mut world, &[1, 2, 3], |desired| desired.paused = true), None, "already in place");
    world.imports_run = false;
    world.set_desired(&[4, 1, 2]);
    world.run(ms(50));
    assert!(world.status(1).moving.is_some());
    assert_eq!(world.status(1).move_obstacle, None, "the move is in progress");
    assert_eq!(world.status(2).move_obstacle, None, "only the primary moves a partition");
}

#[test]
fn partition_move_blocked_by_an_operator_pause_reports_the_pause() {
    let mut world = World::serving(4);
    let obstacle = obstacle(&mut world, &[4, 1, 2], |desired| desired.paused = true);
    assert_eq!(obstacle, Some(MoveObstacle::Paused));
}

#[test]
fn blocked_partition_move_reports_which_required_nodes_are_down() {
    let mut world = World::serving(5);
    let mut missing = |owners: &[u128], down: &[u128]| {
        obstacle(&mut world, owners, |desired| {
            desired.eligible.retain(|owner| !down.iter().any(|n| *owner == self::owner(*n)))
        })
    };
    assert_eq!(missing(&[4, 1, 2], &[4]), unavailable(&[4]), "the new primary");
    assert_eq!(missing(&[2, 4, 5], &[5]), unavailable(&[5]), "a node that gets a copy");
    assert_eq!(missing(&[4, 2, 3], &[2, 3]), unavailable(&[2, 3]), "a majority of the new owners");
}

#[test]
fn partition_move_blocked_by_an_impaired_new_primary_names_that_node() {
    let mut world = World::serving(6);
    let mut with_impaired = |owners: &[u128], impaired: &[u128]| {
        obstacle(&mut world, owners, |desired| {
            desired.impaired = impaired.iter().map(|n| owner(*n)).collect()
        })
    };
    assert_eq!(with_impaired(&[2, 1, 3], &[2]), unavailable(&[2]), "this node leads in its place");
    assert_eq!(with_impaired(&[4, 5, 6], &[4, 5, 6]), unavailable(&[4, 5, 6]), "no new owner can lead");
}

#[test]
fn failed_partition_move_reports_its_reason_until_the_next_attempt() {
    let mut world = World::serving(4);
    world.imports_run = false;
    world.set_desired(&[4, 1, 2]);
    let mut waited = Duration::ZERO;
    while !matches!(world.status(1).move_obstacle, Some(MoveObstacle::Failed(_))) {
        assert!(waited < Duration::from_secs(30), "the move never failed");
        world.run(ms(100));
        waited += ms(100);
    }
    let obstacle = world.status(1).move_obstacle;
    assert!(matches!(&obstacle, Some(MoveObstacle::Failed(why)) if why.contains("copy")), "{obstacle:?}");
    world.run(world.timing.move_retry * 2);
    assert_eq!(world.status(1).move_obstacle, None, "the next attempt is in progress");
}

#[test]
fn partition_move_delayed_by_a_recent_takeover_reports_that_reason() {
    let mut world = World::serving(3);
    world.crash(1);
    while world.role(2) != Role::Primary {
        assert!(world.now < Duration::from_secs(30), "node 2 never took over");
        world.run(HOP);
    }
    world.set_desired(&[3, 2, 1]);
    assert_eq!(world.status(2).move_obstacle, Some(MoveObstacle::NewPrimary));
}

#[test]
fn partition_move_beyond_the_copy_limit_reports_that_it_is_queued() {
    let mut world = World::serving_with(4, Timing { copies_max: 0, ..Timing::default() });
    assert_eq!(obstacle(&mut world, &[4, 1, 2], |_| {}), Some(MoveObstacle::Queued));
}

#[test]
fn stopping_primary_reports_a_missing_successor_if_no_other_owner_can_lead() {
    let mut world = World::serving(3);
    let obstacle = obstacle(&mut world, &[1, 2, 3], |desired| {
        desired.stopping = true;
        desired.eligible.clear();
    });
    assert_eq!(obstacle, Some(MoveObstacle::NoSuccessor));
}
