//! A network in memory, for tests on tokio's paused time. Only dev-dependencies enable the feature `sim`.
//!
//! [`start`] gives the calling thread a network. The thread's pools then dial that network, and [`crate::random`] draws
//! from its seed. Other threads keep the operating system's sockets.
//!
//! `tcp` is the model of the kernel, and `socket` has the handles to it. `tests` runs the same tests against the model
//! and against Linux.

mod order;
mod socket;
mod tcp;

use std::cell::RefCell;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

pub use order::ordered;
pub use socket::{Listener, Socket};
use tcp::Network;

thread_local! {
    static NETWORK: RefCell<Option<Network>> = const { RefCell::new(None) };
}

/// The properties of all links and sockets.
#[derive(Debug, Clone, Copy)]
pub struct NetworkOptions {
    /// The seed of the delays, and of [`crate::random`].
    pub seed: u64,
    /// Each connection draws its one-way delay from zero to this time, in whole milliseconds.
    pub delay_max: Duration,
    /// The size of each send buffer and of each receive buffer.
    pub buffer_bytes: usize,
}

/// The addresses of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    /// The socket's own address.
    pub local: SocketAddr,
    /// The address of the other end.
    pub peer: SocketAddr,
}

/// What happens to a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketEvent<'a> {
    /// A connect begins.
    Dialed,
    /// The connect has succeeded.
    Connected,
    /// The send buffer has taken these bytes.
    Wrote(&'a [u8]),
    /// The send buffer has not taken all bytes of a write.
    Filled,
    /// These bytes were lost, and a retransmission has delivered them.
    Retransmitted(&'a [u8]),
    /// The peer's FIN or reset has arrived.
    PeerClosed,
    /// The owner has dropped the socket.
    Dropped,
}

/// Gives this thread a network for the rest of its life, and spawns the task that moves the packets. `observer` must not
/// use the network.
pub fn start(options: NetworkOptions, observer: impl FnMut(Flow, SocketEvent<'_>) + 'static) {
    NETWORK.set(Some(Network::new(options, Box::new(observer))));
    tokio::spawn(drive());
}

/// Whether this thread has a network.
#[must_use]
pub fn is_running() -> bool {
    NETWORK.with_borrow(Option::is_some)
}

/// Runs `future` on a host: its connects come from the address `host`.
pub async fn on_host<T>(host: IpAddr, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    poll_fn(|cx| {
        let outer = with(|network| std::mem::replace(&mut network.current_host, host));
        let polled = future.as_mut().poll(cx);
        with(|network| network.current_host = outer);
        polled
    })
    .await
}

/// Cuts or restores the link of a host. A cut link loses all packets in both directions.
pub fn set_cut(host: IpAddr, is_cut: bool) {
    set_input_cut(host, is_cut);
    set_output_cut(host, is_cut);
}

/// Loses all packets to a host, or ends that. Its open connections still send: the model has no acknowledgements.
pub fn set_input_cut(host: IpAddr, is_cut: bool) {
    with(|network| network.links.entry(host).or_default().loses_input = is_cut);
}

/// Loses all packets from a host, or ends that. Its open connections still receive.
pub fn set_output_cut(host: IpAddr, is_cut: bool) {
    with(|network| network.links.entry(host).or_default().loses_output = is_cut);
}

/// Loses the next `count` SYNs to a host.
pub fn lose_syns(host: IpAddr, count: u32) {
    with(|network| network.links.entry(host).or_default().syns_to_lose = count);
}

/// The next number of the seed, if this thread has a network.
pub(crate) fn random_word() -> Option<u64> {
    NETWORK.with_borrow_mut(|network| network.as_mut().map(Network::random_word))
}

fn with<T>(action: impl FnOnce(&mut Network) -> T) -> T {
    NETWORK.with_borrow_mut(|network| action(network.as_mut().expect("this thread has called `sim::start`")))
}

async fn drive() {
    let mut timer = pin!(sleep_until(Instant::now()));
    poll_fn(|cx| {
        order::wake_in_order();
        while let Some(next) = with(|network| network.run_timers(cx)) {
            timer.as_mut().reset(next);
            if timer.as_mut().poll(cx).is_pending() {
                break;
            }
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests;
