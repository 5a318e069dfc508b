//! docs/guide/rebalancing.md: backends that do not serve yet, and slow start. The simulators check the rules; these tests
//! check the settings and the views.

use super::{Site, assert_refused, echoing};
use crate::support::plain::list;
use crate::support::{eventually, free_port, run_ok};

const KEYS: usize = 100;
/// A test ends within the first hundredths of this slow start.
const SLOW_START: &str = "slow_start: 1h";

impl Site {
    fn backends_of_keys(&self, path: &str) -> Vec<String> {
        (0..KEYS).map(|key| self.server_of(&format!("{path}?k={key}"), &[])).collect()
    }

    fn explained(&self, field: &str) -> Vec<String> {
        let explain = |key| self.client.get(&format!("{}/v1/explain?key={key}", self.proxy.admin)).json();
        (0..KEYS).map(|key| explain(key)[field].as_str().unwrap().to_owned()).collect()
    }
}

#[test]
fn keys_stay_while_new_backends_refuse_connections() {
    let servers = ["a", "b", "c", "d"].map(echoing);
    let line = |at: usize, port| {
        format!("   {}: {{ address: '127.0.0.1:{port}', zone: z{} }}\n", &"abcdef"[at..=at], at % 3)
    };
    let old: String = (0..4).map(|at| line(at, servers[at].address.port())).collect();
    let site = Site::start(&format!(
        "pools:\n p:\n  failover: true\n  list:\n{old}routes: [{{ pool: p, key: {{ query: k }} }}]\n"
    ));
    let before = site.backends_of_keys("/");
    site.edit("routes", &format!("{}{}routes", line(4, free_port()), line(5, free_port())));
    assert_eq!(site.backends_of_keys("/"), before);
    let members = || run_ok(&["members", "--admin", &site.proxy.admin]);
    eventually("both fail their checks", || (members().matches(" dead ").count() == 2).then_some(()));
    assert_eq!([&site.backends_of_keys("/"), &site.explained("choice")], [&before; 2]);
}

#[test]
fn warming_backend_gets_few_requests_of_any_route_and_shows_in_the_views() {
    let [a, b, new] = ["a", "b", "new"].map(echoing);
    for (section, pool) in [("backends:", ""), ("pools:\n p:", "pool: p")] {
        let site = Site::start(&format!(
            "{section}\n  {SLOW_START}\n  list:\n{}routes:
  - {{ match: {{ path: /key }}, key: {{ query: k }}, {pool} }}
  - {{ match: {{ path: /any }}, key: {{ query: k }}, reads: any, {pool} }}
  - {{ match: {{ path: /sticky }}, key: {{ sticky_cookie: v }}, {pool} }}
  - {{ match: {{ path: /busy }}, key: {{ query: other }}, without_key: any, busy: {{ above: 1.25 }}, {pool} }}
  - {{ key: {{ query: other }}, without_key: any, {pool} }}\n",
            list(&[&a, &b])
        ));
        let view = |command| run_ok(&[command, "--admin", &site.proxy.admin]);
        let at_new = |path| site.backends_of_keys(path).iter().filter(|it| *it == "new").count();
        assert!(!view("members").contains("warming"), "the first list is warm");
        site.edit("routes", &format!("{}routes", list(&[&new])));
        for path in ["/key", "/any", "/sticky", "/busy", "/keyless"] {
            assert!(at_new(path) < 22, "{path}");
        }
        assert!(view("members").contains("warming, ") && view("status").contains("warming, "));
        assert!(site.explained("why").iter().any(|why| why.contains("until its turn to move in ")));
        let page = |path| site.client.get(&format!("{}{path}", site.proxy.admin)).text();
        assert!(page("/metrics").contains("ringway_backend_slow_start_ratio{node=\"new\""));
        assert!(page("/v1/overview").contains("\"warming\":"));

        site.edit(SLOW_START, "slow_start: 0s");
        assert!(at_new("/key") >= 22 && !view("members").contains("warming"));
    }
}

#[test]
fn slow_start_is_refused_where_writes_must_reach_the_owner() {
    let file = |more| format!("pools: {{ p: {{ list: ['127.0.0.1:1'], {SLOW_START}, {more} }} }}\n");
    assert_refused(&file("redis: { listen: '127.0.0.1:2' }"), "slow_start: has no effect beside `redis`");
}
