//! Smaller features for operators and their scripts: variables in files, protection of the admin listener against web
//! pages, hot keys, a quiet demo, dump and restore.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::fs;
use std::path::Path;

use crate::support::{
    Client, Cluster, Mode, Process, addr_of, cluster_yaml, eventually, finish, free_port, raw, refused,
    ringway, run, run_json, run_ok,
};

#[test]
fn environment_variables_are_substituted_in_the_configuration_of_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.yaml");
    let text = format!(
        "{}node:\n  id: ${{POD}}\n  data_dir: ${{DATA}}/${{POD}}\n\
         listen: {{ data: '127.0.0.1:${{PORT:-0}}', admin: '127.0.0.1:0', gossip: '127.0.0.1:{}' }}\n",
        cluster_yaml("test"),
        free_port()
    );
    fs::write(&file, text).unwrap();
    let file = file.to_str().unwrap();
    let data = dir.path().join("data");
    let mut check = ringway();
    check.args(["check", file]).env("POD", "n7").env_remove("DATA");
    let output = finish(check);
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(output.status.code(), Some(2), "{printed}");
    assert!(
        printed.contains(":4:13: error: node.data_dir: the environment variable `DATA` is not set"),
        "{printed}"
    );

    let mut command = ringway();
    command.current_dir(dir.path()).env("POD", "n7").env("DATA", &data);
    let mut node = Process::start_as(command, dir.path(), "node", &["kv", file]);
    assert_eq!(node.ready()["id"], "n7");
    assert!(data.join("n7").is_dir());
    let names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(names.iter().all(|name| !name.to_string_lossy().contains(['$', '~'])), "{names:?}");
    node.stop();
}

#[test]
fn cross_origin_browser_requests_to_the_admin_listener_get_403() {
    let cluster = Cluster::start(1);
    let admin = cluster.proxy.admin.as_str();
    let request = |head: &str, more: &str| {
        raw(
            admin,
            format!("{head} HTTP/1.1\r\nconnection: close\r\ncontent-length: 2\r\n{more}\r\n{{}}").as_bytes(),
        )
    };
    let own = addr_of(admin);
    let json = "content-type: application/json\r\n";
    let is_refused = |answer: &str| answer.starts_with("HTTP/1.1 403") && answer.contains("\"foreign_page\"");
    for head in ["POST /v1/reload", "POST /v1/plans", "POST /v1/pause", "GET /v1/map", "GET /metrics"] {
        // DNS rebinding, where a foreign name resolves to this machine, and a request from a page of another site.
        let rebound = "host: evil.example:8081\r\norigin: http://evil.example:8081\r\n".to_owned();
        let foreign = format!("host: {own}\r\norigin: http://evil.example\r\n");
        for page in [rebound, foreign] {
            let answer = request(head, &format!("{page}{json}"));
            assert!(is_refused(&answer), "{head} {page}: {answer}");
        }
        let from_here = request(head, &format!("host: {own}\r\norigin: http://{own}\r\n{json}"));
        assert!(!is_refused(&from_here), "{head}: {from_here}");
        // A rebound page sends no `Origin` with its reads.
        let by_name = request(head, &format!("host: node-1.example:8081\r\n{json}"));
        assert_eq!(is_refused(&by_name), head != "GET /metrics", "{head}: {by_name}");
    }
    let reloaded = request("POST /v1/reload", &format!("host: {own}\r\norigin: http://{own}\r\n{json}"));
    assert!(reloaded.starts_with("HTTP/1.1 200"), "{reloaded}");
}

#[test]
fn proxy_and_owner_report_a_hot_key_by_its_hash() {
    let cluster = Cluster::start(2);
    let client = Client::new();
    let url = &cluster.proxy.url;
    assert_eq!(client.put(&format!("{url}/kv/hot"), b"v").status, 201);
    for n in 0..600 {
        let key = if n % 10 == 0 { format!("cold{n}") } else { "hot".to_owned() };
        client.get(&format!("{url}/kv/{key}"));
    }
    let explained = run_json(&["explain", "hot", "--json", "--admin", &cluster.proxy.admin]);
    let owner = cluster.owner_of("hot");
    let owner = cluster.nodes.iter().find(|node| node.id == owner).unwrap();
    for admin in [&cluster.proxy.admin, &owner.admin] {
        let hot = client.get(&format!("{admin}/v1/hot")).json();
        let (partition, key) = (&hot["partitions"][0], &hot["keys"][0]);
        assert_eq!(
            (&partition["partition"], &key["hash"]),
            (&explained["partition"], &explained["hash"]),
            "{hot}"
        );
        assert!(key["share"].as_f64().unwrap() > 0.5 && partition["primary"] == owner.id.as_str(), "{hot}");
        let metrics = client.get(&format!("{admin}/metrics")).text();
        let series =
            format!("ringway_hot_partition_requests_ratio{{partition=\"{}\"}}", explained["partition"]);
        assert!(metrics.contains(&series) && !metrics.contains("\"hot\""), "{metrics}");
    }
    let status = run(&["status", "--admin", &cluster.proxy.admin]);
    let printed = String::from_utf8_lossy(&status.stdout).into_owned();
    assert!(printed.contains(&format!("hot: partition {}", explained["partition"])), "{printed}");
}

#[test]
fn demo_logs_fewer_than_ten_lines_before_its_greeting() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["demo", "--nodes", "3", "--listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"];
    let mut demo = Process::start(dir.path(), "demo", &args);
    demo.ready();
    demo.wait_for_output("A cluster of 3 nodes is ready.");
    assert!(demo.log().lines().count() < 10, "{}", demo.log());
    demo.stop();
}

#[test]
fn kv_dump_of_a_wrong_directory_reports_the_missing_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    for path in [dir.path().join("typo"), dir.path().to_owned()] {
        let output = run(&["kv", "dump", "--dir", path.to_str().unwrap()]);
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.code() == Some(1) && printed.contains("no data directory"), "{printed}");
        assert!(!printed.contains("corrupt") && !printed.contains("backup"), "{printed}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

/// Dumps every node of a cluster into a file of its own. Returns the files.
fn dumps(cluster: &Cluster, dir: &Path) -> Vec<String> {
    let dump = |node: &crate::support::Node| {
        let file = dir.join(format!("{}.jsonl", node.id));
        fs::write(&file, run_ok(&["kv", "dump", "--admin", &node.admin])).unwrap();
        file.to_str().unwrap().to_owned()
    };
    cluster.nodes.iter().map(dump).collect()
}

#[test]
fn dump_of_a_cluster_can_be_restored_into_a_cluster_of_another_size() {
    const KEYS: usize = 300;
    let client = Client::new();
    let old = Cluster::claimed(3);
    let value = |n: usize| vec![(n % 251) as u8; n * 7];
    for n in 0..KEYS {
        let put = client.send(
            "PUT",
            &format!("{}/kv/k%2F{n}%FF", old.proxy.url),
            &[("content-type", "image/png")],
            &value(n),
        );
        assert_eq!(put.status, 201, "{}", put.text());
    }
    let dir = tempfile::tempdir().unwrap();
    let files = dumps(&old, dir.path());
    drop(old);

    // The new cluster has another size and another ownership.
    let new = Cluster::start(2);
    let url = new.proxy.url.as_str();
    let restore = |more: &[&str]| {
        let files: Vec<&str> = files.iter().map(String::as_str).collect();
        let output = run(&[&["kv", "restore", "--json", "--target", url], more, &files].concat());
        let tally: serde_json::Value = serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&output.stderr)));
        (output.status.code(), tally)
    };
    let (code, tally) = restore(&["--compare"]);
    assert_eq!((code, &tally["missing"], &tally["written"]), (Some(1), &KEYS.into(), &0.into()), "{tally}");
    assert_eq!(client.put(&format!("{url}/kv/k%2F7%FF"), b"newer").status, 201);
    let (code, tally) = restore(&[]);
    let expected = (Some(1), &(KEYS - 1).into(), &1.into());
    assert_eq!((code, &tally["written"], &tally["differ"]), expected, "{tally}");
    assert_eq!(tally["differing_keys"], serde_json::json!(["k%2F7%FF"]));
    assert_eq!(client.get(&format!("{url}/kv/k%2F7%FF")).text(), "newer", "the cluster keeps what it has");
    let (code, tally) = restore(&["--overwrite"]);
    let expected = (Some(0), &(KEYS - 1).into(), &1.into());
    assert_eq!((code, &tally["same"], &tally["replaced"]), expected, "{tally}");
    for n in 0..KEYS {
        let got = client.get(&format!("{url}/kv/k%2F{n}%FF"));
        assert_eq!((got.status, got.header("content-type")), (200, "image/png"), "{n}");
        assert!(got.body == value(n), "{n}");
    }
}

#[test]
fn a_failed_restore_names_its_cause() {
    let cluster = Cluster::start(1);
    let file = cluster.dir.path().join("cut.jsonl");
    fs::write(&file, "{\"key\":\"a\",\"val").unwrap();
    let restore = |file: &str, target: &str| {
        let output = run(&["kv", "restore", file, "--target", target]);
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, printed) = restore(file.to_str().unwrap(), &cluster.proxy.url);
    assert!(code == Some(1), "{printed}");
    assert!(printed.contains("cut.jsonl, line 1"), "{printed}");
    assert!(printed.contains("cut off"), "{printed}");
    let (code, printed) = restore("/nowhere/dump", &cluster.proxy.url);
    assert!(code == Some(2) && printed.contains("/nowhere/dump"), "{printed}");
    let checksum = ringway_kv::dump_format::value_check(b"v");
    let value = format!(r#"{{"bytes":1,"content_type":"","etag":"0-{checksum}","key":"a","value":"v"}}"#);
    fs::write(&file, format!("{value}\n")).unwrap();
    let (code, printed) = restore(file.to_str().unwrap(), &format!("{}/other/{{key}}", cluster.proxy.url));
    assert!(code == Some(1) && printed.contains("404"), "{printed}");
    fs::write(&file, value.replace(r#""v""#, r#""w""#)).unwrap();
    assert_eq!(restore(file.to_str().unwrap(), &cluster.proxy.url).0, Some(1));
    assert_eq!(
        Client::new().get(&format!("{}/kv/a", cluster.proxy.url)).status,
        404,
        "the value has changed"
    );
}

#[test]
fn node_with_a_full_disk_accepts_deletes_and_refuses_further_partitions() {
    let mut cluster = Cluster::start_in(Mode::Claimed(1), 2);
    cluster.wait_until_settled("the cluster has formed");
    let (client, url, admin) = (Client::new(), cluster.proxy.url.clone(), cluster.proxy.admin.clone());
    let keys: Vec<String> = (0..20).map(|n| format!("{url}/kv/{n}")).collect();
    assert!(keys.iter().all(|key| client.put(key, b"x").status == 201));

    cluster.node("n2").process.stop();
    let file = cluster.dir.path().join("n2.yaml");
    let text = fs::read_to_string(&file).unwrap() + "store: { free_bytes_min: 1048576GiB }\n";
    fs::write(&file, text).unwrap();
    cluster.restart("n2");
    eventually("the partitions of n2 take no values", || {
        let status = run(&["status", "--admin", &admin]);
        let printed = String::from_utf8_lossy(&status.stdout).into_owned();
        (!status.status.success() && printed.contains("partitions take no values")).then_some(())
    });
    let printed = refused(&["drain", "n1", "--admin", &admin]);
    assert!(printed.contains("disks_full") && printed.contains("start another node first"), "{printed}");
    let plan = run_ok(&["plan", "--drain", "n1", "--admin", &admin]);
    assert!(plan.contains("the disk of n2 has space for 0 B"), "{plan}");
    let full = keys.iter().filter(|key| client.put(key, b"y").status == 507).count();
    assert!((1..20).contains(&full), "{full} keys are at n2");
    assert!(keys.iter().all(|key| client.send("DELETE", key, &[], b"").status == 204));
}
