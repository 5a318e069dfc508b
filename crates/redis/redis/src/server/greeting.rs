//! Opens a connection to a server, and carries its [`Greeting`].

use std::future::poll_fn;
use std::time::Duration;

use ringway_choice::Reason;
use ringway_dispatch::Node;
use ringway_net::buffers::PooledBuffer;
use ringway_net::upstream::{ConnectionLease, Fallback, Resend};
use ringway_redis_core::is_wrong_password;
use ringway_redis_core::link::{Greeted, Greeting};
use ringway_resp::reply::ReplyScanner;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use crate::view::View;

/// Longest time for the replies to the first commands.
const GREETING_TIME_MAX: Duration = Duration::from_secs(2);
/// Longest reply to a first command. The record of 4,096 servers fits.
const REPLY_BYTES_MAX: usize = 4 << 20;

/// Opens a connection. The error says why the server cannot be used. It has got no command of a client then.
pub(super) async fn connect(
    view: &View,
    node: &Node,
    mut greeting: Greeting,
    see_replies: impl FnOnce(&Greeting, &[Vec<u8>]),
) -> Result<(ConnectionLease, Greeted), (Reason, String)> {
    let shared = &view.shared;
    let is_refused =
        |(_, replies): &(_, Vec<Vec<u8>>)| replies.first().is_some_and(|it| is_wrong_password(it));
    let mut greeted = greet(view, node, &greeting).await?;
    if is_refused(&greeted) {
        for hello in shared.other_logins(&greeting.commands[0]) {
            greeting.commands[0] = hello;
            greeted = greet(view, node, &greeting).await?;
            if !is_refused(&greeted) {
                shared.refusing_server.send_replace(Some((node.id.clone(), node.addr, shared.now())));
                break;
            }
        }
    }
    let (lease, replies) = greeted;
    see_replies(&greeting, &replies);
    let greeted =
        greeting.check(&replies, &shared.abandoned).map_err(|problem| (Reason::NoLiveOwner, problem))?;
    Ok((lease, greeted))
}

/// Sends the greeting on a new connection.
async fn greet(
    view: &View,
    node: &Node,
    greeting: &Greeting,
) -> Result<(ConnectionLease, Vec<Vec<u8>>), (Reason, String)> {
    let lease = view
        .dispatcher()
        .connections
        .lease(&node.pool, Fallback::OwnRule, Duration::MAX, Resend::Possible)
        .await;
    let mut lease = lease.map_err(|reason| {
        let problem = node.pool.detail(reason).words.unwrap_or(match reason {
            Reason::UpstreamRefused => "it refuses connections",
            _ => "it cannot be reached",
        });
        (reason, problem.to_owned())
    })?;
    lease.leave_pool();
    let replies = timeout(GREETING_TIME_MAX, exchange(&mut lease, &greeting.commands)).await;
    let replies = replies.map_err(|_| (Reason::UpstreamTimeout, "it does not respond".to_owned()))?;
    Ok((lease, replies.map_err(|problem| (Reason::NoLiveOwner, problem))?))
}

/// The replies until the server closes the connection, as one with too many clients does after its error.
async fn exchange(lease: &mut ConnectionLease, commands: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, String> {
    let broken = |error: std::io::Error| format!("the connection broke: {error}");
    lease.write_all(&commands.concat()).await.map_err(broken)?;
    lease.flush().await.map_err(broken)?;
    let (mut input, mut scanner, mut replies) = (PooledBuffer::none(), ReplyScanner::default(), Vec::new());
    while replies.len() < commands.len() {
        if let Some(length) = scanner.scan(&input).map_err(|error| error.to_string())? {
            replies.push(input.split_to(length).to_vec());
        } else if input.len() > REPLY_BYTES_MAX {
            return Err("its reply does not end".to_owned());
        } else if !matches!(poll_fn(|cx| lease.poll_receive(cx, &mut input)).await, Ok(1..)) {
            break;
        }
    }
    // The rest of a message that is cut here would be taken for a reply.
    if input.is_empty() { Ok(replies) } else { Err("it has sent more than its replies".to_owned()) }
}
