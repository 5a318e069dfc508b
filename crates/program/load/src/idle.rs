//! Which idle client sends the next request.

/// The clients without a request.
///
/// One with an open connection comes first. Otherwise a client that has timed out would connect again and again beside
/// unused connections, and keep a server busy with handshakes after its overload has ended. Among them the most recently
/// used one comes first, so that few connections stay busy.
#[derive(Debug)]
pub(crate) struct IdleClients<T> {
    connected: Vec<T>,
    disconnected: Vec<T>,
}

impl<T> IdleClients<T> {
    pub(crate) fn new() -> Self {
        Self { connected: Vec::new(), disconnected: Vec::new() }
    }

    pub(crate) fn add(&mut self, client: T, is_connected: bool) {
        if is_connected {
            self.connected.push(client);
        } else {
            self.disconnected.push(client);
        }
    }

    pub(crate) fn take(&mut self) -> Option<T> {
        self.connected.pop().or_else(|| self.disconnected.pop())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_client_connects_while_an_open_connection_is_idle() {
        let mut idle = IdleClients::new();
        for client in 0..6 {
            idle.add(client, client % 2 == 0);
        }
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| idle.take())), [4, 2, 0, 5, 3, 1]);
    }
}
