use proptest::prelude::*;

use super::*;

/// A server with the addresses 0, 1 and 2. At first, 0 is the primary and the others replicate it.
struct World {
    servers: [Server; 3],
    ids: u32,
    succession: Succession,
}

#[derive(Clone, Default)]
struct Server {
    replication: Replication,
    is_silent: bool,
    /// The history in the server's snapshot.
    saved_history: String,
}

fn address(server: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], server as u16))
}

impl World {
    fn new() -> Self {
        let mut world = Self { servers: Default::default(), ids: 0, succession: Succession::default() };
        (0..3).for_each(|server| world.restart(server));
        (1..3).for_each(|server| world.replicate(server, 0));
        world
    }

    /// A world whose primary the proxy has found.
    fn watched() -> Self {
        let mut world = Self::new();
        assert_eq!(world.primary(), Some(0));
        world
    }

    fn new_id(&mut self) -> String {
        self.ids += 1;
        self.ids.to_string()
    }

    /// Starts a server as a primary, from its snapshot.
    fn restart(&mut self, server: usize) {
        let (process, history) = (self.new_id(), self.new_id());
        let server = &mut self.servers[server];
        let former_history = server.saved_history.clone();
        server.replication = Replication { is_primary: true, process, history, former_history, source: None };
        server.is_silent = false;
    }

    fn save(&mut self, server: usize) {
        self.servers[server].saved_history = self.servers[server].replication.history.clone();
    }

    fn replicate(&mut self, replica: usize, source: usize) {
        let Replication { history, former_history, .. } = self.servers[source].replication.clone();
        let process = self.servers[replica].replication.process.clone();
        self.servers[replica].replication = Replication {
            is_primary: false,
            process,
            history,
            former_history,
            source: Some(address(source)),
        };
    }

    fn promote(&mut self, server: usize) {
        let history = self.new_id();
        let replication = &mut self.servers[server].replication;
        replication.former_history = std::mem::replace(&mut replication.history, history);
        (replication.is_primary, replication.source) = (true, None);
    }

    /// Lets the proxy ask all addresses twice, and returns its choice.
    fn primary(&mut self) -> Option<usize> {
        self.observe(self.succession.round());
        self.observe(self.succession.round())
    }

    fn observe(&mut self, asked_in: Round) -> Option<usize> {
        let observations = self.servers.iter().enumerate().map(|(at, server)| Observation {
            address: address(at),
            replication: (!server.is_silent).then_some(&server.replication),
            asked_in,
        });
        self.succession.observe(&observations.collect::<Vec<_>>()).map(|address| address.port().into())
    }
}

#[test]
fn replica_that_is_promoted_while_the_primary_is_silent_succeeds_it() {
    let mut world = World::watched();
    world.promote(1);
    let asked_in = world.succession.round();
    for _ in 0..3 {
        assert_eq!(
            world.observe(asked_in),
            Some(0),
            "the primary's last reply may be from before the promotion"
        );
    }
    world.servers[0].is_silent = true;
    assert_eq!(world.primary(), Some(1));
}

#[test]
fn former_primary_is_not_used_again_when_its_successor_is_silent() {
    let mut world = World::watched();
    world.save(0);
    world.servers[0].is_silent = true;
    world.promote(1);
    assert_eq!(world.primary(), Some(1));
    world.servers[1].is_silent = true;
    world.restart(0);
    assert_eq!(world.primary(), Some(1));
}

#[test]
fn primary_beside_the_current_one_succeeds_it_only_as_its_source_or_by_a_commit() {
    let with_rival = || {
        let mut world = World::watched();
        world.promote(1);
        assert_eq!(world.primary(), Some(0));
        world.servers[0].is_silent = true;
        assert_eq!(world.primary(), Some(0));
        world
    };
    let mut world = with_rival();
    world.servers[0].is_silent = false;
    world.replicate(0, 1);
    assert_eq!(world.primary(), Some(1));
    let mut world = with_rival();
    world.succession.accept(address(1));
    assert_eq!(world.primary(), Some(1));
}

#[test]
fn restarted_primary_yields_to_the_successor_of_its_earlier_process() {
    for is_restart_seen_first in [false, true] {
        let mut world = World::watched();
        world.restart(0);
        if is_restart_seen_first {
            assert_eq!(world.primary(), Some(0));
        }
        world.promote(1);
        assert_eq!(world.primary(), Some(1));
    }
}

#[test]
fn restarted_primary_stays_beside_a_replica_that_is_promoted_later_or_was_never_seen() {
    for is_seen in [true, false] {
        let mut world = World::new();
        world.servers[1].is_silent = !is_seen;
        assert_eq!(world.primary(), Some(0));
        world.restart(0);
        (0..RESTART_ROUNDS).for_each(|_| assert_eq!(world.primary(), Some(0)));
        world.promote(1);
        world.servers[1].is_silent = false;
        assert_eq!(world.primary(), Some(0));
    }
}

#[test]
fn replica_that_restarts_as_a_primary_from_its_snapshot_is_no_successor() {
    for is_seen in [true, false] {
        let mut world = World::new();
        world.servers[1].is_silent = !is_seen;
        assert_eq!(world.primary(), Some(0));
        world.save(1);
        world.servers[0].is_silent = true;
        world.restart(1);
        assert_eq!(world.primary(), Some(0));
    }
}

#[test]
fn replica_succeeds_a_primary_whose_last_history_was_not_seen() {
    let mut world = World::watched();
    world.servers[1].replication.history = world.new_id();
    world.servers[0].is_silent = true;
    world.promote(1);
    assert_eq!(world.primary(), Some(1));
}

#[test]
fn neither_of_two_successors_is_used_also_when_one_is_silent() {
    let mut world = World::watched();
    world.servers[0].is_silent = true;
    (1..3).for_each(|server| world.promote(server));
    assert_eq!(world.primary(), Some(0));
    world.servers[2].is_silent = true;
    assert_eq!(world.primary(), Some(0));
}

#[test]
fn proxy_that_starts_with_two_primaries_waits_until_one_replicates_the_other() {
    let mut world = World::new();
    world.promote(1);
    assert_eq!(world.primary(), None);
    world.servers[1].is_silent = true;
    assert_eq!(world.primary(), None);
    world.servers[1].is_silent = false;
    [0, 2].into_iter().for_each(|server| world.replicate(server, 1));
    assert_eq!(world.primary(), Some(1));
}

#[test]
fn proxy_that_starts_believes_a_replica_of_a_silent_address() {
    let mut world = World::new();
    world.servers[0].is_silent = true;
    world.promote(1);
    assert_eq!(world.primary(), Some(1), "the replica still waits for the former primary");

    world.replicate(2, 1);
    world.restart(0);
    world.servers[1].is_silent = true;
    world.succession = Succession::default();
    assert_eq!(world.primary(), None, "the replica waits for the newer primary");
}

#[test]
fn replication_is_read_from_info() {
    let info = "run_id:7\r\nrole:slave\r\nmaster_host:10.0.0.1\r\nmaster_port:2\r\nmaster_replid:a\r\nmaster_replid2:b\r\n";
    let [process, history, former_history] = ["7", "a", "b"].map(str::to_owned);
    let expected =
        Replication { is_primary: false, process, history, former_history, source: Some(address(2)) };
    assert_eq!(Replication::from_info(info), expected);
}

proptest! {
    /// The operator fails over correctly. Meanwhile the other addresses save, restart as primaries and are promoted by
    /// mistake, and every address is silent at times.
    #[test]
    fn proxy_follows_every_failover_and_no_other_primary(
        steps in prop::collection::vec((0..8, 1..3_usize), 1..60),
    ) {
        let (mut world, mut primary) = (World::watched(), 0);
        for (event, offset) in steps {
            let other = (primary + offset) % 3;
            let is_in_step = world.servers[other].replication.history == world.servers[primary].replication.history;
            let [is_primary_up, is_other_up] = [primary, other].map(|at| !world.servers[at].is_silent);
            match event {
                0 => world.servers[primary].is_silent ^= true,
                1 => world.servers[other].is_silent ^= true,
                2 => world.save(other),
                3 => world.restart(other),
                4 if is_primary_up && is_other_up => world.replicate(other, primary),
                5 if is_primary_up && is_other_up && is_in_step => world.promote(other),
                6 | 7 if is_other_up && is_in_step => {
                    world.promote(other);
                    match event == 6 && is_primary_up {
                        true => world.replicate(primary, other),
                        false => world.servers[primary].is_silent = true,
                    }
                    primary = other;
                }
                _ => {}
            }
            prop_assert_eq!(world.primary(), Some(primary));
        }
    }
}
