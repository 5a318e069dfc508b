//! Real nodes pass the same checks as the model nodes of the data-plane simulator.

use ringway_testkit::node_contract::{self, ContractCluster, NodeResponse, PRIMARY, REPLICA, RouterRequest};

use crate::cluster::Cluster;

const KEY: &str = "a";
const OTHER_REPLICA: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn real_nodes_keep_the_node_contract() {
    node_contract::check(&mut Cluster::start(4, 3).await).await;
}

impl ContractCluster for Cluster {
    async fn send(&self, node: usize, request: &RouterRequest) -> NodeResponse {
        let method = request.method.parse().unwrap();
        let body = request.value.map(|value| value.to_string()).unwrap_or_default();
        let headers = Vec::from_iter(request.headers.iter().map(|(name, value)| (*name, value.as_str())));
        let response = self.routed(node, method, KEY, &body, request.epoch, &headers).await;
        let headers =
            response.headers.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().into()));
        NodeResponse {
            status: response.status.as_u16(),
            headers: headers.collect(),
            value: response.body.parse().ok(),
        }
    }

    fn name(&self, node: usize) -> String {
        self.slots[node].owner.node.to_string()
    }

    fn hand_over(&self) {
        self.set_desired_placement(&[(self.partition_of(KEY), vec![REPLICA, PRIMARY, OTHER_REPLICA])].into());
    }

    async fn lose_quorum(&mut self) {
        self.kill(PRIMARY).await;
        self.kill(OTHER_REPLICA).await;
    }
}
