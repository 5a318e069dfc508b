//! Publish and subscribe. A client subscribes at every server, on links of its own, because scripts, transactions and
//! keyspace notifications publish wherever their keys are.
//!
//! A change of subscriptions leaves for the servers as soon as any other command would. Celery, for one, does not wait for
//! the confirmation: it reads a result on another connection, and if there is none yet, waits for the message.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Context;
use std::time::Duration;

use ringway_resp::action::{Action, SessionCommand, Subscription};
use ringway_resp::command::Effect;
use ringway_resp::request::Request;
use ringway_resp::{Version, write};
use tokio::time::{Instant, Sleep, sleep};

use super::{Call, Lane, Progress, Session, Wait};
use crate::client::gather::{Merge, Recipient, unless_error};
use crate::plan::is_impossible_in_cluster;
use crate::server::link::{Dialect, Link, Purpose, Sending, Subscriber, Ticket};
use crate::server::{HARMLESS_COMMAND, OwnLink};
use crate::view::View;

/// Pause between two looks for new servers.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while a server lacks the subscriptions. What it publishes between its return and the next look is not heard.
const RENEWAL_INTERVAL_SHORT: Duration = Duration::from_millis(200);
/// Memory of a subscription besides its name, roughly.
const NAME_OVERHEAD_BYTES: usize = 64;

/// The subscriptions of a client that has at least one.
pub(super) struct Subscriptions {
    /// The channels or patterns of each kind.
    names: [BTreeSet<Vec<u8>>; 3],
    bytes: usize,
    links: Vec<OwnLink>,
    renewal: Pin<Box<Sleep>>,
}

impl Subscriptions {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn set_version(&self, version: Version) {
        for link in &self.links {
            if let Some(subscriber) = &mut *link.subscriber.borrow_mut() {
                subscriber.version = version;
            }
        }
    }

    /// Begins or ends a subscription. Returns the number in its confirmation.
    fn change(&mut self, kind: Subscription, name: &[u8], is_added: bool) -> usize {
        let (names, bytes) = (&mut self.names[kind as usize], name.len() + NAME_OVERHEAD_BYTES);
        if is_added && names.insert(name.to_vec()) {
            self.bytes += bytes;
        } else if !is_added && names.remove(name) {
            self.bytes -= bytes;
        }
        let [channels, patterns, shard_channels] = self.counts();
        if kind == Subscription::ShardChannel { shard_channels } else { channels + patterns }
    }

    fn counts(&self) -> [usize; 3] {
        self.names.each_ref().map(BTreeSet::len)
    }
}

impl Session {
    /// Whether a command changes subscriptions, and only such commands are open.
    #[cold]
    pub(super) fn continues_subscriptions(&self, view: &View, request: Request<'_>) -> bool {
        use SessionCommand::{Subscribe, Unsubscribe};
        let command = view.keyspace(0).ok().and_then(|keys| keys.facts.commands.table.find(request));
        self.wait == Wait::Confirmations
            && command.is_some_and(|command| {
                matches!(command.action, Action::Session(Subscribe(_) | Unsubscribe(_)))
            })
    }

    pub(super) fn subscribe(&mut self, kind: Subscription, call: Call<'_>) -> Progress {
        if self.worker.is_cluster && is_impossible_in_cluster(call.command) {
            return self.answer(Some(call), &write::not_possible(&call.command.name));
        }
        self.subscriptions.get_or_insert_with(|| {
            let renewal = Box::pin(sleep(RENEWAL_INTERVAL_SHORT));
            // The links of the last subscription may still wait for its end.
            let links = std::mem::take(&mut self.borrowed);
            Box::new(Subscriptions { names: Default::default(), bytes: 0, links, renewal })
        });
        self.renew_links(call.planner.view);
        self.change_subscriptions(kind, call, call.request.words_from(1).map(<[u8]>::to_vec).collect(), true)
    }

    pub(super) fn unsubscribe(&mut self, kind: Subscription, call: Call<'_>) -> Progress {
        let names = match (&self.subscriptions, call.request.word_count()) {
            (Some(subscriptions), 1) => subscriptions.names[kind as usize].iter().cloned().collect(),
            _ => call.request.words_from(1).map(<[u8]>::to_vec).collect(),
        };
        self.change_subscriptions(kind, call, names, false)
    }

    /// Sends the command to all servers, and confirms it when all have answered.
    fn change_subscriptions(
        &mut self,
        kind: Subscription,
        call: Call<'_>,
        names: Vec<Vec<u8>>,
        is_added: bool,
    ) -> Progress {
        let version = self.dialect.version;
        let event = write::string(kind.commands()[usize::from(!is_added)]);
        let mut confirm = |name: Option<&[u8]>| {
            let count = self.subscriptions.as_mut().map_or(0, |all| match name {
                Some(name) => all.change(kind, name, is_added),
                // There is no subscription of this kind, so nothing changes.
                None => all.change(kind, b"", false),
            });
            let name = name.map_or_else(|| write::null(version), write::string);
            write::push(version, &[event.clone(), name, write::integer(count)])
        };
        let confirmations = match names.is_empty() {
            true => confirm(None),
            false => names.iter().flat_map(|name| confirm(Some(name))).collect(),
        };
        let Some(subscriptions) = &mut self.subscriptions else {
            return self.answer(Some(call), &confirmations);
        };
        subscriptions.links.retain(|link| !link.is_closed());
        let links: Vec<Rc<Link>> = subscriptions.links.iter().map(|link| Rc::clone(link)).collect();
        let counts = subscriptions.counts();
        self.client.entry.details().subscriptions = counts;
        if counts == [0; 3] {
            // The links are given back after the servers have confirmed.
            self.borrowed.extend(self.subscriptions.take().into_iter().flat_map(|all| all.links));
        }
        if links.is_empty() {
            self.borrowed.clear();
            return self.answer(Some(call), &confirmations);
        }
        let (place, sending) = self.open(call, None, Lane::Own);
        self.wait = Wait::Confirmations;
        self.client.expect_confirmation();
        let merge = confirm_with_messages(confirmations, links.len(), is_added);
        for (link, recipient) in links.iter().zip(Recipient::parts(&self.client, place, links.len(), merge)) {
            send_confirmed(link, call.request.bytes(), Some(Ticket::new(recipient, sending)));
        }
        Progress::Done
    }

    /// Subscribes at servers that have come back or are new.
    #[inline]
    pub(super) fn poll_subscriptions(&mut self, cx: &mut Context<'_>) {
        while let Some(subscriptions) = &mut self.subscriptions
            && subscriptions.renewal.as_mut().poll(cx).is_ready()
        {
            let view = self.worker.view();
            let has_all =
                subscriptions.links.iter().filter(|link| !link.is_closed()).count() >= view.servers.len();
            let pause = if has_all { RENEWAL_INTERVAL } else { RENEWAL_INTERVAL_SHORT };
            subscriptions.renewal.as_mut().reset(Instant::now() + pause);
            self.renew_links(&view);
        }
    }

    /// Opens a link with all subscriptions to each server that is up and has none.
    fn renew_links(&mut self, view: &View) {
        let Some(subscriptions) = &mut self.subscriptions else { return };
        subscriptions.links.retain(|link| !link.is_closed());
        for server in view.servers_up().into_iter().map(|index| &view.servers[index]) {
            if subscriptions.links.iter().any(|link| link.is_to(server)) {
                continue;
            }
            let dialect = Dialect::of(Version::Resp3);
            let link = server.borrow_link(&self.worker, dialect, Purpose::Messages);
            for (kind, names) in
                Subscription::ALL.into_iter().zip(&subscriptions.names).filter(|(_, names)| !names.is_empty())
            {
                let words: Vec<&[u8]> = [kind.commands()[0].as_bytes()]
                    .into_iter()
                    .chain(names.iter().map(Vec::as_slice))
                    .collect();
                send_confirmed(&link, &write::command(words), None);
            }
            subscriptions.links.push(link);
        }
        for (position, link) in subscriptions.links.iter().enumerate() {
            link.subscriber.replace(Some(Subscriber {
                client: Rc::clone(&self.client),
                version: self.dialect.version,
                hears_only_notifications: view.options.is_cluster && position > 0,
            }));
        }
    }
}

/// The reply to a change, with the messages that servers have sent before they confirmed it. A client gets no message
/// before its subscription is confirmed, and none after its end.
fn confirm_with_messages(confirmations: Vec<u8>, server_count: usize, is_added: bool) -> Merge {
    Box::new(move |parts| {
        let (replies, messages) = parts.split_at(server_count);
        let messages: Vec<u8> = messages.iter().flat_map(|message| message.0).copied().collect();
        match is_added {
            true => [unless_error(|_| confirmations)(replies), messages].concat(),
            false => [messages, confirmations].concat(),
        }
    })
}

/// Sends a command that a server confirms with pushed messages only, and another one whose reply stands for it. If the server
/// refuses the command, its error takes the place of that reply, and the surplus reply ends the link and its client.
fn send_confirmed(link: &Link, command: &[u8], ticket: Option<Ticket>) {
    link.send(&[command, HARMLESS_COMMAND].concat(), Sending::of(Effect::Other), ticket);
}
