//! A real etcd with one member.

use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use super::{Client, Process, eventually, free_port};

/// An etcd that keeps its address and its data when it is killed.
pub struct Etcd {
    dir: PathBuf,
    pub url: String,
    peers: String,
    server: Option<Process>,
}

impl Etcd {
    /// An etcd that starts at the first change.
    pub fn new(dir: &Path) -> Self {
        let url = || format!("http://127.0.0.1:{}", free_port());
        Self { dir: dir.to_owned(), url: url(), peers: url(), server: None }
    }

    /// Writes keys, and deletes those without a value, in one transaction.
    pub fn change(&mut self, changes: &[(String, Option<String>)]) {
        if self.server.is_none() {
            self.start();
        }
        let text = |text: &str| BASE64_STANDARD.encode(text);
        let request = |(key, value): &(String, Option<String>)| match value {
            Some(value) => json!({ "requestPut": { "key": text(key), "value": text(value) } }),
            None => json!({ "requestDeleteRange": { "key": text(key) } }),
        };
        let changes: Vec<_> = changes.iter().map(request).collect();
        assert!(self.post("/v3/kv/txn", &json!({ "success": changes })), "etcd takes the changes");
    }

    pub fn kill(&mut self) {
        self.server = None;
    }

    /// Stops etcd, and replaces one directory by a copy of another. Its own has the name `etcd`.
    pub fn copy_data(&mut self, from: &str, to: &str) {
        self.kill();
        let _ = std::fs::remove_dir_all(self.dir.join(to));
        assert!(
            Command::new("cp").args(["-a", from, to]).current_dir(&self.dir).status().expect("cp").success()
        );
    }

    /// The response to a call of the JSON API.
    pub fn call(&self, path: &str, question: &Value) -> Value {
        let answer =
            Client::new().send("POST", &format!("{}{path}", self.url), &[], question.to_string().as_bytes());
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.json()
    }

    fn start(&mut self) {
        let Self { dir, url, peers, .. } = self;
        let mut command = Command::new("etcd");
        command.args([
            format!("--data-dir={}", dir.join("etcd").display()),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--listen-peer-urls={peers}"),
            format!("--initial-advertise-peer-urls={peers}"),
            format!("--initial-cluster=default={peers}"),
        ]);
        self.server = Some(Process::start_without_ready_file(command, dir, "etcd", &[]));
        eventually("etcd", || self.post("/v3/kv/range", &json!({ "key": "AA==" })).then_some(()));
    }

    fn post(&self, path: &str, question: &Value) -> bool {
        let question = question.to_string();
        let answer = Client::new().try_send("POST", &format!("{}{path}", self.url), &[], question.as_bytes());
        answer.is_ok_and(|answer| answer.status == 200)
    }
}
