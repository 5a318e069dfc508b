//! The schedule. Two lanes trouble different servers at the same time, and a third one the proxies and the list.

use std::time::Duration;

use ringway_reason::finding::Code;

use super::audit::GRACE;
use super::decisions::record;
use super::model::Data;
use super::moves::{LOSS_IN_CLEAN_UP, LOSS_OF_LAST_WRITES};
use super::proxy::{ASK_TIME_MAX, Proxy};
use super::world::{
    BACKUP_HOST, CONVERGENCE_MAX, Event, FAULTS_BEGIN, FAULTS_END, SENTINELS, SERVERS, TEST_PROXY, Topology,
    World,
};

/// A step of a fault.
pub(super) type Step = Box<dyn FnOnce(&mut World)>;
/// Begins a fault of a server that lasts for this long.
type ServerFault = fn(&mut World, usize, Duration);

const SERVER_FAULTS: [(&str, ServerFault); 10] = [
    ("freezes", freeze),
    ("is cut off", cut),
    ("is cut off", cut),
    ("restarts with its data", restart),
    ("restarts empty", restart_empty),
    ("restarts from a backup", restore),
    ("is full", fill),
    ("evicts the record", evict),
    ("gets the data of another server", mix_up),
    ("loses its connections or scripts", forget),
];
const FAILOVERS: [(&str, ServerFault); 4] = [
    ("hands over", hand_over),
    ("hands over", hand_over),
    ("crashes, and its replica is promoted", crash_and_promote),
    ("is deposed while it runs", depose),
];
const REPLICA_FAULTS: [(&str, ServerFault); 3] = [
    ("has a replica that lags", lag),
    ("has a frozen replica", freeze_replica),
    ("has a replica that follows another primary", mislead_replica),
];

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

impl World {
    pub(super) fn after(&mut self, delay: Duration, step: impl FnOnce(&mut Self) + 'static) {
        self.schedule(delay, Event::Fault(Box::new(step)));
    }

    pub(super) fn start_faults(&mut self) {
        self.after(FAULTS_BEGIN - ms(500), |world| {
            world.hosts.iter_mut().for_each(|host| host.server.has_key_prefix = false);
            (0..SERVERS)
                .for_each(|shard| world.shards[shard].backup = world.hosts[2 * shard].server.data.clone());
            if world.rng.below(8) == 0 && world.moves.is_none() {
                world.start_host(BACKUP_HOST, world.shards[1].backup.clone());
                world.start_proxy(TEST_PROXY);
                world.after(ms(1_500), |world| world.commit(TEST_PROXY, Code::ChangePending));
                world.after(ms(6_000), |world| world.stop_proxy(TEST_PROXY));
            }
        });
        for lane in [Self::trouble_server, Self::trouble_server, Self::trouble_pool] {
            let pause = self.rng.time(Duration::ZERO, ms(6_000));
            self.after(FAULTS_BEGIN + pause, lane);
        }
    }

    fn trouble_server(&mut self) {
        let (shard, length) =
            (self.rng.below(SERVERS), ms([200, 1_000, 2_000, 2_500, 4_500, 9_000][self.rng.below(6)]));
        let state = &self.shards[shard];
        // A proxy that starts believes the servers that answer, and `r1` may be the only one.
        let is_believed = shard == 1
            && self.proxies[..TEST_PROXY].iter().any(|it| self.now < it.running_since + ASK_TIME_MAX + GRACE);
        let is_free = state.faults == 0
            && state.is_wrong_from.is_none()
            && self.now > state.calm_since + GRACE
            && !is_believed;
        // A proxy that starts or wakes does not know the former primaries.
        let are_proxies_settled = self.proxies[..TEST_PROXY]
            .iter()
            .all(|it| it.is_running() && self.now > it.running_since + 3 * GRACE);
        let is_failover = self.topology != Topology::Plain && are_proxies_settled && self.rng.below(2) == 0;
        let faults: &[_] = match is_failover {
            true => &FAILOVERS,
            false if self.has_readers && self.topology != Topology::Plain && self.rng.below(2) == 0 => {
                &REPLICA_FAULTS
            }
            false => &SERVER_FAULTS,
        };
        let (name, begin) = *self.rng.pick(faults).expect("a fault");
        if self.now > FAULTS_END {
            return;
        } else if !is_free || !self.allows_fault(name) {
            return self.after(ms(300), Self::trouble_server);
        }
        self.begin_fault(shard, (name, begin), (length, is_failover), Self::trouble_server);
    }

    /// Begins one of the faults at a server now, if the server and the proxies are free for it.
    pub(super) fn strike(&mut self, shard: usize) {
        let (state, length) = (&self.shards[shard], ms([200, 1_000, 4_500][self.rng.below(3)]));
        let is_settled = |proxy: &Proxy| proxy.is_running() && self.now > proxy.running_since + 3 * GRACE;
        let is_free =
            state.faults == 0 && state.is_wrong_from.is_none() && self.now > state.calm_since + GRACE;
        let is_possible =
            is_free && self.now < FAULTS_END && self.proxies[..TEST_PROXY].iter().all(is_settled);
        let is_failover = self.topology != Topology::Plain && self.rng.below(2) == 0;
        let fault =
            *self.rng.pick(if is_failover { &FAILOVERS[..] } else { &SERVER_FAULTS }).expect("a fault");
        if is_possible && self.allows_fault(fault.0) {
            self.begin_fault(shard, fault, (length, is_failover), |_| {});
        }
    }

    /// Lets a server restart from the snapshot in its field `recent`.
    pub(super) fn lose_last_writes(&mut self, shard: usize) {
        let restore: ServerFault =
            |world, shard, length| restart_with(world, shard, length, world.shards[shard].recent.clone());
        if self.shards[shard].faults == 0 && self.now < FAULTS_END && self.allows_fault(LOSS_OF_LAST_WRITES) {
            self.begin_fault(shard, (LOSS_OF_LAST_WRITES, restore), (ms(200), false), |_| {});
        }
    }

    /// Lets the target of a move restart with data from before its last copies.
    pub(super) fn lose_copies(&mut self, shard: usize, snapshot: Data) {
        self.begin_fault(shard, (LOSS_IN_CLEAN_UP, |_, _, _| {}), (ms(200), false), |_| {});
        match self.rng.below(3) {
            0 => restart_empty(self, shard, ms(200)),
            _ => restart_with(self, shard, ms(200), snapshot),
        }
    }

    /// Lets the source of a move return with only its hold. One proxy has seen the switch, and does not reach the source
    /// afterwards. The other proxy has missed the switch, and reaches only the source.
    pub(super) fn lose_switch(&mut self, source: usize, held_data: Data) {
        let length = ms(8_000);
        let informed = self.rng.below(TEST_PROXY);
        let uninformed = 1 - informed;
        for shard in 0..SERVERS {
            self.begin_fault(shard, ("is cut off at a switch", |_, _, _| {}), (length, false), |_| {});
            cut_paths(self, shard, length, (1 << uninformed, 3));
        }
        self.after(ms(200), move |world| {
            let host = world.shards[source].primary;
            restart_with(world, source, ms(200), held_data);
            world.network.cuts.retain(|(_, own, _)| *own != host);
            cut_paths(world, source, length - ms(200), (1 << informed, 3));
        });
    }

    fn begin_fault(
        &mut self,
        shard: usize,
        (name, begin): (&'static str, ServerFault),
        (length, is_failover): (Duration, bool),
        next: fn(&mut Self),
    ) {
        self.note(format!("r{shard} at host {} {name}, for {length:?}", self.shards[shard].primary));
        self.count(name);
        self.note_fault(name);
        (self.shards[shard].faults, self.shards[shard].is_failing_over) = (1, is_failover);
        begin(self, shard, length);
        self.after(length + ms(1), move |world| {
            let state = &mut world.shards[shard];
            (state.faults, state.calm_since, state.away_since, state.is_failing_over) =
                (0, world.now, None, false);
            world.pump_all();
            world.replicate(shard);
            let pause = world.rng.time(Duration::ZERO, ms(5_000));
            world.after(pause, next);
        });
    }

    fn trouble_pool(&mut self) {
        if self.now > FAULTS_END {
            return;
        } else if !self.proxies[..TEST_PROXY].iter().all(|proxy| proxy.is_running()) {
            return self.after(GRACE, Self::trouble_pool);
        }
        let (proxy, length) = (self.rng.below(TEST_PROXY), self.rng.time(ms(100), ms(4_000)));
        let (commits, delay) = (self.rng.below(5), self.rng.time(Duration::ZERO, 14 * self.latency_max));
        (0..commits.min(1) + commits / 4).for_each(|more| self.change_list((proxy + more) % TEST_PROXY));
        let (troubled, kind) = (self.rng.below(TEST_PROXY), self.rng.below(6));
        if !self.allows_fault("") {
            return self.after(length, Self::trouble_pool);
        }
        self.after(delay, move |world| match kind {
            _ if world.shards.iter().any(|shard| shard.is_failing_over) => {}
            0 => world.suspend_proxy(troubled, length),
            1 => world.crash_proxy(troubled, length),
            _ => {}
        });
        // A commit takes milliseconds, so the other lanes seldom meet it.
        match self.rng.below(8) {
            0 | 1 => self.after(delay, |world| world.interrupt_commit()),
            2 => self.loses_next_decision = true,
            _ => {}
        }
        let pause = self.rng.time(ms(1_000), ms(9_000));
        self.after(delay + length + pause, Self::trouble_pool);
    }

    fn interrupt_commit(&mut self) {
        let (shard, length) = (self.rng.below(2), self.rng.time(ms(2_000), ms(10_000)));
        if self.has_total_loss && self.shards[shard].faults == 0 {
            self.after(length - ms(300), move |world| world.restart_all_empty(shard));
        }
        self.cut_in_commit(shard, length, cut);
    }

    /// Ends before the cut of `cut_shard` does. A server has one fault at a time, so all others must be free.
    fn restart_all_empty(&mut self, cut_shard: usize) {
        let others = (0..SERVERS).filter(|shard| *shard != cut_shard);
        let is_free =
            |shard: usize| self.shards[shard].faults == 0 && self.shards[shard].is_wrong_from.is_none();
        if self.now < FAULTS_END && others.clone().all(is_free) {
            self.count("total loss");
            restart_empty(self, cut_shard, ms(200));
            others.for_each(|shard| self.cut_in_commit(shard, ms(200), restart_empty));
        }
    }

    /// Keeps back the reply to the write that has just decided a commit at this server.
    pub(super) fn lose_decision(&mut self, shard: usize) {
        self.cut_in_commit(shard, ms(9_000), |world, shard, length| cut_paths(world, shard, length, (3, 1)));
    }

    fn cut_in_commit(&mut self, shard: usize, length: Duration, cut: ServerFault) {
        if self.shards[shard].faults == 0 && self.now < FAULTS_END {
            self.note(format!("r{shard} is cut off in a commit, for {length:?}"));
            self.shards[shard].faults = 1;
            cut(self, shard, length);
            self.after(length + ms(1), move |world| {
                (world.shards[shard].faults, world.shards[shard].calm_since) = (0, world.now);
                world.pump_all();
            });
        }
    }

    pub(super) fn suspend_proxy(&mut self, proxy: usize, length: Duration) {
        self.note(format!("p{proxy} is suspended for {length:?}"));
        self.count("proxy suspended");
        self.proxies[proxy].is_frozen = true;
        self.after(length, move |world| {
            (world.proxies[proxy].is_frozen, world.proxies[proxy].running_since) = (false, world.now);
            world.pump_all();
            // Commands have been waiting in the sockets, and race with the first inspection.
            for client in 0..world.clients.len() {
                if world.clients[client].proxy == proxy {
                    world.reconnect(client, false);
                    world.send_pipeline(client);
                }
            }
        });
    }

    pub(super) fn crash_proxy(&mut self, proxy: usize, length: Duration) {
        if self.proxies[proxy].is_down() {
            return;
        }
        self.note(format!("p{proxy} crashes, and is down for {length:?}"));
        self.count("proxy crashed");
        self.stop_proxy(proxy);
        self.operator.forget(proxy);
        for client in 0..self.clients.len() {
            if self.clients[client].proxy == proxy {
                self.reconnect(client, false);
            }
        }
        self.after(length, move |world| world.restart_proxy(proxy));
    }

    /// A proxy that finds no record on any listed server begins a new pool. So it starts when `r1` has its record.
    fn restart_proxy(&mut self, proxy: usize) {
        let (state, has_failover) = (&self.shards[1], self.shards.iter().any(|shard| shard.is_failing_over));
        let has_record = self.hosts[state.primary].server.data.record().is_some();
        let is_calm = state.faults == 0 && self.now >= state.calm_since + GRACE && !has_failover;
        if !is_calm || !(has_record || self.now > FAULTS_END + CONVERGENCE_MAX / 2) {
            return self.after(GRACE / 4, move |world| world.restart_proxy(proxy));
        }
        self.start_proxy(proxy);
    }

    /// Marks a server as away, and expects the finding before the fault ends.
    fn expect_away(&mut self, shard: usize, length: Duration) {
        self.shards[shard].away_since = Some(self.now);
        self.expect_finding(shard, Code::BackendUnusable, length);
    }

    fn expect_finding(&mut self, shard: usize, code: Code, length: Duration) {
        let since = self.now;
        if length > ASK_TIME_MAX + 2 * GRACE {
            self.after(length - ms(1), move |world| world.audit_finding(shard, code, since));
        }
    }

    fn start_again(&mut self, host: usize, data: Data) {
        self.start_host(host, data);
        self.shards[host / 2].restarted_at = Some(self.now);
    }

    /// Tells some sentinels of a new primary.
    fn tell_sentinels(&mut self, shard: usize, sentinels: impl Iterator<Item = usize>) {
        let view = (self.shards[shard].epoch, self.shards[shard].primary);
        sentinels.for_each(|sentinel| self.hosts[sentinel].view[shard] = view);
    }

    /// Promotes the replica, which may lack writes. Only the last sentinel learns of it before the fault ends.
    fn fail_over(&mut self, shard: usize, is_known_in: Duration) {
        self.promote(self.shards[shard].primary ^ 1);
        let state = &mut self.shards[shard];
        (state.epoch, state.is_lagging, state.lost_at) = (state.epoch + 1, false, Some(self.now));
        state.is_deposed_from = Some(self.now + is_known_in + GRACE);
        let sentinel = SENTINELS.rev().find(|sentinel| !self.hosts[*sentinel].is_frozen);
        self.tell_sentinels(shard, sentinel.into_iter());
    }

    fn end_failover(&mut self, shard: usize, former: usize) {
        self.make_replica(former);
        self.tell_sentinels(shard, SENTINELS);
    }
}

fn freeze(world: &mut World, shard: usize, length: Duration) {
    let host = world.shards[shard].primary;
    world.hosts[host].is_frozen = true;
    world.expect_away(shard, length);
    world.after(length, move |world| world.hosts[host].is_frozen = false);
}

fn lag(world: &mut World, shard: usize, length: Duration) {
    world.shards[shard].is_lagging = true;
    world.after(length, move |world| world.shards[shard].is_lagging = false);
}

fn freeze_replica(world: &mut World, shard: usize, length: Duration) {
    let host = world.shards[shard].primary ^ 1;
    world.hosts[host].is_frozen = true;
    world.after(length, move |world| world.hosts[host].is_frozen = false);
}

/// The other primary has begun as a copy of this one, and is busier.
fn mislead_replica(world: &mut World, shard: usize, length: Duration) {
    let history = world.new_id();
    let data = &mut world.hosts[world.shards[shard].primary ^ 1].server.data;
    (data.history, data.offset) = (history, data.offset + 1_000_000);
    lag(world, shard, length);
}

fn cut(world: &mut World, shard: usize, length: Duration) {
    let paths = (1 + world.rng.below(3), 1 + world.rng.below(3));
    cut_paths(world, shard, length, paths);
}

/// `proxies` has a bit for each proxy. `directions` has one for replies, and a higher one for commands.
fn cut_paths(world: &mut World, shard: usize, length: Duration, (proxies, directions): (usize, usize)) {
    let host = world.shards[shard].primary;
    for (proxy, is_to_host) in [(0, false), (0, true), (1, false), (1, true)] {
        if proxies >> proxy & 1 == 1 && directions >> usize::from(is_to_host) & 1 == 1 {
            world.network.cuts.insert((proxy, host, is_to_host));
        }
    }
    world.after(length, move |world| world.network.cuts.retain(|(_, own, _)| *own != host));
}

fn restart(world: &mut World, shard: usize, length: Duration) {
    let host = world.shards[shard].primary;
    world.stop_host(host);
    world.expect_away(shard, length);
    world.after(length, move |world| {
        let (former, data) = (world.hosts[host].server.process, world.hosts[host].server.data.clone());
        world.start_again(host, data);
        world.audit.note_successor(former, world.hosts[host].server.process);
    });
}

fn restart_with(world: &mut World, shard: usize, length: Duration, data: Data) {
    let host = world.shards[shard].primary;
    world.stop_host(host);
    world.after(length, move |world| {
        world.start_again(host, data);
        world.shards[shard].lost_at = Some(world.now);
    });
}

fn restart_empty(world: &mut World, shard: usize, length: Duration) {
    restart_with(world, shard, length, Data::default());
    world.after(length, move |world| {
        world.shards[shard].is_wrong_from = world.members_in_force().contains(&shard).then_some(world.now);
    });
}

fn restore(world: &mut World, shard: usize, length: Duration) {
    restart_with(world, shard, length, world.shards[shard].backup.clone());
}

fn fill(world: &mut World, shard: usize, length: Duration) {
    let host = world.shards[shard].primary;
    world.hosts[host].server.is_full = true;
    world.expect_finding(shard, Code::BackendFull, length);
    world.after(length, move |world| world.hosts[host].server.is_full = false);
}

fn evict(world: &mut World, shard: usize, length: Duration) {
    let host = world.shards[shard].primary;
    for _ in 0..3 {
        let delay = world.rng.time(Duration::ZERO, length);
        world.after(delay, move |world| world.evict(host, 0, record::KEY));
    }
}

/// `REPLICAOF` another server or the restored copy, and back, and later a restart with the right data.
fn mix_up(world: &mut World, shard: usize, length: Duration) {
    let (host, history) = (world.shards[shard].primary, world.new_id());
    let copy = Some(&world.hosts[BACKUP_HOST].server.data)
        .filter(|data| shard == 1 && data.record().is_some_and(|it| it.stamp.version > 1));
    let mut other = copy.unwrap_or(&world.shards[usize::from(shard == 0)].backup).clone();
    other.history = history;
    let own = std::mem::replace(&mut world.hosts[host].server.data, other);
    world.hosts[host].server.replica_offset = None;
    let is_member = world.members_in_force().contains(&shard);
    let state = &mut world.shards[shard];
    (state.is_lagging, state.lost_at, state.is_wrong_from) =
        (true, Some(world.now + length), is_member.then_some(world.now + 2 * GRACE));
    world.after(length, move |world| {
        world.stop_host(host);
        world.start_host(host, own);
        (world.shards[shard].is_lagging, world.shards[shard].is_wrong_from) = (false, None);
    });
}

/// A longer loss of connections comes with a password, which the operator then takes back.
fn forget(world: &mut World, shard: usize, length: Duration) {
    let (host, kind) = (world.shards[shard].primary, world.rng.below(3));
    if kind == 0 {
        world.hosts[host].server.needs_password = length > 2 * GRACE;
        world.after(length, move |world| world.hosts[host].server.needs_password = false);
        return world.kill_clients(host);
    }
    world.hosts[host].server.scripts.clear();
    world.audit.flushed_at = Some(world.now);
    world.audit.knows_of_flush.retain(|(_, own), _| *own != shard);
    // `SCRIPT FLUSH` through each proxy, and not past them.
    for proxy in (0..TEST_PROXY).filter(|_| kind == 2) {
        world.proxies[proxy].scripts.flush();
        world.proxies[proxy].learn_scripts();
        world.audit.knows_of_flush.insert((proxy, shard), world.now);
    }
}

/// `FAILOVER`: writes wait until the replica has all data.
fn hand_over(world: &mut World, shard: usize, length: Duration) {
    let former = world.shards[shard].primary;
    world.hosts[former].server.is_paused = true;
    world.after(length.min(ms(600)), move |world| {
        world.replicate(shard);
        world.promote(former ^ 1);
        world.shards[shard].epoch += 1;
        world.hosts[former].server.is_paused = false;
        world.end_failover(shard, former);
        world.run_waiting(former);
    });
}

/// The former primary returns from a backup, beside its successor, which then freezes for a while.
fn crash_and_promote(world: &mut World, shard: usize, length: Duration) {
    let former = world.shards[shard].primary;
    world.shards[shard].is_lagging = true;
    world.after(length / 10, move |world| {
        let data = world.hosts[former].server.data.clone();
        world.stop_host(former);
        world.fail_over(shard, Duration::ZERO);
        world.after(length / 5, move |world| world.start_host(former, data));
    });
    world.after(length / 2, move |world| {
        let frozen = if world.topology == Topology::Sentinels { SENTINELS.end - 1 } else { former ^ 1 };
        world.hosts[frozen].is_frozen = length > 2 * GRACE
            && !world.shards.iter().enumerate().any(|(other, it)| other != shard && it.is_failing_over);
        world.after(length / 2, move |world| world.hosts[frozen].is_frozen = false);
    });
    world.after(length, move |world| world.end_failover(shard, former));
}

/// Sentinels depose a primary that only they cannot reach. An operator does that to a frozen one, which later goes on.
fn depose(world: &mut World, shard: usize, length: Duration) {
    let (former, has_sentinels) = (world.shards[shard].primary, world.topology == Topology::Sentinels);
    let silence = if has_sentinels { Duration::ZERO } else { ASK_TIME_MAX + GRACE / 2 };
    if length < silence + GRACE {
        return;
    }
    world.hosts[former].is_frozen = !has_sentinels;
    world.fail_over(shard, silence);
    world.after(silence + GRACE / 2, move |world| {
        world.hosts[former].is_frozen = false;
        world.pump_all();
    });
    world.after(length, move |world| world.end_failover(shard, former));
}
