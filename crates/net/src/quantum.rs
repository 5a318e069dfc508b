//! Bounds the bytes that a task sends before the other tasks of its worker run.
//!
//! The runtime ends a task's poll after 128 operations, whatever their size. A transfer between fast peers would so move
//! megabytes at a time, and each step of a small request would wait for that at every transfer. So a large write costs more
//! of the runtime's budget. A task without budget goes on after the runtime has looked for events.

use std::task::{Context, Poll};

use tokio::task::coop::{has_budget_remaining, poll_proceed};

/// The runtime's budget so lasts for 256 KiB, which fills one pipe of [`crate::splice`].
const BYTES_PER_OPERATION: usize = 2 << 10;
/// A smaller write costs only its own operation.
const CHARGED_BYTES_MIN: usize = 16 << 10;

/// Counts sent bytes against the budget of the running task.
///
/// *Cost*: a comparison for a small write.
#[inline]
pub(crate) fn charge(cx: &mut Context<'_>, bytes: usize) {
    if bytes >= CHARGED_BYTES_MIN {
        charge_operations(cx, bytes / BYTES_PER_OPERATION);
    }
}

#[inline(never)]
fn charge_operations(cx: &mut Context<'_>, count: usize) {
    for _ in (0..count).take_while(|_| has_budget_remaining()) {
        if let Poll::Ready(operation) = poll_proceed(cx) {
            operation.made_progress();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::Pin;

    use socket2::SockRef;
    use tokio::io::AsyncWrite as _;

    use super::*;
    use crate::edge::ClientStream;
    use crate::socket::tests::pair;

    #[tokio::test]
    async fn transfer_lets_other_tasks_run_although_its_socket_takes_more() {
        for piece_bytes in [CHARGED_BYTES_MIN, 40_000, 100_000] {
            let (socket, _peer) = pair().await;
            SockRef::from(&socket).set_send_buffer_size(1 << 20).unwrap();
            let mut stream = ClientStream::Plain(socket);
            let piece = vec![0; piece_bytes];
            let mut sent = 0;
            tokio::task::yield_now().await;
            let has_budget = poll_fn(|cx| {
                while let Poll::Ready(count) = Pin::new(&mut stream).poll_write(cx, &piece) {
                    sent += count.unwrap();
                }
                Poll::Ready(has_budget_remaining())
            });
            assert!(!has_budget.await, "pieces of {piece_bytes} bytes: the socket is full after {sent}");
            assert!(sent < (256 << 10) + piece_bytes, "pieces of {piece_bytes} bytes: {sent}");
        }
    }
}
