//! A path to a server that a test can cut or freeze.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// Passes connections on to a server, unless it is cut. Clones are handles of the same relay.
#[derive(Clone)]
pub struct Relay {
    pub address: SocketAddr,
    /// The connections of clients. `None` while the path is cut.
    open: Arc<Mutex<Option<Vec<Arc<TcpStream>>>>>,
    is_frozen: Arc<AtomicBool>,
    /// Bytes wait while this is locked.
    gate: Arc<Mutex<()>>,
}

impl Relay {
    pub fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let open = Arc::new(Mutex::new(Some(Vec::new())));
        let (address, is_frozen) = (listener.local_addr().expect("an address"), Arc::default());
        let relay = Self { address, open, is_frozen: Arc::clone(&is_frozen), gate: Arc::default() };
        let gate = Arc::clone(&relay.gate);
        let open = Arc::downgrade(&relay.open);
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok).map(Arc::new) {
                let Some(open) = open.upgrade() else { return };
                let mut open = open.lock().expect("no panic");
                let (Some(open), Ok(server)) = (open.as_mut(), TcpStream::connect(server)) else { continue };
                open.retain(|client| Arc::strong_count(client) > 1);
                open.push(Arc::clone(&client));
                let server = Arc::new(server);
                copy(Arc::clone(&client), Arc::clone(&server), Arc::clone(&is_frozen), Arc::clone(&gate));
                copy(server, client, Arc::clone(&is_frozen), Arc::clone(&gate));
            }
        });
        relay
    }

    /// Closes all connections, also new ones, until [`Self::mend`].
    pub fn cut(&self) {
        for client in self.open.lock().expect("no panic").take().into_iter().flatten() {
            let _ = client.shutdown(Shutdown::Both);
        }
    }

    /// Connections stay open, and no bytes arrive any more.
    pub fn freeze(&self) {
        self.is_frozen.store(true, Ordering::Relaxed);
    }

    /// Bytes arrive again. Those of the meantime are lost.
    pub fn thaw(&self) {
        self.is_frozen.store(false, Ordering::Relaxed);
    }

    /// Bytes wait until the result is dropped. None is lost.
    pub fn pause(&self) -> MutexGuard<'_, ()> {
        self.gate.lock().expect("no panic")
    }

    pub fn mend(&self) {
        self.open.lock().expect("no panic").get_or_insert_default();
    }
}

fn copy(from: Arc<TcpStream>, to: Arc<TcpStream>, is_frozen: Arc<AtomicBool>, gate: Arc<Mutex<()>>) {
    std::thread::spawn(move || {
        let _ = to.set_nodelay(true);
        let mut bytes = [0; 8_192];
        while let Ok(length @ 1..) = (&*from).read(&mut bytes)
            && gate.lock().is_ok()
            && (is_frozen.load(Ordering::Relaxed) || (&*to).write_all(&bytes[..length]).is_ok())
        {}
        if !is_frozen.load(Ordering::Relaxed) {
            let _ = to.shutdown(Shutdown::Both);
        }
    });
}
