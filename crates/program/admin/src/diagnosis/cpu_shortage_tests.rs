//! A lack of CPU time and a broken network, through [`diagnose`] and [`causes`].

use super::*;
use crate::api::{CauseView, FindingView, HereView, MembersView};
use crate::diagnosis::tests::{map, members};
use crate::diagnosis::{Facts, causes, diagnose};
use crate::reports::NodeReports;

/// The live nodes n1, n2 and n3.
struct Cluster {
    map: MapView,
    reports: NodeReports,
    unserved: Vec<u32>,
    of_proxy: Vec<Finding>,
    is_web_ui: bool,
}

impl Cluster {
    fn waiting(percentages: [u8; 3]) -> Self {
        let mut map = map();
        let mut reports = NodeReports::default();
        for (id, percent) in ["n1", "n2", "n3"].into_iter().zip(percentages) {
            let node = serde_json::json!({
                "id": id, "zone": "a", "weight": 1, "store": "s", "data": "", "phase": "active",
                "health": "alive", "primaries": 1, "owned": 4,
            });
            map.nodes.push(serde_json::from_value(node).unwrap());
            let cpu_wait = Some(CpuWaitView { percent, peak_percent: percent });
            reports.by_node.insert(id.to_owned(), HereView { cpu_wait, ..HereView::default() });
        }
        Self { map, reports, unserved: Vec::new(), of_proxy: Vec::new(), is_web_ui: false }
    }

    /// Adds what follows if the messages of n2 are late or lost.
    fn with_silent_n2(mut self) -> Self {
        self.unserved = vec![2];
        self.report("n1").behind.insert("n2".to_owned(), 1);
        self.with_formerly_silent_n2()
    }

    fn with_formerly_silent_n2(mut self) -> Self {
        self.map.nodes[1].impaired = Some(Impairment::LinkFlaps);
        self.of_proxy.push(Finding::warning(Code::BackendFails, n2(), "the network loses requests", "ping"));
        self
    }

    fn report(&mut self, id: &str) -> &mut HereView {
        self.reports.by_node.get_mut(id).unwrap()
    }

    fn causes(&self) -> Vec<CauseView> {
        let views = |findings: &[Finding]| findings.iter().map(FindingView::from).collect::<Vec<_>>();
        let members = MembersView { findings: views(&self.of_proxy), ..members() };
        let Self { map, reports, unserved, .. } = self;
        let lagging = self.is_web_ui.then_some(&[][..]);
        let nodes = Some(NodeFacts { reports, fetched_by: "p1", unserved, lagging });
        causes(&views(&diagnose(Facts { members: &members, map, own: None, nodes }).findings))
    }

    fn codes(&self) -> Vec<String> {
        self.causes().into_iter().map(|cause| cause.summary.code).collect()
    }
}

fn n2() -> Subject {
    Subject::Backend("n2".to_owned())
}

#[test]
fn cpu_shortage_is_the_only_cause_of_its_symptoms() {
    let causes = Cluster::waiting([3, 90, 3]).with_silent_n2().causes();
    let [cause] = &causes[..] else { panic!("{causes:#?}") };
    assert!(cause.summary.is_problem());
    assert_eq!(
        cause.summary.to_string(),
        format!("n2 lacks CPU time: it waits for a CPU 90 % of the time; {REMEDY}")
    );
    let effects = [
        "requests to n2 got no response in time, so other nodes forward them",
        "1 of 4 partitions are served by no node at this moment",
        "n2 lacks the latest writes of 1 partitions",
        "others lead the partitions of n2",
    ];
    assert_eq!(cause.effects, effects);
}

#[test]
fn nodes_with_a_cpu_shortage_share_one_cause() {
    let causes = Cluster::waiting([50, 90, 80]).with_silent_n2().causes();
    let [cause] = &causes[..] else { panic!("{causes:#?}") };
    assert_eq!(cause.summary.title, "n1, n2 and n3 lack CPU time");
}

#[test]
fn cpu_shortage_explains_a_missing_report_in_status_and_in_the_web_ui() {
    let mut cluster = Cluster::waiting([0, 90, 0]);
    let cpu_wait = cluster.reports.by_node.remove("n2").unwrap().cpu_wait.unwrap();
    cluster.reports.unreachable.push("n2".to_owned());
    let mut failures = Finding::problem(Code::RequestsFail, Subject::Pool, "requests fail", "look");
    failures.clues.reason = Some("outcome_unknown".to_owned());
    cluster.of_proxy.push(failures);
    assert_eq!(cluster.codes(), ["admin_unreachable", "requests_fail"]);
    cluster.reports.cpu_waits_without_report.insert("n2".to_owned(), cpu_wait);
    for is_web_ui in [false, true] {
        cluster.is_web_ui = is_web_ui;
        assert_eq!(cluster.codes(), ["cpu_shortage"]);
        assert!(cluster.causes()[0].summary.is_problem());
    }
}

#[test]
fn cpu_shortage_without_symptoms_is_no_finding() {
    assert_eq!(Cluster::waiting([99; 3]).causes(), []);
}

#[test]
fn network_is_blamed_if_no_cpu_shortage_is_measured() {
    let mut cluster = Cluster::waiting([49; 3]).with_silent_n2();
    assert_eq!(cluster.codes(), ["node_impaired"]);
    cluster.report("n2").cpu_wait = None;
    assert!(cluster.causes()[0].summary.to_string().contains("check its network"));
}

#[test]
fn cpu_shortage_does_not_hide_a_broken_path() {
    let mut cluster = Cluster::waiting([90; 3]).with_silent_n2();
    cluster.of_proxy.push(Finding::problem(Code::BrokenPath, n2(), "datagrams are lost", "let UDP pass"));
    assert_eq!(cluster.codes(), ["broken_path", "node_impaired"]);
}

#[test]
fn cpu_shortage_does_not_hide_a_blocked_port() {
    let mut cluster = Cluster::waiting([90; 3]);
    cluster.map.nodes[1].impaired = Some(Impairment::DataPortBlocked);
    assert_eq!(cluster.codes(), ["node_impaired"]);
}

#[test]
fn lag_is_blamed_on_the_primaries_only_if_all_of_them_lack_cpu_time() {
    let mut cluster = Cluster::waiting([90, 0, 0]);
    cluster.report("n2").served = Some("1".to_owned());
    cluster.report("n1").behind.insert("n2".to_owned(), 1);
    assert_eq!(cluster.codes(), ["cpu_shortage"]);
    assert_eq!(cluster.causes()[0].nodes, ["n1"]);
    cluster.report("n3").behind.insert("n2".to_owned(), 1);
    assert_eq!(cluster.codes(), ["copies_lag"]);
}

#[test]
fn busy_primaries_do_not_hide_a_node_whose_peer_port_may_be_blocked() {
    for (percent, unserved) in [(5, vec![]), (5, vec![2]), (90, vec![2])] {
        let mut cluster = Cluster { unserved, ..Cluster::waiting([90, percent, 90]) };
        cluster.report("n2").served = Some(String::new());
        cluster.report("n1").behind.insert("n2".to_owned(), 1);
        let causes = cluster.causes();
        assert!(causes.iter().any(|cause| cause.summary.to_string().contains("listen.peer")), "{causes:#?}");
    }
}

#[test]
fn past_cpu_shortage_explains_only_the_warnings_that_outlast_it() {
    let mut cluster = Cluster::waiting([0; 3]).with_formerly_silent_n2();
    cluster.report("n2").cpu_wait = Some(CpuWaitView { percent: 0, peak_percent: 90 });
    assert_eq!(cluster.codes(), ["cpu_shortage"]);
    assert!(!cluster.causes()[0].summary.is_problem());
    cluster.report("n1").behind.insert("n2".to_owned(), 1);
    assert_eq!(cluster.codes(), ["copies_lag", "cpu_shortage"]);
}
