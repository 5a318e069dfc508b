//! Bounds the bytes that a task sends before the other tasks of its worker run.
//!
//! The runtime ends a task's poll after 128 operations, whatever their size. A transfer between fast peers would so move
//! megabytes at a time, and each step of a small request would wait for that at every transfer. So a large write costs more
//! of the runtime's budget. A task without budget goes on after the runtime has looked for events.
//!
//! These pauses cost a large response a tenth more CPU time, so only a worker that has lately been saturated makes them.

use std::task::{Context, Poll};

use tokio::task::coop::{has_budget_remaining, poll_proceed};

use crate::edge::intake;

/// The runtime's budget so lasts for 256 KiB, which fills one pipe of [`crate::splice`].
const BYTES_PER_OPERATION: usize = 2 << 10;
/// A smaller write costs only its own operation.
const CHARGED_BYTES_MIN: usize = 16 << 10;

/// Counts sent bytes against the budget of the running task.
///
/// *Cost*: a comparison for a small write.
#[inline]
pub(crate) fn charge(cx: &mut Context<'_>, bytes: usize) {
    if bytes >= CHARGED_BYTES_MIN && intake::delays_arrivals() {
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
    use std::time::Duration;

    use socket2::SockRef;
    use tokio::io::AsyncWrite as _;

    use super::*;
    use crate::edge::ClientStream;
    use crate::socket::tests::pair;

    /// Writes until the socket or the runtime refuses. Returns the bytes sent, and whether budget is left.
    async fn send_in_one_poll(piece_bytes: usize) -> (usize, bool) {
        let (socket, _peer) = pair().await;
        SockRef::from(&socket).set_send_buffer_size(1 << 20).unwrap();
        let mut stream = ClientStream::Plain(socket);
        let piece = vec![0; piece_bytes];
        let mut sent = 0;
        tokio::task::yield_now().await;
        poll_fn(|cx| {
            while let Poll::Ready(count) = Pin::new(&mut stream).poll_write(cx, &piece) {
                sent += count.unwrap();
            }
            Poll::Ready((sent, has_budget_remaining()))
        })
        .await
    }

    #[tokio::test]
    async fn transfer_lets_other_tasks_run_only_on_a_worker_that_has_been_saturated() {
        assert!(send_in_one_poll(100_000).await.1, "the transfer has paused on an idle worker");
        intake::note_saturation(crate::clock::now() + Duration::from_secs(3_600));
        for piece_bytes in [CHARGED_BYTES_MIN, 40_000, 100_000] {
            let (sent, has_budget) = send_in_one_poll(piece_bytes).await;
            assert!(!has_budget, "pieces of {piece_bytes} bytes: the socket is full after {sent}");
            assert!(sent < (256 << 10) + piece_bytes, "pieces of {piece_bytes} bytes: {sent}");
        }
    }
}
