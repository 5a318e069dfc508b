//! What `ringway-redis` does around the core: sockets with timeouts for the supervisor and for the links of one worker.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ringway_reason::Reason;
use ringway_reason::failure::Failure as BackendFailure;
use ringway_reason::finding::Finding;
use ringway_redis_core::AskFailure;
use ringway_resp::command::Effect;
use ringway_resp::keys::hash_tag;
use ringway_resp::reply::Reply;
use ringway_resp::whole::scalar_length;
use ringway_resp::{Version, write};
use ringway_topology::{KeyHasher, NodeId, Weight};

use super::clients::{Delivery, Ticket};
use super::decisions::link::{
    self, AbandonedConnections, Conditions, Dialect, Failure, Greeting, Link, Purpose, Sending, WatchStep,
};
use super::decisions::replicas::Replicas;
use super::decisions::scripts::Scripts;
use super::decisions::{
    Address, Ask, Backend, Channel, Exchange, Facts, Input, Observation, Output, Settings, Supervisor,
};
use super::model::{LYING_SCRIPT, PUSH_SCRIPT, READ_SCRIPT, digest_of};
use super::moves::{Scheme, database_of, uses_other_database};
use super::network::{ConnectionId, Packet};
use super::readers::{CACHING_CLIENT, REPLICA_CLIENT, Readers};
use super::transactions::{Transaction, WATCHED_KEYS, WATCHING_CLIENT};
use super::transfers::Transfer;
use super::workers::Workers;
use super::world::{BACKUP_HOST, SENTINELS, SERVERS, TEST_PROXY, Topology, World, address, host_at};
use crate::digest::Digest;

pub(super) const HOLD_TIME: Duration = Duration::from_millis(2_500);
pub(super) const REPLY_TIME_MAX: Duration = Duration::from_secs(3);
/// The time of the supervisor's questions, and of a greeting.
pub(super) const ASK_TIME_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Proxy {
    pub(super) is_frozen: bool,
    /// When the process has last started or gone on.
    pub(super) running_since: Duration,
    pub(super) facts: Option<Arc<Facts>>,
    pub(super) findings: Vec<Finding>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) readers: Readers,
    pub(super) workers: Workers,
    pub(super) transaction: Transaction,
    pub(super) transfer: Transfer,
    pub(super) scripts: Scripts,
    /// Since when each server has been in the facts.
    pub(super) member_since: BTreeMap<usize, Duration>,
    /// With moves, keys are placed as by a real proxy.
    has_moves: bool,
    /// The rules that the process has started with.
    pub(super) scheme: Scheme,
    /// `None` while the process does not run.
    supervisor: Option<Supervisor>,
    channels: BTreeMap<Channel, (ConnectionId, Option<Question>)>,
    /// The messages that have arrived on each channel between two questions.
    pushed: BTreeMap<Channel, Vec<Vec<u8>>>,
    /// By server, and by the client that has the link for itself.
    links: BTreeMap<LinkId, (Link<Ticket>, Socket)>,
    abandoned: AbandonedConnections,
}

pub(super) type LinkId = (usize, Option<usize>);

/// Commands that await their replies together.
struct Question {
    ask: Ask,
    replies: Vec<Vec<u8>>,
    deadline: Duration,
    is_on_new_connection: bool,
}

enum Socket {
    /// The link may connect from this time on.
    Closed(Duration),
    Greeting(ConnectionId, Box<Greeting>, Vec<Vec<u8>>, Duration),
    Open(ConnectionId),
}

fn purpose_of(link: LinkId) -> Purpose {
    if link.1 == Some(REPLICA_CLIENT) { Purpose::ReplicaReads } else { Purpose::Commands }
}

pub(super) fn name(shard: usize) -> NodeId {
    NodeId::new(&format!("r{shard}")).expect("a valid name")
}

pub(super) fn shard_of(name: &str) -> usize {
    name[1..].parse().expect("a name of the simulator")
}

/// The server of a key among some servers, by rendezvous hashing.
pub(super) fn owner(key: &[u8], shards: impl Iterator<Item = usize>) -> usize {
    let score = |shard: &usize| {
        let mut digest = Digest::default();
        let hashed = hash_tag(key).unwrap_or(key);
        hashed
            .iter()
            .map(|byte| u64::from(*byte))
            .chain([*shard as u64, 0])
            .for_each(|word| digest.mix(word));
        digest.value()
    };
    shards.max_by_key(score).expect("a pool has a server")
}

impl Proxy {
    pub(super) fn route(&self, key: &[u8]) -> Option<usize> {
        let facts = self.facts.as_ref()?;
        let shards = facts.members.iter().map(|member| shard_of(member.id.as_str()));
        Some(match (self.has_moves, &facts.owners) {
            (false, _) => owner(key, shards),
            (true, Some(owners)) => {
                let hasher = KeyHasher::new(&self.scheme.placement());
                let partition = hasher.partition_of(facts.hash(&hasher, database_of(key), key));
                shard_of(facts.members[usize::from(owners[partition.0 as usize])].id.as_str())
            }
            (true, None) => self.scheme.with_rules(&facts.rules).owner(key, shards),
        })
    }

    pub(super) fn sweep_digest(&self) -> Option<String> {
        self.supervisor.as_ref()?.survey()?.sweep_digest
    }

    pub(super) fn link(&self, id: LinkId) -> Option<&Link<Ticket>> {
        self.links.get(&id).map(|(link, _)| link)
    }

    pub(super) fn is_down(&self) -> bool {
        self.supervisor.is_none()
    }

    pub(super) fn is_running(&self) -> bool {
        self.supervisor.is_some() && !self.is_frozen
    }

    /// Remembers the clients' scripts, as after their `SCRIPT LOAD`.
    pub(super) fn learn_scripts(&mut self) {
        for script in [PUSH_SCRIPT, READ_SCRIPT, LYING_SCRIPT].map(str::as_bytes) {
            self.scripts.add(digest_of(script), script);
        }
    }
}

impl World {
    pub(super) fn start_proxies(&mut self) {
        self.proxies.resize_with(TEST_PROXY + 1, Proxy::default);
        (0..TEST_PROXY).for_each(|proxy| self.start_proxy(proxy));
    }

    fn settings(&self, proxy: usize) -> Settings {
        let topology = if proxy == TEST_PROXY { Topology::Plain } else { self.topology };
        let replicas = (0..SERVERS)
            .map(|shard| (name(shard), [2 * shard, 2 * shard + 1].map(|host| address(host).into()).to_vec()));
        Settings {
            pool: "main".to_owned(),
            placement: self.operator.schemes[proxy].placement(),
            keys: self.operator.schemes[proxy].rules(),
            login: None,
            is_cache: false,
            when_down: self.when_down,
            is_cluster: false,
            replicas: replicas.filter(|_| topology == Topology::Replicas).collect(),
            sentinels: SENTINELS
                .filter(|_| topology == Topology::Sentinels)
                .map(|host| address(host).into())
                .collect(),
            sentinel_login: None,
            has_replica_reads: self.has_readers,
            own_zone: self.zone_of_proxy(proxy),
            zones: self.zones_of_hosts(),
            is_read_only: false,
        }
    }

    /// Tells a proxy the rules that the operator has written for it. Another placement needs a restart.
    pub(super) fn configure(&mut self, proxy: usize) {
        let (state, settings) = (&self.proxies[proxy], self.settings(proxy));
        if state.scheme.placement() == settings.placement {
            self.tell(proxy, Input::Configure(settings.into()));
        } else if self.are_proxies_calm() {
            self.crash_proxy(proxy, Duration::from_millis(100));
        }
    }

    pub(super) fn start_proxy(&mut self, proxy: usize) {
        let supervisor = Some(Supervisor::new(self.settings(proxy), self.rng.next_u64()));
        self.proxies[proxy] = Proxy {
            supervisor,
            has_moves: self.moves.is_some(),
            scheme: self.operator.schemes[proxy],
            running_since: self.now,
            ..Proxy::default()
        };
        self.proxies[proxy].learn_scripts();
        self.give_list(proxy);
    }

    /// A hot restart: the process releases its move, and serves its clients while it drains.
    pub(super) fn retire_proxy(&mut self, proxy: usize, drain: Duration) {
        let Some(supervisor) = &mut self.proxies[proxy].supervisor else { return };
        supervisor.retire();
        self.note(format!("p{proxy} is replaced, and drains for {drain:?}"));
        self.after(drain, move |world| match world.are_proxies_calm() {
            true => world.crash_proxy(proxy, Duration::from_millis(100)),
            false => world.retire_proxy(proxy, drain),
        });
    }

    pub(super) fn stop_proxy(&mut self, proxy: usize) {
        self.proxies[proxy] = Proxy::default();
        self.close_all(proxy);
    }

    /// Tells a proxy the list that the operator has written for it.
    pub(super) fn give_list(&mut self, proxy: usize) {
        let backend = |shard: usize| {
            let (address, metadata) =
                (address(if proxy == TEST_PROXY { BACKUP_HOST } else { 2 * shard }), BTreeMap::new());
            Backend {
                id: name(shard),
                address,
                host: None,
                weight: Weight::ONE,
                zone: None,
                drain: false,
                metadata,
                facts: Default::default(),
            }
        };
        let list = self.operator.list(proxy).into_iter().map(backend).collect();
        self.tell(proxy, Input::List(Observation::Backends(list)));
    }

    /// Gives the supervisor an input and a tick, and carries its outputs out.
    pub(super) fn tell(&mut self, proxy: usize, input: Input) {
        let is_frozen = self.proxies[proxy].is_frozen;
        let Some(supervisor) = &mut self.proxies[proxy].supervisor else { return };
        if !matches!(input, Input::Tick) {
            supervisor.handle(self.now, input);
        }
        if !is_frozen {
            supervisor.handle(self.now, Input::Tick);
        }
        while let Some(output) = self.proxies[proxy].supervisor.as_mut().and_then(Supervisor::poll_output) {
            match output {
                Output::Ask(ask) => self.ask(proxy, ask),
                Output::Close(channel) => {
                    self.proxies[proxy].channels.remove(&channel).inspect(|(id, _)| self.close(*id, true));
                }
                Output::CheckKeys(_) => self.tell(proxy, Input::KeysChecked(Ok(None))),
                Output::Preview(preview) => self.tell(proxy, Input::Previewed(preview)),
                Output::Facts(facts) => self.take_facts(proxy, facts.ok()),
                Output::Replicas(replicas) => self.proxies[proxy].replicas = replicas,
                Output::Findings(findings) => {
                    self.log(|| {
                        format!(
                            "p{proxy} finds {:?}",
                            findings.iter().map(|it| &it.fault).collect::<Vec<_>>()
                        )
                    });
                    self.proxies[proxy].findings = findings;
                }
                Output::Committed(number, result) => self.take_commit_result(proxy, number, result),
            }
        }
    }

    pub(super) fn tick_proxy(&mut self, proxy: usize) {
        let Some(supervisor) =
            self.proxies[proxy].supervisor.as_ref().filter(|_| self.proxies[proxy].is_running())
        else {
            return;
        };
        if supervisor.next_tick_at() <= self.now {
            self.tell(proxy, Input::Tick);
        }
        let is_late = |question: &Question| question.deadline <= self.now;
        let channels = self.proxies[proxy].channels.iter();
        let late: Vec<_> =
            channels.filter(|(_, (_, open))| open.as_ref().is_some_and(is_late)).map(|(id, _)| *id).collect();
        late.into_iter().for_each(|channel| self.fail_question(proxy, channel, false));
        self.drive_links(proxy);
    }

    fn ask(&mut self, proxy: usize, ask: Ask) {
        let Address::Resolved(endpoint) = &ask.address else { unreachable!("no host has a name") };
        let (channel, known) =
            (ask.channel, self.proxies[proxy].channels.get(&ask.channel).map(|(id, _)| *id));
        if known.is_none() && ask.needs_same_connection {
            return self.tell(
                proxy,
                Input::Replies(channel, Err(AskFailure::new(None, "its connection has ended"))),
            );
        }
        let connection = known.unwrap_or_else(|| self.connect(proxy, host_at(endpoint.address)));
        self.send_to_host(connection, ask.commands.concat());
        if ask.is_transfer {
            self.aim_at_mover(proxy, &ask);
        }
        let (deadline, is_on_new_connection) =
            (self.now + ASK_TIME_MAX * (1 + 4 * u32::from(ask.is_transfer)), known.is_none());
        let question = Question {
            ask,
            replies: self.proxies[proxy].pushed.remove(&channel).unwrap_or_default(),
            deadline,
            is_on_new_connection,
        };
        self.proxies[proxy].channels.insert(channel, (connection, Some(question)));
    }

    pub(super) fn fail_question(&mut self, proxy: usize, channel: Channel, is_broken: bool) {
        let Some((connection, question)) = self.proxies[proxy].channels.remove(&channel) else { return };
        self.close(connection, true);
        match question {
            Some(it) if is_broken && !it.is_on_new_connection && !it.ask.needs_same_connection => {
                self.ask(proxy, it.ask)
            }
            Some(_) => self.tell(
                proxy,
                Input::Replies(channel, Err(AskFailure::new(BackendFailure::Silent, "it does not respond"))),
            ),
            None => {}
        }
    }

    pub(super) fn arrive_at_proxy(
        &mut self,
        proxy: usize,
        connection: ConnectionId,
        packets: VecDeque<Packet>,
    ) {
        let channel = self.proxies[proxy]
            .channels
            .iter()
            .find(|(_, (id, _))| *id == connection)
            .map(|(channel, _)| *channel);
        let has_connection = |socket: &Socket| matches!(socket, Socket::Open(id) | Socket::Greeting(id, ..) if *id == connection);
        let find_link = |world: &Self| {
            world.proxies[proxy]
                .links
                .iter()
                .find(|(_, (_, socket))| has_connection(socket))
                .map(|(id, _)| *id)
        };
        let link = find_link(self);
        for packet in packets {
            match (channel, link, packet) {
                (Some(channel), _, Packet::Close) => return self.fail_question(proxy, channel, true),
                (Some(channel), _, Packet::Bytes(reply)) => self.take_answer(proxy, channel, reply),
                (_, Some(link), packet) if find_link(self).is_some() => {
                    self.arrive_at_link(proxy, link, packet)
                }
                _ => {}
            }
        }
        link.into_iter().for_each(|link| self.drive_link(proxy, link));
    }

    fn take_answer(&mut self, proxy: usize, channel: Channel, reply: Vec<u8>) {
        let Proxy { channels, pushed, .. } = &mut self.proxies[proxy];
        let Some((_, open)) = channels.get_mut(&channel) else { return };
        open.as_mut()
            .map_or_else(|| pushed.entry(channel).or_default(), |question| &mut question.replies)
            .push(reply);
        let is_reply = |frame: &&Vec<u8>| !frame.starts_with(b">");
        if let Some(Question { ask: Ask { address: Address::Resolved(endpoint), .. }, replies, .. }) = open
            .take_if(|question| {
                question.replies.iter().filter(is_reply).count() == question.ask.commands.len()
            })
        {
            self.tell(proxy, Input::Replies(channel, Ok(Exchange { endpoint, replies })));
        }
    }

    fn take_facts(&mut self, proxy: usize, facts: Option<Arc<Facts>>) {
        let stamp = |facts: &Option<Arc<Facts>>| facts.as_ref().and_then(|facts| facts.stamp);
        let before = std::mem::replace(&mut self.proxies[proxy].facts, facts.clone());
        self.log(|| {
            let servers = facts.iter().flat_map(|facts| &facts.servers);
            let states: Vec<_> = servers
                .map(|(id, it)| format!("{id} {} {:?} {:?}", it.address, it.verdict, it.held_since))
                .collect();
            format!("p{proxy} routes by {:?}: {states:?}", stamp(&facts).map(|stamp| stamp.version))
        });
        if stamp(&before) != stamp(&facts) {
            let known = std::mem::take(&mut self.proxies[proxy].member_since);
            let members = facts.iter().flat_map(|facts| &facts.members).map(|it| shard_of(it.id.as_str()));
            self.proxies[proxy].member_since =
                members.map(|shard| (shard, known.get(&shard).copied().unwrap_or(self.now))).collect();
            let has_same_keys = |shard: usize| {
                let [stamp, former] =
                    [&facts, &before].map(|facts| facts.as_ref()?.servers.get(&name(shard))?.stamp);
                stamp.is_some() && stamp == former
            };
            let ids: Vec<LinkId> =
                self.proxies[proxy].links.keys().copied().filter(|id| !has_same_keys(id.0)).collect();
            let is_move = link::keeps_keys_visible([facts.as_deref(), before.as_deref()]);
            self.note_moved_watch(proxy);
            let watched_shard =
                WATCHED_KEYS.get(proxy).and_then(|key| self.proxies[proxy].route(key.as_bytes()));
            let table = facts.as_ref().map(|facts| &facts.commands.table);
            let take = |id: LinkId| {
                // Only the links of transactions ask for the server of a key.
                let is_at_server = |_: &[u8]| watched_shard == Some(id.0);
                (
                    id,
                    self.decide(proxy, id, |link, conditions, _| {
                        link.take_for_routing(conditions, table, is_at_server)
                    }),
                )
            };
            let taken: Vec<_> = ids.into_iter().map(take).collect();
            for (former, (ticket, sending, command)) in
                taken.into_iter().flat_map(|(id, all)| all.into_iter().flatten().map(move |it| (id, it)))
            {
                let server_of = |key: &[u8]| self.proxies[proxy].route(key).unwrap_or(0);
                match facts.as_ref().and_then(|facts| {
                    let former = (is_move && facts.servers.contains_key(&name(former.0))).then_some(former.0);
                    link::route_waiter_again((&command, sending), (&facts.commands.table, former), server_of)
                }) {
                    // A read between `WATCH` and `EXEC` follows its key on the shared link.
                    Some(shard)
                        if shard != former.0
                            && former.1 == Some(WATCHING_CLIENT)
                            && sending.watch == WatchStep::None =>
                    {
                        self.queue(proxy, (shard, None), &command, sending, ticket);
                    }
                    Some(shard) => self.queue(proxy, (shard, former.1), &command, sending, ticket),
                    None if sending.effect == Effect::Wait => {
                        self.deliver(&ticket, Delivery::Reply(write::integer(0)))
                    }
                    None => self.deliver(
                        &ticket,
                        Delivery::Failed(Failure::NotSent(Reason::Superseded, String::new())),
                    ),
                }
            }
        }
        self.drive_links(proxy);
    }

    /// Queues a command. [`Self::drive_links`] sends it.
    pub(super) fn queue(
        &mut self,
        proxy: usize,
        id: LinkId,
        command: &[u8],
        sending: Sending,
        ticket: Ticket,
    ) {
        let Proxy { links, scripts, transaction, .. } = &mut self.proxies[proxy];
        let (link, _) =
            links.entry(id).or_insert_with(|| (Link::new(purpose_of(id)), Socket::Closed(Duration::ZERO)));
        if sending.watch == WatchStep::Begins {
            transaction.shard = id.0;
            transaction.has_moved = false;
            return link.push_watch(command, self.now, ticket);
        }
        link.load_scripts(command, scripts);
        link.push(command, sending, Some(ticket));
    }

    /// Ends a transaction. Only a link whose server has executed it serves the next one.
    pub(super) fn end_watch(&mut self, proxy: usize, id: LinkId, is_executed: bool) {
        match self.proxies[proxy].links.get_mut(&id) {
            Some((link, _)) if is_executed => link.end_watch(),
            _ => self.remove_link(proxy, id),
        }
    }

    /// No server goes on waiting for a client that has left.
    pub(super) fn end_blocked_links(&mut self, proxy: usize, client: usize) {
        for shard in 0..SERVERS {
            let is_blocked = |link: &Link<Ticket>| link.waiters().any(|waiter| waiter.sending.is_blocking);
            if self.proxies[proxy].links.get(&(shard, Some(client))).is_some_and(|(link, _)| is_blocked(link))
            {
                self.remove_link(proxy, (shard, Some(client)));
            }
        }
    }

    fn remove_link(&mut self, proxy: usize, link: LinkId) {
        if let Some((_, Socket::Open(id) | Socket::Greeting(id, ..))) =
            self.proxies[proxy].links.remove(&link)
        {
            self.close(id, true);
        }
    }

    fn unblock(&mut self, proxy: usize, host: usize, client: i64) {
        let connection = self.connect(proxy, host);
        self.send_to_host(connection, write::command(["CLIENT", "UNBLOCK", &client.to_string(), "ERROR"]));
        self.close(connection, false);
    }

    pub(super) fn drive_links(&mut self, proxy: usize) {
        for id in self.proxies[proxy].links.keys().copied().collect::<Vec<_>>() {
            self.drive_link(proxy, id);
        }
    }

    /// Lets a link decide, and carries its outputs out. `None` if the link does not exist.
    fn decide<T>(
        &mut self,
        proxy: usize,
        id: LinkId,
        decide: impl FnOnce(&mut Link<Ticket>, &Conditions<'_>, (&Scripts, &AbandonedConnections)) -> T,
    ) -> Option<T> {
        let replica = (id.1 == Some(REPLICA_CLIENT)).then(|| self.proxies[proxy].replica_facts(id.0));
        let Proxy { links, facts, scripts, abandoned, .. } = &mut self.proxies[proxy];
        let (link, socket) = links.get_mut(&id)?;
        let mut servers = facts.iter().flat_map(|facts| &facts.servers);
        let server = servers.find(|(name, _)| shard_of(name.as_str()) == id.0).map(|(_, it)| it);
        let server = replica.as_ref().map_or(server, Option::as_ref);
        let conditions = Conditions {
            now: self.now,
            server,
            stamp: server.map_or(facts.as_ref().and_then(|facts| facts.stamp), |server| server.stamp),
            is_any_server_usable: true,
            is_cluster: false,
            hold_time: HOLD_TIME,
            when_down: self.when_down,
            // Caches must not depend on this setting.
            reply_time_max: REPLY_TIME_MAX * if id.1 == Some(CACHING_CLIENT) { 10 } else { 1 },
        };
        let host = server.map(|server| host_at(server.address));
        let result = decide(link, &conditions, (scripts, abandoned));
        let outputs: Vec<_> = std::iter::from_fn(|| link.poll_output()).collect();
        if let Socket::Open(connection) = *socket
            && link.connection().is_none()
        {
            *socket = Socket::Closed(Duration::ZERO);
            let is_reset = link.needs_reset();
            self.close(connection, is_reset);
        }
        for output in outputs {
            match output {
                link::Output::Abandon(address, kill) => self.proxies[proxy].abandoned.add(address, kill),
                link::Output::Reply(ticket, reply) => self.deliver(&ticket, Delivery::Reply(reply)),
                link::Output::Fail(ticket, failure) => {
                    self.audit_failure_without_miss(&ticket);
                    self.deliver(&ticket, Delivery::Failed(failure));
                }
                link::Output::InvalidateAll => self.proxies[proxy].readers.caches.invalidate_all(),
                link::Output::FallBack(..) => self.count("read left to the primary"),
                link::Output::Nil(ticket) => self.give_nil(&ticket),
                link::Output::Miss(ticket, _) => self.give_miss(&ticket),
                link::Output::Unblock(client) => {
                    host.into_iter().for_each(|host| self.unblock(proxy, host, client))
                }
                link::Output::LoseState => self.remove_link(proxy, id),
                link::Output::Suspect(_) | link::Output::Skip => {}
            }
        }
        Some(result)
    }

    fn drive_link(&mut self, proxy: usize, id: LinkId) {
        self.decide(proxy, id, |link, conditions, _| link.follow(conditions));
        match self.proxies[proxy].links.get(&id).map(|(_, socket)| socket) {
            Some(Socket::Closed(retry_at)) if *retry_at <= self.now => self.greet(proxy, id),
            Some(Socket::Greeting(.., deadline)) if *deadline <= self.now => self.end_greeting(proxy, id),
            Some(&Socket::Open(connection)) if !self.is_socket_full(connection) => {
                let written = self.decide(proxy, id, |link, _, (_, abandoned)| {
                    link.kill_abandoned(abandoned);
                    let bytes = link.unwritten().to_vec();
                    link.mark_written(bytes.len());
                    bytes
                });
                if let Some(bytes) = written.filter(|bytes| !bytes.is_empty()) {
                    self.audit_sending(&bytes);
                    self.send_to_host(connection, bytes);
                }
            }
            _ => {}
        }
    }

    fn greet(&mut self, proxy: usize, id: LinkId) {
        let database = u8::from(self.moves.is_some() && id.1.is_some_and(uses_other_database));
        let greeting = self.decide(proxy, id, |link, conditions, (_, abandoned)| {
            let server = conditions.server.filter(|_| link.may_connect(conditions))?;
            let kind = (
                purpose_of(id),
                Dialect { database, version: Version::Resp2, is_tracking: id.1 == Some(CACHING_CLIENT) },
            );
            let mut greeting = Greeting::new((&name(id.0), server), conditions, kind, None, abandoned);
            link.add_questions(&mut greeting);
            Some((server.address, greeting))
        });
        let Some((address, greeting)) = greeting.flatten() else { return };
        let connection = self.connect(proxy, host_at(address));
        self.send_to_host(connection, greeting.commands.concat());
        let socket = Socket::Greeting(connection, Box::new(greeting), Vec::new(), self.now + ASK_TIME_MAX);
        self.proxies[proxy].links.entry(id).and_modify(|(_, own)| *own = socket);
    }

    fn end_greeting(&mut self, proxy: usize, id: LinkId) {
        let Proxy { links, abandoned, .. } = &mut self.proxies[proxy];
        let Some((link, socket)) = links.get_mut(&id) else { return };
        let closed = Socket::Closed(self.now + super::world::TICK);
        let Socket::Greeting(connection, greeting, replies, _) = std::mem::replace(socket, closed) else {
            return;
        };
        link.take_answers(&greeting, &replies);
        match greeting.check(&replies, abandoned) {
            Ok(greeted) => {
                *socket = Socket::Open(connection);
                self.decide(proxy, id, |link, conditions, (scripts, _)| {
                    link.open(greeted, conditions, scripts)
                });
            }
            Err(problem) => {
                self.close(connection, true);
                self.decide(proxy, id, |link, conditions, _| {
                    link.refuse(Reason::NoLiveOwner, &problem, conditions)
                });
                self.tell(proxy, Input::Doubt);
            }
        }
    }

    fn arrive_at_link(&mut self, proxy: usize, id: LinkId, packet: Packet) {
        let Some((_, socket)) = self.proxies[proxy].links.get_mut(&id) else { return };
        match (socket, packet) {
            (Socket::Greeting(_, greeting, replies, _), Packet::Bytes(reply)) => {
                replies.push(reply);
                if replies.len() == greeting.commands.len() {
                    self.end_greeting(proxy, id);
                }
            }
            (Socket::Greeting(..), Packet::Close) => self.end_greeting(proxy, id),
            (_, Packet::Close) => _ = self.decide(proxy, id, |link, _, _| link.end(Reason::UpstreamReset)),
            (_, Packet::Bytes(reply)) => self.take_reply(proxy, id, reply),
        }
    }

    fn take_reply(&mut self, proxy: usize, id: LinkId, reply: Vec<u8>) {
        if reply.starts_with(b">") {
            return self.proxies[proxy].readers.caches.take_push(Reply(&reply));
        }
        let Some((link, _)) = self.proxies[proxy].links.get_mut(&id) else { return };
        link.mark_read();
        if link.checks_replies() {
            self.decide(proxy, id, |link, conditions, _| link.follow(conditions));
        }
        let Some((link, Socket::Open(_))) = self.proxies[proxy].links.get_mut(&id) else { return };
        let mut answered = None;
        if scalar_length(&reply).is_some() {
            link.answer_while(|ticket| {
                let is_first = answered.is_none();
                answered.get_or_insert_with(|| ticket.clone());
                is_first
            });
        }
        let answer = || link.answer(Reply(&reply)).expect("the model answers each command once");
        if let Some(ticket) = answered.or_else(answer) {
            self.deliver(&ticket, Delivery::Reply(reply));
        }
    }
}
