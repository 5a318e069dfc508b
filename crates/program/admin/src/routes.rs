//! The paths of the admin listener, and their HTTP methods.

use hyper::Method;

use super::keys::KeyVerb;

/// A page of the admin listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AdminPage<'p> {
    /// `/`: the page for people
    Operators,
    /// `/livez`
    Livez,
    /// `/readyz`
    Readyz,
    /// `/metrics`
    Metrics,
    /// `/v1/map`
    Map,
    /// `/v1/members`
    Members,
    /// `/v1/overview`
    Overview,
    /// `/v1/owners`
    Owners,
    /// `/v1/report`
    Report,
    /// `/v1/report/cpu_wait`
    CpuWait,
    /// `/v1/partitions`
    Partitions,
    /// `/v1/partitions/{partition}`
    Partition(&'p str),
    /// `/v1/explain`
    Explain,
    /// `/v1/explain/request`
    ExplainRequest,
    /// `/v1/explain/all`
    ExplainAll,
    /// `/v1/events`
    Events,
    /// `/v1/stores`, or `/v1/members/{id}/stores` for the pool of that backend
    Stores(Option<&'p str>),
    /// `/v1/hot`
    Hot,
    /// `/v1/dump`
    Dump,
    /// `/v1/dump/owned`
    OwnedDump,
    /// `/v1/backup`
    Backup,
    /// `/v1/plans`
    Plans,
    /// `/v1/plans/{digest}/commit`
    Commit(&'p str),
    /// A commit that moves keys. It has a path of its own, so that no listener can take it for a commit without a move.
    CommitAndMove(&'p str),
    /// `/v1/members/{id}/{drain,evict,activate}`
    Order(&'p str, OrderVerb),
    /// `/v1/vanished/evict`
    EvictVanished,
    /// `/v1/force`
    Force,
    /// `/v1/partitions/{partition}/force`
    ForceOne(&'p str),
    /// `/v1/compact`
    Compact,
    /// `/v1/reload`
    Reload,
    /// `/v1/restart`
    Restart,
    /// `/v1/pause` and `/v1/resume`
    Pause(bool),
    /// `/v1/keys`
    Keys,
    /// `/v1/keys/install`
    InstallKey,
    /// `/v1/keys/{id}/{use,remove}`
    Key(&'p str, KeyVerb),
    /// `/v1/demo/nodes/{id}/{stop,start}`
    Demo(&'p str, DemoVerb),
    /// `/v1/pools`
    Pools,
    /// `/v1/tables/{name}/rows`
    TableRows(&'p str),
    /// `/v1/tables/{name}/{check,hold,switch,cancel,set,remove,forget}`
    RowOrder(&'p str, RowVerb),
}

/// An operator's order about a table in etcd or in ringway's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowVerb {
    /// Ask all proxies whether they are ready for a move.
    Check,
    /// Ask them, put the row on hold, and wait until they are quiet.
    Hold,
    /// End the hold with the new pool.
    Switch,
    /// End the hold with the old pool.
    Cancel,
    /// Write a row without a hold.
    Set,
    /// Remove a row.
    Remove,
    /// Remove a proxy that has ended from the registry.
    Forget,
}

impl RowVerb {
    const ALL: [Self; 7] =
        [Self::Check, Self::Hold, Self::Switch, Self::Cancel, Self::Set, Self::Remove, Self::Forget];

    /// The word for this order in paths.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Hold => "hold",
            Self::Switch => "switch",
            Self::Cancel => "cancel",
            Self::Set => "set",
            Self::Remove => "remove",
            Self::Forget => "forget",
        }
    }
}

/// An operator's order about a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrderVerb {
    /// Move the node's partitions to other nodes. The node then shuts down.
    Drain,
    /// Remove the dead node for good, and copy its partitions to other nodes.
    Evict,
    /// Undo a drain or an eviction.
    Activate,
}

impl OrderVerb {
    /// The word for this order in paths and messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Drain => "drain",
            Self::Evict => "evict",
            Self::Activate => "activate",
        }
    }
}

/// An order about a node of the demo.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DemoVerb {
    /// Stop the node as SIGTERM would.
    Stop,
    /// Start the node with its old data.
    Start,
}

impl DemoVerb {
    /// The word for this order in paths.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Start => "start",
        }
    }
}

impl<'p> AdminPage<'p> {
    /// Parses a path.
    pub(super) fn of(path: &'p str) -> Option<Self> {
        let parts: Vec<&str> = path.strip_prefix('/')?.split('/').collect();
        Some(match parts[..] {
            [""] => Self::Operators,
            ["livez"] => Self::Livez,
            ["readyz"] => Self::Readyz,
            ["metrics"] => Self::Metrics,
            ["v1", "pools"] => Self::Pools,
            ["v1", "tables", name, "rows"] => Self::TableRows(name),
            ["v1", "tables", name, verb] => {
                Self::RowOrder(name, RowVerb::ALL.into_iter().find(|known| known.as_str() == verb)?)
            }
            ["v1", "map"] => Self::Map,
            ["v1", "members"] => Self::Members,
            ["v1", "overview"] => Self::Overview,
            ["v1", "owners"] => Self::Owners,
            ["v1", "report"] => Self::Report,
            ["v1", "report", "cpu_wait"] => Self::CpuWait,
            ["v1", "partitions"] => Self::Partitions,
            ["v1", "partitions", partition] => Self::Partition(partition),
            ["v1", "explain"] => Self::Explain,
            ["v1", "explain", "request"] => Self::ExplainRequest,
            ["v1", "explain", "all"] => Self::ExplainAll,
            ["v1", "events"] => Self::Events,
            ["v1", "stores"] => Self::Stores(None),
            ["v1", "members", id, "stores"] => Self::Stores(Some(id)),
            ["v1", "hot"] => Self::Hot,
            ["v1", "dump"] => Self::Dump,
            ["v1", "dump", "owned"] => Self::OwnedDump,
            ["v1", "backup"] => Self::Backup,
            ["v1", "plans"] => Self::Plans,
            ["v1", "plans", digest, "commit"] => Self::Commit(digest),
            ["v1", "plans", digest, "move"] => Self::CommitAndMove(digest),
            ["v1", "members", id, "drain"] => Self::Order(id, OrderVerb::Drain),
            ["v1", "members", id, "evict"] => Self::Order(id, OrderVerb::Evict),
            ["v1", "members", id, "activate"] => Self::Order(id, OrderVerb::Activate),
            ["v1", "vanished", "evict"] => Self::EvictVanished,
            ["v1", "force"] => Self::Force,
            ["v1", "partitions", partition, "force"] => Self::ForceOne(partition),
            ["v1", "compact"] => Self::Compact,
            ["v1", "reload"] => Self::Reload,
            ["v1", "restart"] => Self::Restart,
            ["v1", "pause"] => Self::Pause(true),
            ["v1", "resume"] => Self::Pause(false),
            ["v1", "keys"] => Self::Keys,
            ["v1", "keys", "install"] => Self::InstallKey,
            ["v1", "keys", id, "use"] => Self::Key(id, KeyVerb::Use),
            ["v1", "keys", id, "remove"] => Self::Key(id, KeyVerb::Remove),
            ["v1", "demo", "nodes", id, "stop"] => Self::Demo(id, DemoVerb::Stop),
            ["v1", "demo", "nodes", id, "start"] => Self::Demo(id, DemoVerb::Start),
            _ => return None,
        })
    }

    /// The allowed methods.
    pub(super) fn methods(&self) -> &'static [Method] {
        match self {
            Self::Explain | Self::ExplainAll => &[Method::GET, Method::HEAD, Method::POST],
            Self::Plans | Self::ExplainRequest | Self::Backup => &[Method::POST],
            page if page.changes() => &[Method::POST],
            _ => &[Method::GET, Method::HEAD],
        }
    }

    /// Whether the page is about the whole process, and not about one of its pools.
    pub(super) fn is_of_process(&self) -> bool {
        matches!(
            self,
            Self::Operators
                | Self::Livez
                | Self::Readyz
                | Self::Metrics
                | Self::Reload
                | Self::Restart
                | Self::Pools
                | Self::CommitAndMove(_)
                | Self::TableRows(_)
                | Self::RowOrder(..)
                | Self::Demo(..)
        )
    }

    /// Whether the page needs no token, because it shows no more than whether this process serves. The page for people
    /// holds no data. It asks for the token itself.
    pub(super) fn is_public(&self) -> bool {
        matches!(self, Self::Operators | Self::Livez | Self::Readyz)
    }

    /// Whether the listener for monitoring has the page.
    pub(super) fn is_for_monitoring(&self) -> bool {
        matches!(self, Self::Livez | Self::Readyz | Self::Metrics)
    }

    /// Whether members ask each other for the page to judge their health. It has no key and no value.
    pub(super) fn is_health_report(&self) -> bool {
        matches!(self, Self::Report | Self::CpuWait)
    }

    /// Whether the page changes the cluster or this process. If so, the request must prove that it was not sent by a
    /// browser on behalf of another site's web page.
    pub(super) fn changes(&self) -> bool {
        matches!(
            self,
            Self::Commit(_)
                | Self::CommitAndMove(_)
                | Self::Order(..)
                | Self::EvictVanished
                | Self::Force
                | Self::ForceOne(_)
                | Self::Compact
                | Self::Reload
                | Self::Restart
                | Self::Pause(_)
                | Self::InstallKey
                | Self::Key(..)
                | Self::Demo(..)
                | Self::RowOrder(..)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_routes_that_change_state_need_post() {
        assert_eq!(AdminPage::of("/v1/members/n2/drain"), Some(AdminPage::Order("n2", OrderVerb::Drain)));
        assert_eq!(AdminPage::of("/v1/plans/0a1b/commit"), Some(AdminPage::Commit("0a1b")));
        assert_eq!(AdminPage::of("/v1/partitions/7"), Some(AdminPage::Partition("7")));
        assert_eq!(AdminPage::of("/"), Some(AdminPage::Operators));
        for none in [
            "",
            "//",
            "/v1",
            "/v1/map/",
            "/v1/members/n2",
            "/v1/members/n2/forget",
            "v1/map",
            "/v1/keys/a1b2",
        ] {
            assert_eq!(AdminPage::of(none), None, "{none}");
        }
        for path in [
            "/v1/vanished/evict",
            "/v1/force",
            "/v1/partitions/7/force",
            "/v1/reload",
            "/v1/restart",
            "/v1/pause",
            "/v1/resume",
            "/v1/keys/install",
            "/v1/keys/a1b2/use",
            "/v1/keys/a1b2/remove",
            "/v1/members/a/evict",
            "/v1/plans/x/commit",
            "/v1/tables/shops/hold",
        ] {
            let page = AdminPage::of(path).unwrap();
            assert!(page.changes() && page.methods() == [Method::POST], "{path}");
        }
        assert!(!AdminPage::Plans.changes(), "a preview changes nothing");
    }
}
