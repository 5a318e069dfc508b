//! A client that writes, deletes and reads keys of its own, and knows which values each one may have.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::client::RedisClient;
use crate::support::{now, pause};

const KEYS: u64 = 97;

pub(crate) struct Auditor {
    /// The address of the proxy. `None` ends the load.
    address: Arc<Mutex<Option<SocketAddr>>>,
    thread: JoinHandle<Audit>,
}

#[derive(Debug, Default)]
pub(crate) struct Audit {
    pub(crate) acknowledged: u64,
    pub(crate) errors: Vec<String>,
    pub(crate) longest_wait: Duration,
    /// The reads that have found a lost write, or a deleted key.
    violations: Vec<String>,
    possible: BTreeMap<String, BTreeSet<String>>,
}

impl Auditor {
    pub(crate) fn start(prefix: &'static str, address: SocketAddr) -> Self {
        let address = Arc::new(Mutex::new(Some(address)));
        let own = Arc::clone(&address);
        let thread = std::thread::spawn(move || {
            let (mut audit, mut client, mut number) = (Audit::default(), None, 0);
            while let Some(address) = { *own.lock().unwrap() } {
                client = client.or_else(|| TcpStream::connect(address).ok().map(RedisClient::over));
                number += 1;
                match &mut client {
                    Some(open) => {
                        client = audit.step(open, &format!("{prefix}{}", number % KEYS), number).and(client)
                    }
                    None => pause(),
                }
            }
            audit
        });
        Self { address, thread }
    }

    /// Uses another proxy from the next connection on.
    pub(crate) fn follow(&self, address: SocketAddr) {
        *self.address.lock().unwrap() = Some(address);
    }

    /// Ends the load, reads all keys once more, and asserts that no value was wrong.
    pub(crate) fn finish(self, client: &mut RedisClient) -> Audit {
        *self.address.lock().unwrap() = None;
        let mut audit = self.thread.join().unwrap();
        for key in audit.possible.keys().cloned().collect::<Vec<_>>() {
            audit.check(&key, &client.call(&format!("GET {key}")));
        }
        assert_eq!(audit.violations, [""; 0]);
        assert!(audit.acknowledged > KEYS, "the load has hardly run: {:?}", audit.errors);
        audit
    }
}

impl Audit {
    /// Reads a key, and then changes it. `None` if the connection has ended.
    fn step(&mut self, client: &mut RedisClient, key: &str, number: u64) -> Option<()> {
        let (command, value) = match number % 5 {
            0 => (format!("DEL {key}"), "nil".to_owned()),
            _ => (format!("SET {key} {number}"), number.to_string()),
        };
        self.possible.entry(key.to_owned()).or_insert_with(|| ["nil".to_owned()].into());
        if let Some(found) = self.call(client, &format!("GET {key}"))? {
            self.check(key, &found);
        }
        self.possible.get_mut(key)?.insert(value.clone());
        if self.call(client, &command)?.is_some() {
            self.acknowledged += 1;
            self.possible.insert(key.to_owned(), [value].into());
        }
        Some(())
    }

    /// The inner `None` stands for an error reply.
    fn call(&mut self, client: &mut RedisClient, command: &str) -> Option<Option<String>> {
        let began = now();
        let is_sent = client.socket.write_all(format!("{command}\r\n").as_bytes()).is_ok();
        let reply = if is_sent { client.read() } else { "closed".to_owned() };
        self.longest_wait = self.longest_wait.max(began.elapsed());
        if reply != "closed" && !reply.starts_with('-') {
            return Some(Some(reply));
        }
        self.errors.push(format!("{command}: {reply}"));
        pause();
        (reply != "closed").then_some(None)
    }

    fn check(&mut self, key: &str, found: &str) {
        if !self.possible[key].contains(found) {
            self.violations.push(format!("{key} is {found}, and not one of {:?}", self.possible[key]));
        }
    }
}
