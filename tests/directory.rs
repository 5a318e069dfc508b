//! A table whose rows are the answers of a directory.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::support::plain::{Gate, Proxy, Server, ok, with_file};
use crate::support::{Client, addr_of, eventually, run, run_ok};

/// While this user exists, the directory responds with 404 to everything.
const BROKEN: &str = "broken";

/// Two groups of servers, a directory, and a proxy.
struct Photos {
    /// The group of each user, for the directory and for the servers.
    users: Arc<Mutex<BTreeMap<String, &'static str>>>,
    /// The number of questions for each path.
    questions: Arc<Mutex<BTreeMap<String, usize>>>,
    /// Questions for users that begin with `slow` wait here.
    gate: Gate,
    directory: Option<Server>,
    groups: [Option<Server>; 2],
    proxy: Proxy,
    client: Client,
    dir: tempfile::TempDir,
}

impl Photos {
    fn start(settings: &str) -> Self {
        let users = Arc::new(Mutex::new(BTreeMap::<String, &str>::new()));
        let (questions, gate) = (Arc::<Mutex<BTreeMap<String, usize>>>::default(), Gate::default());
        let local = SocketAddr::from(([127, 0, 0, 1], 0));
        let user_of = |request: &str| request.split([' ', '/']).nth(3).unwrap().to_owned();
        let without_body = |status: &str| format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
        let groups = ["east", "west"].map(|name| {
            let users = Arc::clone(&users);
            let respond = move |request: &str| match users.lock().unwrap().get(&user_of(request)) {
                Some(group) if *group == name => {
                    ok(&format!("{name}{}", request.split("\r\n\r\n").nth(1).unwrap()), "")
                }
                _ => without_body("421 Misdirected Request"),
            };
            Server::answering(name, local, Arc::new(respond))
        });
        let (known, counts, slow) = (Arc::clone(&users), Arc::clone(&questions), gate.clone());
        let respond = move |request: &str| {
            let user = user_of(request);
            *counts.lock().unwrap().entry(user.clone()).or_default() += 1;
            if user.starts_with("private") && !request.contains("authorization: Bearer s3cret\r\n") {
                return without_body("401 Unauthorized");
            }
            if user.starts_with("late") {
                ringway_testkit::wait::wait_for(Duration::from_millis(500));
            }
            if user.starts_with("slow") {
                slow.wait();
            }
            let known = known.lock().unwrap();
            let is_denied = known.contains_key(BROKEN) || known.contains_key(&format!("deleted-{user}"));
            let group = known.get(&user).filter(|_| !is_denied);
            group.map_or_else(|| without_body("404 Not Found"), |group| ok(group, ""))
        };
        let directory = Server::answering("directory", local, Arc::new(respond));
        let dir = tempfile::tempdir().unwrap();
        let text = format!(
            "pools: {{ east: ['{}'], west: ['{}'] }}\nupstream: {{ total_timeout: 2m, head_timeout: 2m, connect_timeout: 1m, \
             connections_per_node_max: 512 }}\n\
             tables: {{ users: {{ ask: 'http://{}/where/{{key}}', {settings} }} }}\n\
             routes: [{{ match: {{ path: '/u/{{user}}/**' }}, key: {{ path: user }}, table: users }}]\n",
            groups[0].address, groups[1].address, directory.address
        );
        let (proxy, client) = (with_file(dir.path(), &text), Client::new());
        Self {
            users,
            questions,
            gate,
            directory: Some(directory),
            groups: groups.map(Some),
            proxy,
            client,
            dir,
        }
    }

    fn place(&self, user: &str, group: &'static str) {
        self.users.lock().unwrap().insert(user.to_owned(), group);
    }

    fn questions(&self, user: &str) -> usize {
        self.questions.lock().unwrap().get(user).copied().unwrap_or(0)
    }

    /// The group that answers, followed by the body that it got, or the status of the refusal.
    fn send(&self, user: &str, body: &str) -> String {
        let method = if body.is_empty() { "GET" } else { "POST" };
        let answer =
            self.client.send(method, &format!("{}/u/{user}/a", self.proxy.url), &[], body.as_bytes());
        match answer.status {
            200 => answer.text(),
            421 => "421".to_owned(),
            status => format!("{status} {}", answer.reason()),
        }
    }

    fn reload(&self, from: &str, to: &str) {
        let file = self.dir.path().join("proxy.yaml");
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(from, to)).unwrap();
        run_ok(&["reload", "--admin", &self.proxy.admin]);
    }

    fn status(&self) -> String {
        String::from_utf8_lossy(&run(&["status", "--admin", &self.proxy.admin]).stdout).into_owned()
    }

    fn wait_for_answer(&self, user: &str, expected: &str) {
        eventually(expected, || (self.send(user, "") == expected).then_some(()));
    }
}

#[test]
fn simultaneous_requests_for_a_new_key_cause_one_question_to_the_directory() {
    const REQUESTS: usize = 1_000;
    let photos = Photos::start("timeout: 1m");
    photos.place("slow-ada", "west");
    let send = |_| {
        let mut stream = TcpStream::connect(addr_of(&photos.proxy.url)).unwrap();
        stream.write_all(b"GET /u/slow-ada/a HTTP/1.1\r\nhost: a\r\n\r\n").unwrap();
        stream
    };
    // The usual limit of 1,024 open files is too low for this test.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let streams: Vec<_> = (0..REQUESTS).map(send).collect();
    eventually("all requests wait", || {
        let metrics = photos.client.get(&format!("{}/metrics", photos.proxy.admin)).text();
        metrics.contains(&format!("ringway_held_requests {REQUESTS}\n")).then_some(())
    });
    photos.gate.open();
    for stream in streams {
        assert_eq!(BufReader::new(stream).lines().next().unwrap().unwrap(), "HTTP/1.1 200 OK");
    }
    assert_eq!((photos.send("slow-ada", ""), photos.questions("slow-ada")), ("west".to_owned(), 1));

    photos.place("bob", "east");
    let body = "x".repeat(300_000);
    assert!(photos.send("bob", &body) == format!("east{body}"), "the body of a first request arrives whole");
    photos.place("cy", "east");
    let explained = run_ok(&["explain", "cy", "--admin", &photos.proxy.admin]);
    assert!(explained.contains("pool       east"), "{explained}");
}

#[test]
fn known_keys_are_served_while_the_directory_hangs_or_is_down() {
    let mut photos = Photos::start("fresh: 50ms, timeout: 3s");
    photos.place("ada", "west");
    photos.wait_for_answer("ada", "west");
    eventually("a stale answer is renewed", || {
        assert_eq!(photos.send("ada", ""), "west");
        (photos.questions("ada") > 2).then_some(())
    });
    assert_eq!(photos.send("slow-bob", ""), "503 directory_failed");
    photos.directory = None;
    assert_eq!(photos.send("cy", ""), "503 directory_failed");
    eventually("the status names the directory", || {
        assert_eq!(photos.send("ada", ""), "west");
        let status = run(&["status", "--admin", &photos.proxy.admin]).stdout;
        String::from_utf8_lossy(&status).contains("repair the directory").then_some(())
    });
    photos.gate.open();
}

#[test]
fn directory_that_forgets_its_keys_is_a_problem_with_an_event() {
    let photos = Photos::start("timeout: 1m, fresh: 1s");
    photos.place("ann", "east");
    assert_eq!(photos.send("ann", ""), "east");
    photos.users.lock().unwrap().clear();
    photos.wait_for_answer("ann", "404 unlisted_key");
    let printed =
        |command| String::from_utf8(run(&[command, "--admin", &photos.proxy.admin]).stdout).unwrap();
    eventually("the problem", || {
        (0..50).for_each(|_| drop(photos.send("ann", "")));
        printed("status")
            .lines()
            .any(|line| line.contains("NOT OK") && line.contains("removed_row"))
            .then_some(())
    });
    eventually("the event", || printed("events").contains("the directory now returns 404: 1;").then_some(()));
    eventually("the log line", || photos.proxy.process.log().contains("restore them").then_some(()));
    assert!(
        printed("status").contains("`ann`") && !photos.proxy.process.log().contains("`ann`"),
        "keys are private"
    );
}

#[test]
fn repair_of_the_directory_is_noticed_without_a_request() {
    let photos = Photos::start("timeout: 1m");
    let wait_for_metric = |value: u8| {
        let line = format!("ringway_table_readable{{table=\"users\"}} {value}");
        eventually(&line, || {
            photos.client.get(&format!("{}/metrics", photos.proxy.admin)).text().contains(&line).then_some(())
        });
    };
    photos.place("ann", "nowhere");
    assert!(photos.send("ann", "").starts_with("503"));
    wait_for_metric(0);
    photos.place("ann", "east");
    wait_for_metric(1);
}

#[test]
fn unknown_key_is_refused_until_the_directory_knows_it() {
    let photos = Photos::start("timeout: 1m");
    assert_eq!(photos.send("new", ""), "404 unlisted_key");
    photos.place("new", "east");
    photos.wait_for_answer("new", "east");

    assert_eq!(photos.send("a%2F..%3F%20%0D%0A", ""), "404 unlisted_key");
    // The proxy asks again after the directory has confirmed a known key.
    assert_eq!(photos.questions("a%2F..%3F%20%0D%0A"), 2, "a key stays one segment of the path");
    photos.place("lost", "south");
    assert_eq!(photos.send("lost", ""), "503 directory_failed");
    eventually("the log", || {
        photos
            .proxy
            .process
            .log()
            .contains("responds with `south`, which is no pool of this proxy")
            .then_some(())
    });
}

#[test]
fn request_is_repeated_once_in_the_new_pool_after_a_421() {
    let photos = Photos::start("timeout: 1m");
    photos.place("ada", "west");
    assert_eq!(photos.send("ada", ""), "west");
    photos.place("ada", "east");
    assert_eq!(photos.send("ada", "photo"), "eastphoto");
    assert_eq!((photos.send("ada", ""), photos.questions("ada")), ("east".to_owned(), 2));

    // A long body is not kept, but the next request goes to the new pool.
    photos.place("ada", "west");
    assert_eq!(photos.send("ada", &"x".repeat(100_000)), "421");
    assert_eq!((photos.send("ada", ""), photos.questions("ada")), ("west".to_owned(), 3));
}

#[test]
fn response_that_comes_after_the_timeout_serves_the_next_request() {
    let photos = Photos::start("timeout: 100ms");
    photos.place("late-ada", "west");
    photos.wait_for_answer("late-ada", "west");
}

#[test]
fn key_of_a_dead_or_removed_pool_is_looked_up_again() {
    let mut photos = Photos::start("timeout: 1m");
    for user in ["ada", "bob"] {
        photos.place(user, "west");
        assert_eq!(photos.send(user, ""), "west");
        photos.place(user, "east");
    }
    let west = photos.groups[1].take().unwrap().address;
    eventually("a write in the new pool", || (photos.send("ada", "photo") == "eastphoto").then_some(()));
    photos.reload(&format!(", west: ['{west}']"), "");
    photos.wait_for_answer("bob", "east");
}

#[test]
fn reload_keeps_the_responses_and_can_add_a_token() {
    let mut photos = Photos::start("timeout: 1m, keep: 1h");
    photos.place("private-ada", "west");
    assert_eq!(photos.send("private-ada", ""), "503 directory_failed");
    eventually("the remedy", || photos.status().contains("write a valid `token`").then_some(()));
    photos.reload("keep: 1h", "keep: 1h, token: s3cret");
    photos.wait_for_answer("private-ada", "west");
    photos.directory = None;
    photos.reload("keep: 1h", "keep: 24h");
    assert_eq!(photos.send("private-ada", ""), "west");
}

#[test]
fn directory_that_denies_all_keys_erases_none_but_a_single_key_is_removed() {
    let photos = Photos::start("timeout: 1m, fresh: 50ms, unlisted: east");
    for user in ["ada", "bob", "cy", "di"] {
        photos.place(user, "west");
        assert_eq!(photos.send(user, ""), "west");
    }
    photos.users.lock().unwrap().insert(BROKEN.to_owned(), "");
    eventually("the problem", || {
        assert_eq!([photos.send("ada", ""), photos.send("bob", "")], ["west", "west"]);
        photos.status().contains("responds with 404 for all keys").then_some(())
    });
    photos.place("not-cached", "west");
    assert_eq!(photos.send("not-cached", ""), "503 directory_failed");
    photos.place("deleted-ada", "");
    photos.users.lock().unwrap().remove(BROKEN);
    // The pool for unlisted keys does not have this one.
    photos.wait_for_answer("ada", "421");
    assert_eq!(photos.send("bob", ""), "west");
}

#[test]
fn one_cached_key_is_enough_to_distrust_a_directory_that_denies_all_keys() {
    let photos = Photos::start("timeout: 1m, unlisted: east");
    photos.place("ada", "west");
    photos.place("not-cached", "west");
    assert_eq!(photos.send("ada", ""), "west");
    photos.place(BROKEN, "");
    assert_eq!(photos.send("not-cached", "photo"), "503 directory_failed");
}
