//! The servers that companions announce in a gossip group. [`ringway_control::servers`] decides what is listed.

use std::sync::Arc;
use std::time::Duration;

use ringway_control::servers::{self, AnnouncedServer};
use ringway_control::{ClusterView, Readiness};
use ringway_topology::ClusterName;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::list::ListedBackend;
use crate::listing::{Listing, Reading};

/// A proxy that has just started has this long to join the group, before that counts as a fault of the source.
const JOIN_TIME: Duration = Duration::from_secs(2);

/// The views of a process's member in a group of companions.
pub type GroupViews = watch::Receiver<Arc<ClusterView>>;

/// The servers of a group that a list has. The group is the [`ListContext::group`](crate::ListContext::group).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GossipOptions {
    /// The pool that their companions name. `None`: the only one of the group.
    pub pool: Option<ClusterName>,
    /// Drained servers get the keys while none is active. Not for servers that store values.
    pub may_use_drained: bool,
}

impl GossipOptions {
    /// Adds what the group knows to the view of a list: companions, orders and keys.
    pub(crate) fn complete(&self, view: &mut ClusterView, group: &ClusterView) {
        let all = group.servers.as_deref().unwrap_or_default();
        // Without a listed server, operators must still find the evicted ones.
        let is_meant =
            |it: &&AnnouncedServer| self.pool.as_ref().is_none_or(|pool| *pool == it.record.server.pool);
        let own = servers::of_pool(all, self.pool.as_ref());
        let own = own.unwrap_or_else(|_| all.iter().filter(is_meant).cloned().collect());
        view.ownership.orders = own.iter().filter_map(|server| server.order.clone()).collect();
        view.servers = Some(own);
        view.ownership.pause.clone_from(&group.ownership.pause);
        view.keyring.clone_from(&group.keyring);
        view.last_undecrypted = group.last_undecrypted;
        view.tree_links = group.tree_links;
    }

    fn read(&self, view: &ClusterView) -> Result<Vec<AnnouncedServer>, String> {
        if let Readiness::NotReady { reason } = &view.readiness {
            return Err(format!(
                "this proxy is not in the group ({reason}); check that the seeds are the `--listen` addresses of running \
                 companions, that UDP and TCP pass, and that all have the same keyring; after a refusal, restart this proxy"
            ));
        }
        servers::of_pool(view.servers.as_deref().unwrap_or_default(), self.pool.as_ref())
    }
}

/// Sends the list for each view of the group, until the receiver is dropped.
pub(crate) async fn follow_group(
    options: GossipOptions,
    group: Option<GroupViews>,
    readings: mpsc::Sender<Reading>,
) {
    let Some(mut views) = group else {
        let _ = readings.send(Err("this process has joined no group; restart it".to_owned())).await;
        return std::future::pending().await;
    };
    let _ = timeout(JOIN_TIME, views.wait_for(|view| view.readiness.is_ready())).await;
    let (mut in_use, mut last_list) = (Vec::new(), Vec::new());
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let all = view.servers.as_deref().unwrap_or_default();
        let (list, problem) = match options.read(&view) {
            Ok(own) => {
                in_use = own;
                // The last records still make a list, but nothing confirms it.
                let is_alone = !all.iter().any(AnnouncedServer::has_companion);
                (
                    servers::list(&in_use),
                    is_alone.then(|| "no companion responds; start them, or check the network".to_owned()),
                )
            }
            Err(problem) => (servers::kept_list(all, &in_use), Some(problem)),
        };
        let list = servers::fall_back(list, options.may_use_drained);
        // A list ends a problem, so during a problem only a changed list is sent.
        let is_due = std::mem::replace(&mut last_list, list.clone()) != list || problem.is_none();
        let listing =
            is_due.then(|| Listing::from(Vec::from_iter(list.into_iter().map(ListedBackend::from))));
        for reading in listing.map(Ok).into_iter().chain(problem.map(Err)) {
            if readings.send(reading).await.is_err() {
                return;
            }
        }
        if views.changed().await.is_err() {
            let _ =
                readings.send(options.read(&view).and(Err("the proxy has left the group".to_owned()))).await;
            return std::future::pending().await;
        }
    }
}
