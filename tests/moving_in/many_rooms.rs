//! benches/recipes.md: rooms under a rolling restart, a join and a drain. The servers record for how long a room
//! is at two of them. `RINGWAY_SLOW_START=20s` gives the pool a slow start.

#![expect(clippy::print_stdout, reason = "the long run reports its figures")]

use std::fs;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringway_base::Rng;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::Site;
use crate::support::{addr_of, eventually, free_port, now, run_ok};

/// Number of rooms, unless `RINGWAY_ROOMS` has another.
const ROOMS: usize = 60;
const SERVERS: usize = 4;
/// Each room has two members that stay, and one that connects anew after at most this time.
const VISIT_MAX: Duration = Duration::from_secs(6);
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone, Default)]
struct Room {
    /// The connections at each server.
    members: [u32; SERVERS],
    split_since: Option<Instant>,
    longest_split: Duration,
}

type Rooms = Arc<Mutex<Vec<Room>>>;

/// A connection that counts in a room at a server.
struct Seat(Rooms, usize, usize);

impl Seat {
    fn count(&self, change: i32) {
        let room = &mut self.0.lock().unwrap()[self.1];
        room.members[self.2] = room.members[self.2].checked_add_signed(change).unwrap();
        let since = room.split_since.take();
        room.longest_split = room.longest_split.max(since.map(|since| since.elapsed()).unwrap_or_default());
        if room.members.iter().filter(|count| **count > 0).count() > 1 {
            room.split_since = since.or_else(|| Some(now()));
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.count(-1);
    }
}

/// Its connections end with it.
async fn serve(rooms: Rooms, server: usize, address: SocketAddr) {
    let (listener, mut connections) = (TcpListener::bind(address).await.unwrap(), JoinSet::new());
    while let Ok((stream, _)) = listener.accept().await {
        let rooms = Arc::clone(&rooms);
        while connections.try_join_next().is_some() {}
        connections.spawn(async move {
            let (mut stream, mut head) = (BufReader::new(stream), String::new());
            while !head.ends_with("\r\n\r\n") {
                stream.read_line(&mut head).await.ok().filter(|count| *count > 0)?;
            }
            let seat = Seat(rooms, head.split('/').nth(1)?.parse().ok()?, server);
            seat.count(1);
            let response =
                b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n";
            stream.write_all(response).await.ok()?;
            stream.read_u8().await.ok()
        });
    }
}

/// Connects again whenever its connection has ended, or its `visits` say so.
async fn be_member(proxy: SocketAddr, room: usize, mut visits: Option<Rng>) {
    let request =
        format!("GET /{room}/ws HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n");
    loop {
        let stay = async {
            let mut stream = TcpStream::connect(proxy).await?;
            stream.write_all(request.as_bytes()).await?;
            let mut status = [0; 12];
            stream.read_exact(&mut status).await?;
            if status.ends_with(b"101") { stream.read_to_end(&mut Vec::new()).await } else { Ok(0) }
        };
        _ = timeout(visits.as_mut().map_or(Duration::MAX, |it| VISIT_MAX.mul_f64(it.fraction())), stay).await;
        sleep(RECONNECT_PAUSE).await;
    }
}

struct Choir {
    runtime: Runtime,
    rooms: Rooms,
    addresses: [SocketAddr; SERVERS],
    sites: Vec<Site>,
}

impl Choir {
    fn start_server(&self, server: usize) -> JoinHandle<()> {
        self.runtime.spawn(serve(Arc::clone(&self.rooms), server, self.addresses[server]))
    }

    fn file(&self, listed: usize, drained: Option<usize>) -> String {
        let line = |at| {
            format!("    r{at}: {{ address: '{}', drain: {} }}\n", self.addresses[at], drained == Some(at))
        };
        let list: String = (0..listed).map(line).collect();
        let slow_start = std::env::var("RINGWAY_SLOW_START").unwrap_or_else(|_| "0s".to_owned());
        format!(
            "routes: [{{ match: {{ path: '/{{room}}/**' }}, key: {{ path: room }} }}]\nbackends:\n  failover: true\n  slow_start: {slow_start}\n  list:\n{list}"
        )
    }

    /// Reloads one proxy after the other.
    fn change_list(&self, file: &str) {
        for site in &self.sites {
            let path = site.dir.path().join("proxy.yaml");
            let former = fs::read_to_string(&path).unwrap();
            fs::write(path, format!("{file}{}", &former[former.find("listen:").unwrap()..])).unwrap();
            run_ok(&["reload", "--admin", &site.proxy.admin]);
        }
    }

    /// Waits until every room has its members at one server, and these servers are as wanted. Returns the servers.
    fn settle(&self, what: &str, are_wanted: impl Fn(&[usize]) -> bool) -> Vec<usize> {
        let server_of = |room: &Room| {
            room.members.iter().position(|count| *count >= 2).filter(|_| room.split_since.is_none())
        };
        let servers = || self.rooms.lock().unwrap().iter().map(server_of).collect::<Option<Vec<_>>>();
        eventually(what, || servers().filter(|servers| are_wanted(servers))).0
    }

    fn report(&self, event: &str) {
        let mut rooms = self.rooms.lock().unwrap();
        let longest = rooms.iter_mut().map(|room| std::mem::take(&mut room.longest_split)).max().unwrap();
        let (count, proxies) = (rooms.len(), self.sites.len());
        println!(
            "rooms: {count}, proxies: {proxies}, {event}: a room was at two servers for at most {longest:.2?}"
        );
    }
}

fn disturb_rooms(proxies: usize) {
    let count = std::env::var("RINGWAY_ROOMS").map_or(ROOMS, |text| text.parse().unwrap());
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let mut choir = Choir {
        runtime: Runtime::new().unwrap(),
        rooms: Arc::new(Mutex::new(vec![Room::default(); count])),
        addresses: [(); SERVERS].map(|()| ([127, 0, 0, 1], free_port()).into()),
        sites: Vec::new(),
    };
    let mut servers: Vec<_> = (0..SERVERS).map(|server| choir.start_server(server)).collect();
    choir.sites = (0..proxies).map(|_| Site::start(&choir.file(SERVERS - 1, None))).collect();
    for (room, member) in (0..count).flat_map(|room| (0..3).map(move |member| (room, member))) {
        let proxy = addr_of(&choir.sites[(room + member) % proxies].proxy.url);
        choir.runtime.spawn(be_member(proxy, room, (member == 2).then(|| Rng::new(room as u64))));
    }
    let owners = choir.settle("all rooms are open", |_| true);

    // The short run restarts one server.
    for server in 0..if count == ROOMS { 1 } else { SERVERS - 1 } {
        servers[server].abort();
        choir.settle("the rooms of a stopped server move", |servers| !servers.contains(&server));
        servers[server] = choir.start_server(server);
        choir.settle("the rooms return", |servers| servers == owners);
    }
    choir.report("rolling restart");

    let joined = choir.file(SERVERS, None);
    let fresh = Site::start(&joined);
    let explain =
        |room: usize| fresh.client.get(&format!("{}/v1/explain?key={room}", fresh.proxy.admin)).json();
    let new_owners: Vec<usize> = (0..count)
        .map(|room| explain(room)["owners"][0]["id"].as_str().unwrap()[1..].parse().unwrap())
        .collect();
    assert!(new_owners.contains(&(SERVERS - 1)));
    choir.change_list(&joined);
    choir.settle("the new server gets its rooms", |servers| servers == new_owners);
    choir.report("join");

    choir.change_list(&choir.file(SERVERS, Some(0)));
    choir.settle("the drained server has no room", |servers| !servers.contains(&0));
    choir.report("drain");
}

#[test]
fn no_room_stays_split_behind_one_proxy() {
    disturb_rooms(1);
}

#[test]
fn no_room_stays_split_behind_two_proxies() {
    disturb_rooms(2);
}
