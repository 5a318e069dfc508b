//! What a router relies on in part 1 of docs/reference/node-contract.md.
//!
//! Real nodes and the model nodes of the data-plane simulator pass the same checks, so the model cannot drift.

use std::collections::BTreeMap;

use crate::wait::until;

/// Node 0 is the primary at epoch 1.
pub const PRIMARY: usize = 0;
/// Nodes 1 and 2 are replicas.
pub const REPLICA: usize = 1;
/// Node 3 owns nothing.
pub const OUTSIDER: usize = 3;

/// Four nodes, and one key without a value.
pub trait ContractCluster {
    /// Sends a router's request for the key to a node.
    fn send(&self, node: usize, request: &RouterRequest) -> impl Future<Output = NodeResponse>;

    /// The name of a node.
    fn name(&self, node: usize) -> String;

    /// Begins to make [`REPLICA`] the primary at epoch 2.
    fn hand_over(&self);

    /// Separates [`REPLICA`] from the other owners.
    fn lose_quorum(&mut self) -> impl Future<Output = ()>;
}

/// A request of a router.
#[derive(Debug, Clone)]
pub struct RouterRequest {
    /// `GET`, `PUT` or `DELETE`.
    pub method: &'static str,
    /// `Ringway-Epoch`.
    pub epoch: u64,
    /// The value of a `PUT`.
    pub value: Option<usize>,
    /// The other headers of the contract.
    pub headers: Vec<(&'static str, String)>,
}

/// A response of a node.
#[derive(Debug)]
pub struct NodeResponse {
    /// The status.
    pub status: u16,
    /// The headers, with names in lower case.
    pub headers: BTreeMap<String, String>,
    /// The value that a `GET` has found.
    pub value: Option<usize>,
}

/// Runs all checks. Each one builds on the state that the one before has left.
///
/// # Panics
/// The cluster breaks the contract.
pub async fn check(cluster: &mut impl ContractCluster) {
    primary_serves_and_names_its_epoch(cluster).await;
    other_nodes_refuse_with_the_claim(cluster).await;
    unknown_epoch_gets_425(cluster).await;
    only_owners_serve_any_reads(cluster).await;
    repeated_write_gets_its_first_result_on_every_way(cluster).await;
    write_below_the_open_counter_is_forgotten(cluster).await;
    new_primary_refuses_the_old_epoch_and_remembers_ids(cluster).await;
    write_without_a_quorum_has_an_unknown_outcome(cluster).await;
}

async fn primary_serves_and_names_its_epoch(cluster: &impl ContractCluster) {
    let steps =
        [(get(), 404), (delete(1), 404), (put(2), 201), (delete(3), 204), (put(4), 201), (put(5), 204)];
    for (request, status) in steps {
        let response = expect(cluster, PRIMARY, &request, status).await;
        assert_eq!(response.headers["ringway-epoch"], "1", "{request:?}");
    }
}

async fn other_nodes_refuse_with_the_claim(cluster: &impl ContractCluster) {
    for node in [REPLICA, OUTSIDER] {
        for request in [get(), put(6), delete(7)] {
            let response = expect(cluster, node, &request, 421).await;
            assert!(response.names_claim(1, &cluster.name(PRIMARY)), "{response:?}");
            assert!(!response.headers.contains_key("ringway-epoch"), "{response:?}");
        }
    }
    expect_value(cluster, PRIMARY, &get(), 5).await;
}

async fn unknown_epoch_gets_425(cluster: &impl ContractCluster) {
    for node in [PRIMARY, REPLICA, OUTSIDER] {
        for request in [get(), any_read(), put(8)] {
            expect(cluster, node, &request.at_epoch(9), 425).await;
        }
    }
    expect_value(cluster, PRIMARY, &get(), 5).await;
}

async fn only_owners_serve_any_reads(cluster: &impl ContractCluster) {
    for node in [PRIMARY, REPLICA] {
        until("the owner has the value", async || cluster.send(node, &any_read()).await.value == Some(5))
            .await;
    }
    expect(cluster, OUTSIDER, &any_read(), 421).await;
}

async fn repeated_write_gets_its_first_result_on_every_way(cluster: &impl ContractCluster) {
    expect(cluster, PRIMARY, &put(4), 201).await;
    for node in [PRIMARY, REPLICA, OUTSIDER] {
        expect(cluster, node, &put(4).forwarded(), 201).await;
        expect(cluster, node, &delete(3).forwarded(), 204).await;
        expect_value(cluster, node, &get().forwarded(), 5).await;
    }
}

async fn write_below_the_open_counter_is_forgotten(cluster: &impl ContractCluster) {
    expect(cluster, PRIMARY, &write("DELETE", 10, 10), 204).await;
    // Write 4 was applied, and write 6 was not.
    for request in [put(4), put(6)] {
        let response = expect(cluster, PRIMARY, &request, 409).await;
        assert_eq!(response.headers["ringway-outcome"], "forgotten");
    }
    let response = expect(cluster, REPLICA, &put(4).forwarded(), 503).await;
    assert_eq!(response.headers["ringway-outcome"], "unknown");
    expect(cluster, PRIMARY, &get(), 404).await;
}

async fn new_primary_refuses_the_old_epoch_and_remembers_ids(cluster: &impl ContractCluster) {
    expect(cluster, PRIMARY, &put(11), 201).await;
    expect(cluster, PRIMARY, &put(12), 204).await;
    cluster.hand_over();
    let read = get().at_epoch(2);
    until("the new primary serves", async || cluster.send(REPLICA, &read).await.status == 200).await;
    for node in [PRIMARY, REPLICA] {
        until("the node names the new claim", async || {
            expect(cluster, node, &put(13), 421).await.names_claim(2, &cluster.name(REPLICA))
        })
        .await;
    }
    expect(cluster, REPLICA, &put(11).at_epoch(2), 201).await;
    expect_value(cluster, REPLICA, &read, 12).await;
}

async fn write_without_a_quorum_has_an_unknown_outcome(cluster: &mut impl ContractCluster) {
    cluster.lose_quorum().await;
    let response = cluster.send(REPLICA, &put(14).at_epoch(2)).await;
    // On a slow machine, the primary may have ended its term already.
    if response.status != 421 {
        assert_eq!((response.status, response.headers["ringway-outcome"].as_str()), (503, "unknown"));
    }
}

async fn expect(
    cluster: &impl ContractCluster,
    node: usize,
    request: &RouterRequest,
    status: u16,
) -> NodeResponse {
    let response = cluster.send(node, request).await;
    assert_eq!(response.status, status, "node {node} responds to {request:?} with {response:?}");
    response
}

async fn expect_value(cluster: &impl ContractCluster, node: usize, request: &RouterRequest, value: usize) {
    let response = expect(cluster, node, request, 200).await;
    assert_eq!(response.value, Some(value), "the value at node {node}");
}

fn get() -> RouterRequest {
    RouterRequest { method: "GET", epoch: 1, value: None, headers: Vec::new() }
}

fn any_read() -> RouterRequest {
    RouterRequest { headers: vec![("ringway-reads", "any".to_owned())], ..get() }
}

/// The counter of the request id is also the value.
fn put(counter: usize) -> RouterRequest {
    RouterRequest { value: Some(counter), ..write("PUT", counter, 1) }
}

fn delete(counter: usize) -> RouterRequest {
    write("DELETE", counter, 1)
}

fn write(method: &'static str, counter: usize, open: usize) -> RouterRequest {
    let id = format!("{:032x};n={counter};open={open}", 0xab);
    RouterRequest { method, headers: vec![("ringway-request-id", id)], ..get() }
}

impl RouterRequest {
    fn at_epoch(self, epoch: u64) -> Self {
        Self { epoch, ..self }
    }

    fn forwarded(mut self) -> Self {
        self.headers.push(("ringway-forward", "1".to_owned()));
        self
    }
}

impl NodeResponse {
    fn names_claim(&self, epoch: u64, primary: &str) -> bool {
        let expected = format!(";epoch={epoch};owners=\"{primary}:");
        self.headers.get("ringway-claim").is_some_and(|claim| claim.contains(&expected))
    }
}
