//! Plain HTTP servers, which know nothing of ringway, and a proxy in front of them.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::thread::JoinHandle;

use super::{Process, free_port, run_ok};

/// Makes the response to a request, given the request's head and its body.
type Responder = Arc<dyn Fn(&str) -> String + Send + Sync>;

/// An HTTP server for requests whose body has a length. Dropping it closes the listener and all connections.
pub struct Server {
    pub name: &'static str,
    pub address: SocketAddr,
    is_over: Arc<AtomicBool>,
    connections: Arc<Mutex<Vec<Weak<TcpStream>>>>,
    acceptor: Option<JoinHandle<()>>,
}

impl Server {
    /// Starts a server that answers every request with its name.
    pub fn start(name: &'static str) -> Self {
        Self::start_at(name, SocketAddr::from(([127, 0, 0, 1], 0)))
    }

    /// [`Self::start`] at an address.
    pub fn start_at(name: &'static str, address: SocketAddr) -> Self {
        Self::answering(name, address, Arc::new(move |_: &str| ok(name, "")))
    }

    /// Starts a server whose answer depends on the request's head; see [`ok`].
    pub fn answering(name: &'static str, mut address: SocketAddr, respond: Responder) -> Self {
        // Tests stop servers. The address must then refuse connections, and stay free for the server's return.
        if address.port() == 0 {
            address.set_port(free_port());
        }
        let listener = TcpListener::bind(address).expect("a port");
        let address = listener.local_addr().expect("an address");
        let is_over = Arc::new(AtomicBool::new(false));
        let connections = Arc::new(Mutex::new(Vec::new()));
        let (stopped, open) = (Arc::clone(&is_over), Arc::clone(&connections));
        let acceptor = std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok).map(Arc::new) {
                if stopped.load(Ordering::SeqCst) {
                    return;
                }
                open.lock().expect("no panic").push(Arc::downgrade(&stream));
                let respond = Arc::clone(&respond);
                std::thread::spawn(move || answer_requests(&respond, &stream));
            }
        });
        Self { name, address, is_over, connections, acceptor: Some(acceptor) }
    }

    /// Number of connections accepted so far.
    pub fn accepted(&self) -> usize {
        self.connections.lock().expect("no panic").len()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::SeqCst);
        // Wakes the accepting thread, which then ends. Until then, the address would take connections and reset them.
        drop(TcpStream::connect(self.address));
        let _ = self.acceptor.take().map(JoinHandle::join);
        for connection in self.connections.lock().expect("no panic").iter().filter_map(Weak::upgrade) {
            let _ = connection.shutdown(std::net::Shutdown::Both);
        }
    }
}

/// Lets the requests of a server wait until the test opens it. Clones are handles of the same gate.
#[derive(Clone, Default)]
pub struct Gate(Arc<(Mutex<GateState>, Condvar)>);

#[derive(Default)]
struct GateState {
    is_open: bool,
    arrived: usize,
}

impl Gate {
    pub fn wait(&self) {
        let (state, opened) = &*self.0;
        let mut state = state.lock().expect("no panic");
        state.arrived += 1;
        drop(opened.wait_while(state, |state| !state.is_open));
    }

    /// Number of requests that have arrived.
    pub fn waiting(&self) -> usize {
        self.0.0.lock().expect("no panic").arrived
    }

    pub fn open(&self) {
        self.0.0.lock().expect("no panic").is_open = true;
        self.0.1.notify_all();
    }
}

/// A response with status 200 and this body. `headers` are further header lines, each with its CRLF.
pub fn ok(body: &str, headers: &str) -> String {
    format!("HTTP/1.1 200 OK\r\n{headers}content-length: {}\r\n\r\n{body}", body.len())
}

/// Answers requests until the connection ends.
fn answer_requests(respond: &Responder, stream: &TcpStream) {
    let mut reader = BufReader::new(stream);
    let mut writer = stream;
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head).unwrap_or(0) == 0 {
                return;
            }
        }
        let length =
            head.to_ascii_lowercase().split_once("content-length: ").map(|(_, rest)| rest.to_owned());
        let mut body = vec![0; length.and_then(|rest| rest.lines().next()?.parse().ok()).unwrap_or(0)];
        if reader.read_exact(&mut body).is_err() {
            return;
        }
        let is_chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
        while is_chunked && !head.ends_with("\r\n0\r\n\r\n") {
            if reader.read_line(&mut head).unwrap_or(0) == 0 {
                return;
            }
        }
        head.push_str(&String::from_utf8_lossy(&body));
        if writer.write_all(respond(&head).as_bytes()).is_err() {
            return;
        }
    }
}

/// A proxy and its two URLs.
pub struct Proxy {
    pub process: Process,
    pub url: String,
    pub admin: String,
}

/// Waits until a proxy is ready.
pub fn wait_until_ready(mut process: Process) -> Proxy {
    let ready = process.ready();
    let url = |name: &str| ready[name].as_str().expect("a URL").to_owned();
    assert_eq!(ready.get("gossip"), None, "a proxy in front of plain servers does not gossip");
    Proxy { url: url("url"), admin: url("admin"), process }
}

/// The servers as lines of `backends.list`.
pub fn list(servers: &[&Server]) -> String {
    servers.iter().map(|server| format!("    {}: \"{}\"\n", server.name, server.address)).collect()
}

/// Starts a proxy with these servers in `backends.list`, and with `more` as further lines of `backends:`.
pub fn in_front_of(dir: &Path, servers: &[&Server], more: &str) -> Proxy {
    with_backends(dir, &format!("  list:\n{}{more}", list(servers)))
}

/// Starts a proxy with these lines of `backends:`.
pub fn with_backends(dir: &Path, backends: &str) -> Proxy {
    let routes = "routes: [{ match: { path: '/users/{id}/**' }, key: { path: id } }]\n";
    with_file(dir, &format!("backends:\n{backends}{routes}"))
}

/// Starts a proxy from `proxy.yaml`, which holds this text and the `listen:` line.
pub fn with_file(dir: &Path, text: &str) -> Proxy {
    let file = dir.join("proxy.yaml");
    let listen = "listen: { data: '127.0.0.1:0', admin: '127.0.0.1:0' }\n";
    std::fs::write(&file, format!("{text}{listen}")).expect("a file");
    let file = file.to_str().expect("text");
    run_ok(&["check", file]);
    wait_until_ready(Process::start(dir, "proxy", &["proxy", file]))
}
