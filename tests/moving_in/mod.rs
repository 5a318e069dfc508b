//! What the users of other proxies need: keys as they come, the front door, busy servers, and a proxy in front. The tests
//! run the files of the pages in docs/.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

mod behind_a_proxy;
mod busy;
mod busy_compared;
mod candidates;
mod front_door;
mod guards;
mod hot_keys;
mod keys;
mod many_rooms;
mod pages;
mod rooms;
mod routes;
mod scaling;
mod spellings;

use std::fs;
use std::sync::Arc;

use tempfile::TempDir;

use crate::support::manual::block;
use crate::support::plain::{self, Proxy, Server, ok};
use crate::support::{Answer, Client, eventually, run, run_ok};

/// Replaces texts, each of which must be there.
fn replaced(text: &str, pairs: &[(&str, &str)]) -> String {
    pairs.iter().fold(text.to_owned(), |text, (from, to)| {
        assert!(text.contains(from), "no `{from}` in:\n{text}");
        text.replace(from, to)
    })
}

/// Puts these servers in place of `10.0.1.1:PORT`, `10.0.1.2:PORT` and so on.
fn with_servers(text: &str, port: u16, servers: &[Server]) -> String {
    (1..).zip(servers).fold(text.to_owned(), |text, (number, server)| {
        replaced(&text, &[(&format!("10.0.1.{number}:{port}"), &server.address.to_string())])
    })
}

/// A server that answers with its name, and then with the request.
fn echoing(name: &'static str) -> Server {
    let respond =
        move |request: &str| ok(&format!("{name}\n{}", request.to_lowercase()), "Server: secret/1.0\r\n");
    Server::answering(name, ([127, 0, 0, 1], 0).into(), Arc::new(respond))
}

/// The name of the server that has answered.
#[track_caller]
fn name_in(answer: &Answer) -> String {
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.text().lines().next().unwrap().to_owned()
}

/// A proxy, its files, and a client for it.
struct Site {
    proxy: Proxy,
    client: Client,
    dir: TempDir,
}

impl Site {
    /// Starts a proxy with this file, which has no `listen`.
    fn start(file: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { proxy: plain::with_file(dir.path(), file), client: Client::new(), dir }
    }

    /// Starts a proxy with these servers in `backends`, and further lines.
    fn in_front_of(servers: &[Server], lines: &str) -> Self {
        Self::start(&format!(
            "backends:\n  failover: true\n  list:\n{}{lines}\n",
            plain::list(&servers.iter().collect::<Vec<_>>())
        ))
    }

    /// Replaces a text in the proxy's file, and reloads it.
    fn edit(&self, from: &str, to: &str) {
        let file = self.dir.path().join("proxy.yaml");
        fs::write(&file, replaced(&fs::read_to_string(&file).unwrap(), &[(from, to)])).unwrap();
        run_ok(&["reload", "--admin", &self.proxy.admin]);
    }

    /// Waits until a server of `backends` has failed its checks.
    fn wait_until_down(&self, server: &str) {
        let (url, series) =
            (format!("{}/metrics", self.proxy.admin), format!("backend_up{{node=\"{server}\"}} 0"));
        eventually("the server fails its checks", || {
            self.client.get(&url).text().contains(&series).then_some(())
        });
    }

    fn get(&self, target: &str, headers: &[(&str, &str)]) -> Answer {
        self.client.send("GET", &format!("{}{target}", self.proxy.url), headers, b"")
    }

    #[track_caller]
    fn server_of(&self, target: &str, headers: &[(&str, &str)]) -> String {
        name_in(&self.get(target, headers))
    }
}

/// Expects that `ringway check` refuses a file with these words.
#[track_caller]
fn assert_refused(file: &str, words: &str) {
    let path = tempfile::NamedTempFile::new().unwrap();
    fs::write(&path, file).unwrap();
    let output = run(&["check", path.path().to_str().unwrap()]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.code() == Some(2) && text.contains(words),
        "expected `{words}` for:\n{file}\n{text}"
    );
}

/// [`assert_refused`] for the settings of a route.
#[track_caller]
fn assert_route_refused(route: &str, words: &str) {
    assert_refused(
        &format!("backends: {{ list: {{ a: \"127.0.0.1:1\" }} }}\nroutes: [{{ {route} }}]\n"),
        words,
    );
}
