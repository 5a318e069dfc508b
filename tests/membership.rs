//! Members find each other again after a restart, and advertise the addresses at which others reach them.

use std::fs;

use crate::support::{Client, Cluster, Process, addr_of, cluster_yaml, eventually, free_port};

#[test]
fn proxy_serves_requests_again_after_a_restart_of_all_nodes() {
    let mut cluster = Cluster::claimed(3);
    // With two routers, each of them still has a live member to talk to when all nodes are stopped.
    let other = cluster.another_proxy("other");
    let client = Client::new();
    let key = format!("{}/kv/greeting", other.url);
    assert_eq!(client.put(&key, b"hello").status, 201);
    cluster.nodes.iter().for_each(|node| node.process.signal("TERM"));
    cluster.nodes.iter_mut().for_each(|node| assert!(node.process.wait().success()));
    let readyz = format!("{}/readyz", other.admin);
    let (refused, _) = eventually("the router reports that it is not ready", || {
        Some(client.get(&readyz)).filter(|answer| answer.status == 503)
    });
    assert_eq!(refused.reason(), "no_node", "{}", refused.text());
    assert_eq!(client.get(&format!("{}/readyz", other.url)).status, 503, "at the data listener");

    ["n1", "n2", "n3"].iter().for_each(|id| cluster.restart(id));
    cluster.wait_until_settled("the nodes serve again");
    eventually("the router serves again", || {
        Some(client.get(&key)).filter(|answer| answer.status == 200 && answer.text() == "hello")
    });
    assert_eq!(client.get(&readyz).status, 200);
}

#[test]
fn node_publishes_the_advertised_address_for_each_of_its_listeners() {
    let dir = tempfile::tempdir().unwrap();
    for (name, advertise, expected) in
        [("outer", "127.0.0.7", "127.0.0.7:"), ("named", "localhost", "127.0.0.1:")]
    {
        let file = dir.path().join(format!("{name}.yaml"));
        let yaml = format!(
            "{}node: {{ id: n1, data_dir: {} }}\n\
             listen: {{ data: '127.0.0.2:0', admin: '127.0.0.2:0', gossip: '127.0.0.2:{}', advertise: {advertise} }}\n",
            cluster_yaml("test"),
            dir.path().join(name).display(),
            free_port(),
        );
        fs::write(&file, yaml).unwrap();
        let mut node = Process::start(dir.path(), name, &["kv", file.to_str().unwrap()]);
        let admin = node.ready()["admin"].as_str().unwrap().to_owned();
        assert!(admin.starts_with("http://127.0.0.2:"), "the ready file names the local address");
        let client = Client::new();
        let map = client.get(&format!("{admin}/v1/map")).json();
        let members = client.get(&format!("{admin}/v1/members")).json();
        let member = &members["members"][0];
        for address in [&map["nodes"][0]["data"], &member["gossip"], &member["admin"]] {
            assert!(address.as_str().unwrap().starts_with(expected), "{name}: {address}");
        }
    }
}

#[test]
fn proxy_whose_port_is_in_use_does_not_join_the_cluster() {
    let cluster = Cluster::start(1);
    let file = cluster.dir.path().join("proxy.yaml");
    let yaml = fs::read_to_string(&file).unwrap();
    let port_in_use = format!("data: \"{}\"", addr_of(&cluster.proxy.url));
    fs::write(&file, yaml.replace("data: \"127.0.0.1:0\"", &port_in_use)).unwrap();
    let mut proxy = Process::start(cluster.dir.path(), "late", &["proxy", file.to_str().unwrap()]);
    assert!(!proxy.wait().success());
    assert!(proxy.log().contains("another process listens there"), "{}", proxy.log());
    let members = Client::new().get(&format!("{}/v1/members", cluster.nodes[0].admin)).json();
    assert_eq!(members["members"].as_array().unwrap().len(), 2, "{members}");
}
