//! The decoded records of gossip, by kind and id.

use std::collections::BTreeMap;

use ringway_topology::{NodeId, Phase, StoreId, Weight};

use crate::records::{
    BINDING_KEY_PREFIX, BindingRecord, CAUSE_KEY_PREFIX, CONDITION_KEY_PREFIX, ConditionRecord,
    ENDED_KEY_PREFIX, EndedRecord, GONE_KEY_PREFIX, GoneStore, Impairment, KEPT_KEY_PREFIX, KeptKeys,
    MEMBER_KEY_PREFIX, MULTIPLEXING_KEY_PREFIX, MemberRecord, MultiplexingRecord, NODE_KEY_PREFIX,
    NodeRecord, ORDER_KEY_PREFIX, Order, OrderPhase, PAUSE_KEY, Pause, REPLICAS_KEY, REPORT_KEY_PREFIX,
    Record, RecordProblem, ReplicaOrder, SERVER_KEY_PREFIX, STORE_KEY_PREFIX, ServerRecord, StoreRecord,
    StoreReport, WEIGHT_KEY_PREFIX,
};

/// Largest number of stores that a group remembers as gone.
const GONE_STORES_MAX: usize = 65_536;

/// The decoded records, ascending by id. Claims, starts, the bootstrap record and the keyring are stored elsewhere.
#[derive(Debug)]
pub(crate) struct Directory {
    nodes: BoundedMap<NodeId, NodeRecord>,
    members: BoundedMap<String, MemberRecord>,
    multiplexing: BoundedMap<String, MultiplexingRecord>,
    bindings: BoundedMap<NodeId, BindingRecord>,
    orders: BoundedMap<NodeId, Order>,
    ended: BoundedMap<NodeId, StoreId>,
    keys_on_disk: BoundedMap<String, KeptKeys>,
    conditions: BoundedMap<NodeId, ConditionRecord>,
    causes: BoundedMap<NodeId, ConditionRecord>,
    servers: BoundedMap<NodeId, ServerRecord>,
    server_weights: BoundedMap<NodeId, Option<Weight>>,
    stores: BoundedMap<NodeId, StoreRecord>,
    store_reports: BoundedMap<NodeId, StoreReport>,
    gone_stores: BoundedMap<StoreId, ()>,
    pause: Option<Pause>,
    replicas: Option<ReplicaOrder>,
}

/// The effect of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// The record has no effect on this member.
    Nothing,
    /// The map's node table changed, and perhaps the placement.
    Nodes,
    /// A member's record about itself changed.
    Member,
    /// As `Member`, and [`Directory::multiplexes`] changed.
    Multiplexing,
    /// The list of keys that a member has on disk changed.
    Keys,
    /// The condition of a node's disk changed.
    Condition,
    /// A node's binding to a bootstrap list changed.
    Binding,
    /// An announced server changed.
    Server,
    /// An operator gave an order about a node.
    Order(Order),
    /// An operator paused or resumed moves.
    Pause(Pause),
    /// An operator ordered a number of copies.
    Replicas(ReplicaOrder),
}

/// The reason why a record was not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AbsorbError {
    Unreadable(RecordProblem),
    OverLimit,
}

impl From<RecordProblem> for AbsorbError {
    fn from(problem: RecordProblem) -> Self {
        Self::Unreadable(problem)
    }
}

impl Directory {
    /// A directory of at most `nodes_max` nodes and `members_max` members.
    pub(crate) fn new(nodes_max: usize, members_max: usize) -> Self {
        Self {
            nodes: BoundedMap::new(nodes_max),
            members: BoundedMap::new(members_max),
            multiplexing: BoundedMap::new(members_max),
            bindings: BoundedMap::new(nodes_max),
            orders: BoundedMap::new(nodes_max),
            ended: BoundedMap::new(nodes_max),
            keys_on_disk: BoundedMap::new(members_max),
            conditions: BoundedMap::new(nodes_max),
            causes: BoundedMap::new(nodes_max),
            servers: BoundedMap::new(nodes_max),
            server_weights: BoundedMap::new(nodes_max),
            stores: BoundedMap::new(nodes_max),
            store_reports: BoundedMap::new(nodes_max),
            gone_stores: BoundedMap::new(GONE_STORES_MAX),
            pause: None,
            replicas: None,
        }
    }

    /// Processes one record. Unknown kinds of keys have no effect, because newer members may gossip more than this one
    /// understands.
    pub(crate) fn absorb(&mut self, key: &str, value: &[u8]) -> Result<Change, AbsorbError> {
        if let Some(id) = key.strip_prefix(NODE_KEY_PREFIX) {
            let record = NodeRecord::decode(value)?;
            let changed = self.nodes.put(check_id(&record.id, id)?, record)?;
            return Ok(if changed { Change::Nodes } else { Change::Nothing });
        }
        if let Some(id) = key.strip_prefix(MEMBER_KEY_PREFIX) {
            let record = MemberRecord::decode(value)?;
            let multiplexed = self.multiplexes(id);
            let changed = self.members.put(member_id(id)?, record)?;
            if self.multiplexes(id) != multiplexed {
                return Ok(Change::Multiplexing);
            }
            return Ok(if changed { Change::Member } else { Change::Nothing });
        }
        if let Some(id) = key.strip_prefix(MULTIPLEXING_KEY_PREFIX) {
            let record = MultiplexingRecord::decode(value)?;
            let multiplexed = self.multiplexes(id);
            self.multiplexing.put(member_id(id)?, record)?;
            return Ok(if self.multiplexes(id) == multiplexed {
                Change::Nothing
            } else {
                Change::Multiplexing
            });
        }
        if let Some(id) = key.strip_prefix(KEPT_KEY_PREFIX) {
            let keys = KeptKeys::decode(value)?;
            let changed = self.keys_on_disk.put(member_id(id)?, keys)?;
            return Ok(if changed { Change::Keys } else { Change::Nothing });
        }
        if let Some(id) = key.strip_prefix(BINDING_KEY_PREFIX) {
            let record = BindingRecord::decode(value)?;
            let changed = self.bindings.put(check_id(&record.binding.node, id)?, record)?;
            return Ok(if changed { Change::Binding } else { Change::Nothing });
        }
        if let Some(id) = key.strip_prefix(ORDER_KEY_PREFIX) {
            let order = Order::decode(value)?;
            let changed = self.orders.put(check_id(&order.node, id)?, order.clone())?;
            return Ok(if changed { Change::Order(order) } else { Change::Nothing });
        }
        if let Some(id) = key.strip_prefix(SERVER_KEY_PREFIX) {
            let record = ServerRecord::decode(value)?;
            let changed = self.servers.put(check_id(&record.server.id, id)?, record)?;
            return Ok(if changed { Change::Server } else { Change::Nothing });
        }
        if let Some(id) = key.strip_prefix(WEIGHT_KEY_PREFIX) {
            let order = Order::decode(value)?;
            let changed = self.server_weights.put(check_id(&order.node, id)?, order.weight)?;
            return Ok(if changed { Change::Server } else { Change::Nothing });
        }
        if let Some(id) = key.strip_prefix(ENDED_KEY_PREFIX) {
            let ended = EndedRecord::decode(value)?;
            self.ended.put(check_id(&ended.node, id)?, ended.store)?;
            // Always report a change: the same node may have ended again, after a newer order.
            return Ok(Change::Nodes);
        }
        for (prefix, records) in
            [(CONDITION_KEY_PREFIX, &mut self.conditions), (CAUSE_KEY_PREFIX, &mut self.causes)]
        {
            if let Some(id) = key.strip_prefix(prefix) {
                let record = ConditionRecord::decode(value)?;
                let changed = records.put(check_id(&record.node, id)?, record)?;
                return Ok(if changed { Change::Condition } else { Change::Nothing });
            }
        }
        if key == PAUSE_KEY {
            let pause = Pause::decode(value)?;
            let changed = self.pause.as_ref() != Some(&pause);
            self.pause = Some(pause.clone());
            return Ok(if changed { Change::Pause(pause) } else { Change::Nothing });
        }
        if key == REPLICAS_KEY {
            let order = ReplicaOrder::decode(value)?;
            let changed = self.replicas.as_ref() != Some(&order);
            self.replicas = Some(order.clone());
            return Ok(if changed { Change::Replicas(order) } else { Change::Nothing });
        }
        let changed = self.absorb_store(key, value)?;
        Ok(if changed { Change::Server } else { Change::Nothing })
    }

    /// Processes the records of companions with `--store`. Returns whether anything changed.
    fn absorb_store(&mut self, key: &str, value: &[u8]) -> Result<bool, AbsorbError> {
        if let Some(id) = key.strip_prefix(STORE_KEY_PREFIX) {
            let record = StoreRecord::decode(value)?;
            return self.stores.put(check_id(&record.name, id)?, record);
        }
        if let Some(id) = key.strip_prefix(REPORT_KEY_PREFIX) {
            let id = NodeId::new(id).map_err(|_| RecordProblem::WrongKey)?;
            return self.store_reports.put(id, StoreReport::decode(value)?);
        }
        if key.starts_with(GONE_KEY_PREFIX) {
            return self.gone_stores.put(GoneStore::decode(value)?.0, ());
        }
        Ok(false)
    }

    /// The store behind an announced name.
    pub(crate) fn store(&self, id: &NodeId) -> Option<&StoreRecord> {
        self.stores.entries.get(id).filter(|record| record.store != StoreRecord::WITHDRAWN)
    }

    pub(crate) fn store_report(&self, id: &NodeId) -> Option<&StoreReport> {
        self.store_reports.entries.get(id)
    }

    pub(crate) fn is_gone(&self, store: StoreId) -> bool {
        self.gone_stores.entries.contains_key(&store)
    }

    pub(crate) fn gone_stores(&self) -> impl Iterator<Item = StoreId> {
        self.gone_stores.entries.keys().copied()
    }

    /// Whether the latest known process of a member has invited routers to multiplex their requests.
    pub(crate) fn multiplexes(&self, id: &str) -> bool {
        let latest = self.members.entries.get(id).map_or(0, |member| member.generation);
        self.multiplexing.entries.get(id).is_some_and(|record| record.generation >= latest)
    }

    /// The binding that a node has published.
    pub(crate) fn binding(&self, id: &NodeId) -> Option<&BindingRecord> {
        self.bindings.entries.get(id)
    }

    /// The keys that a member has on disk, by its own record.
    pub(crate) fn keys_on_disk(&self, id: &str) -> Option<&KeptKeys> {
        self.keys_on_disk.entries.get(id)
    }

    /// The impairment that a node has reported in this `generation`, for the store that it has now.
    pub(crate) fn impairment(&self, id: &NodeId, generation: u64) -> Option<Impairment> {
        let store = self.nodes.entries.get(id)?.store;
        let current = |records: &BoundedMap<NodeId, ConditionRecord>| {
            records.entries.get(id).filter(|it| (it.store, it.generation) == (store, generation))?.impairment
        };
        let coarse = current(&self.conditions)?;
        current(&self.causes).filter(|cause| cause.coarse() == coarse).or(Some(coarse))
    }

    /// Every order, ascending by node.
    pub(crate) fn orders(&self) -> impl Iterator<Item = &Order> {
        self.orders.entries.values()
    }

    /// The valid order about a node: the order that names the node's present store.
    pub(crate) fn order(&self, id: &NodeId) -> Option<&Order> {
        let store = self.nodes.entries.get(id)?.store;
        self.orders.entries.get(id).filter(|order| order.store == store)
    }

    /// The order about a node, whatever store it names.
    pub(crate) fn order_by_name(&self, id: &NodeId) -> Option<&Order> {
        self.orders.entries.get(id)
    }

    /// Every announced server, ascending by name.
    pub(crate) fn servers(&self) -> impl Iterator<Item = &ServerRecord> {
        self.servers.entries.values()
    }

    /// The committed weight of an announced server.
    pub(crate) fn server_weight(&self, id: &NodeId) -> Option<Weight> {
        *self.server_weights.entries.get(id)?
    }

    /// The store with which a node ended.
    pub(crate) fn ended(&self, id: &NodeId) -> Option<StoreId> {
        self.ended.entries.get(id).copied()
    }

    /// The effective phase and weight of a node. They come from the node's record, unless an order overrides them.
    pub(crate) fn effective_phase_and_weight(&self, record: &NodeRecord) -> (Phase, Weight) {
        let Some(order) = self.order(&record.id) else { return (record.phase, record.weight) };
        let phase = match order.phase {
            OrderPhase::Active => record.phase,
            OrderPhase::Leaving | OrderPhase::Evicted => Phase::Leaving,
        };
        (phase, order.weight.unwrap_or(record.weight))
    }

    /// The latest order to pause or resume moves.
    pub(crate) fn pause(&self) -> Option<&Pause> {
        self.pause.as_ref()
    }

    /// The number of copies that was ordered last.
    pub(crate) fn replicas_ordered(&self) -> Option<u8> {
        self.replicas.as_ref().map(|order| order.replicas)
    }

    /// One node's record.
    pub(crate) fn node(&self, id: &NodeId) -> Option<&NodeRecord> {
        self.nodes.entries.get(id)
    }

    /// Every node record, ascending by id.
    pub(crate) fn nodes(&self) -> impl ExactSizeIterator<Item = &NodeRecord> {
        self.nodes.entries.values()
    }

    /// Whether a node's record is known.
    pub(crate) fn knows_node(&self, id: &NodeId) -> bool {
        self.nodes.entries.contains_key(id)
    }

    /// The number of records that were rejected or evicted because of the bounds.
    pub(crate) fn rejected(&self) -> u64 {
        let nodes =
            self.nodes.rejected + self.bindings.rejected + self.conditions.rejected + self.causes.rejected;
        let nodes = nodes + self.orders.rejected + self.ended.rejected + self.servers.rejected;
        let stores = self.stores.rejected + self.store_reports.rejected + self.gone_stores.rejected;
        let members = self.members.rejected + self.multiplexing.rejected + self.keys_on_disk.rejected;
        nodes + stores + self.server_weights.rejected + members
    }

    /// A member's record about itself, if it is of this `generation`.
    pub(crate) fn member(&self, id: &str, generation: u64) -> Option<&MemberRecord> {
        self.members.entries.get(id).filter(|record| record.generation == generation)
    }
}

/// Member ids follow the rules of node ids.
fn member_id(id: &str) -> Result<String, RecordProblem> {
    NodeId::new(id).map_err(|_| RecordProblem::WrongKey)?;
    Ok(id.to_owned())
}

/// The id in a record, if it matches the key.
fn check_id(id: &NodeId, key: &str) -> Result<NodeId, RecordProblem> {
    if id.as_str() == key { Ok(id.clone()) } else { Err(RecordProblem::WrongKey) }
}

/// An ordered map of bounded size. Beyond the bound it keeps the smallest ids, so that members which received the same
/// records in another order keep the same ones.
#[derive(Debug)]
struct BoundedMap<K, V> {
    entries: BTreeMap<K, V>,
    len_max: usize,
    /// The number of entries that were evicted or rejected.
    rejected: u64,
}

impl<K: Ord + Clone, V: PartialEq> BoundedMap<K, V> {
    fn new(len_max: usize) -> Self {
        Self { entries: BTreeMap::new(), len_max, rejected: 0 }
    }

    /// Inserts or replaces an entry. Returns whether anything changed.
    fn put(&mut self, key: K, value: V) -> Result<bool, AbsorbError> {
        if let Some(existing) = self.entries.get_mut(&key) {
            let changed = *existing != value;
            *existing = value;
            return Ok(changed);
        }
        self.entries.insert(key.clone(), value);
        if self.entries.len() <= self.len_max {
            return Ok(true);
        }
        let evicted = self.entries.pop_last();
        self.rejected += 1;
        // One entry was evicted. If it is not the new one, the caller still has to process the new one.
        if evicted.is_some_and(|(evicted, _)| evicted == key) {
            Err(AbsorbError::OverLimit)
        } else {
            Ok(true)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_bounded_map_keeps_the_lowest_keys_for_any_insertion_order() {
        let orders = [[1, 2, 3, 4, 5], [5, 4, 3, 2, 1], [3, 5, 1, 4, 2]];
        for order in orders {
            let mut map = BoundedMap::new(3);
            for id in order {
                let outcome = map.put(id, ());
                assert_eq!(outcome.is_err(), !map.entries.contains_key(&id), "{order:?} {id}");
            }
            assert_eq!(map.entries.into_keys().collect::<Vec<_>>(), [1, 2, 3], "{order:?}");
            assert_eq!(map.rejected, 2, "{order:?}");
        }
    }

    #[test]
    fn gossip_record_of_an_unknown_type_is_ignored() {
        let mut directory = Directory::new(10, 10);
        assert_eq!(directory.absorb("claim/17", b"later software"), Ok(Change::Nothing));
    }

    #[test]
    fn member_record_is_an_error_under_a_node_key_or_a_key_without_an_id() {
        let mut directory = Directory::new(10, 10);
        let record = MemberRecord {
            kind: crate::MemberKind::Router,
            generation: 3,
            ready: true,
            admin: None,
            version: String::new(),
        };
        assert_eq!(directory.absorb("member/r1", &record.encode()), Ok(Change::Member));
        assert_eq!(directory.absorb("member/r1", &record.encode()), Ok(Change::Nothing));
        assert_eq!(directory.member("r1", 3), Some(&record));
        assert_eq!(directory.member("r1", 4), None, "the record is of an earlier generation");
        assert_eq!(directory.absorb("member/", &record.encode()), Err(RecordProblem::WrongKey.into()));
        assert!(directory.absorb("node/n1", &record.encode()).is_err());
        assert_eq!(directory.nodes().len(), 0);
    }
}
