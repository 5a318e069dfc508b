//! The model passes the same checks as real nodes.

use ringway_testkit::node_contract::{self, ContractCluster, NodeResponse, OUTSIDER, REPLICA, RouterRequest};

use super::{Cluster, NodeRequest};
use crate::faults::FaultKind;
use crate::plan::{Key, Setup, backend_name};
use crate::wire;

const KEY: Key = 0;

#[tokio::test(start_paused = true)]
async fn model_nodes_keep_the_node_contract() {
    node_contract::check(&mut Cluster::new(&Setup { backends: 4, ..Setup::store() })).await;
}

impl ContractCluster for Cluster {
    async fn send(&self, node: usize, request: &RouterRequest) -> NodeResponse {
        let mut fields = request.headers.clone();
        fields.push(("ringway-partition", KEY.to_string()));
        fields.push(("ringway-epoch", request.epoch.to_string()));
        let request = NodeRequest {
            method: request.method,
            headers: &wire::header_map(&fields),
            key: KEY,
            value: request.value.unwrap_or_default(),
            work: 0,
            on_apply: &|_, _| {},
        };
        let (status, fields) = self.respond(node, request).await;
        let value = wire::field(&wire::header_map(&fields), "x-value").map(|text| text.parse().unwrap());
        let headers = fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        NodeResponse { status: status.as_u16(), headers, value }
    }

    fn name(&self, node: usize) -> String {
        backend_name(node)
    }

    fn hand_over(&self) {
        let claim = self.elect(KEY, REPLICA);
        for node in 0..=OUTSIDER {
            self.learn(node, KEY, &claim);
        }
    }

    async fn lose_quorum(&mut self) {
        self.set_fault(REPLICA, Some(FaultKind::CutFromPeers));
    }
}
