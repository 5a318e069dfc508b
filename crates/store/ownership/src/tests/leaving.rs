//! When a drained node may end for good.

use super::*;

#[test]
fn node_may_not_leave_while_it_owns_or_is_proposed_to_own_a_partition() {
    let mut world = World::serving(4);
    assert!(!world.node(2).may_leave(), "an owner");
    assert!(world.node(4).may_leave(), "a node without any copy");
    world.cut.extend([owner(2), owner(3)]);
    world.set_desired(&[4, 1, 2]);
    world.run(ms(100));
    assert_eq!(world.status(1).moving.unwrap().phase, MovePhase::Proposed);
    assert!(!world.node(4).may_leave(), "the undecided claim names it");
    world.cut.clear();
    world.set_desired(&[1, 2, 3]);
    world.run(Duration::from_secs(10));
    assert!(world.node(4).may_leave(), "the partition has other owners");
}

#[test]
fn target_node_of_an_aborted_partition_move_may_leave_the_cluster() {
    let mut world = World::serving(4);
    world.imports_run = false;
    world.set_desired(&[4, 1, 2]);
    world.run(ms(100));
    assert!(!world.node(4).may_leave(), "it downloads a copy");
    world.set_desired(&[1, 2, 3]);
    world.run(Duration::from_secs(5));
    assert!(world.node(4).may_leave(), "the primary needs its copy no more");
}
